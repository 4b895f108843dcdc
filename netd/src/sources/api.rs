//! The control plane's side: lists and watches into the engine, reports back.
//!
//! One watch follows all required kinds, so that they are known in the order of their revisions: when a Pod
//! is told of, so are the policies and Namespaces from before it. It begins with everything there is
//! at one revision; a broken watch goes on from the last revision on another member, and one whose
//! revision was compacted away begins anew.
//!
//! Only policies depend on other nodes' Pods, and sending every Pod to every node is what limits a cluster's size.
//! So netd asks the member to send only the Pods that its own Pods' policies depend on. An older member cannot. There
//! netd watches its own Pods until it meets a NetworkPolicy, and then lists again, with all Pods, before it applies
//! that policy or anything after it.
//!
//! Services and EndpointSlices have a second watch, because a control plane refuses them until all its
//! members are upgraded. netd keeps asking, and works with its saved Services in the meantime.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tonic::{Code, Request, Status};
use trellis_model::tunnel::NodeTunnel;
use trellis_proto::POLICY_PEERS_METADATA;
use trellis_proto::api::nodes_client::NodesClient;
use trellis_proto::api::tunnels_client::TunnelsClient;
use trellis_proto::api::{
    EventType, Object, ObjectKey, Projection, PublishTunnelRequest, ReportNetworkRequest, UnroutedPeer, WatchEvent,
    WatchRequest,
};
use trellis_proto::client::Connection;
use trellis_proto::patience::stretched;

use crate::engine::{Event, Unrouted};
use crate::state::cluster::{Incoming, Kind};

/// Bookmarks come every 5 s: a stream silent for longer hangs on a dead or deaf member.
const SILENCE: Duration = Duration::from_secs(12);
/// Before trying again after a failure, doubling up to the maximum: the worst that a failover may
/// wait for netd, whatever failed before it.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(400);
/// The delay before asking again for kinds that the control plane does not serve.
const REFUSED_DELAY: Duration = Duration::from_secs(1);
/// netd reports which revision it acted on this often (an address is freed by it), and learns
/// that the control plane answers.
const REPORT_PERIOD: Duration = Duration::from_secs(1);

/// Follows all kinds until the engine is gone.
pub async fn follow(connection: Connection, events: mpsc::Sender<Event>) {
    follow_for(connection, None, events).await;
}

/// Like [`follow`]. With a node, other nodes' Pods are left out unless its policies depend on them.
pub async fn follow_for(connection: Connection, node: Option<String>, events: mpsc::Sender<Event>) {
    tokio::join!(
        follow_kinds(&connection, &Kind::REQUIRED, node.as_deref(), &events),
        follow_kinds(&connection, &Kind::OPTIONAL, None, &events)
    );
}

/// How far a watch has come, and with which Pods.
#[derive(Debug, Default)]
struct Position {
    /// 0: everything must be listed first.
    heard: u64,
    /// The member that sent the list filtered it by policy peers.
    filtered: bool,
    /// A member that cannot filter has sent a NetworkPolicy.
    needs_all_pods: bool,
}

async fn follow_kinds(connection: &Connection, kinds: &[Kind], node: Option<&str>, events: &mpsc::Sender<Event>) {
    let mut pause = PAUSE_MIN;
    let mut position = Position::default();
    loop {
        let member = connection.in_use();
        let (begun, from) = (Instant::now(), position.heard);
        let failure = match stream(connection, kinds, node, &mut position, events).await {
            End::Failed(failure) => failure,
            End::Relist => {
                position.heard = 0;
                continue;
            }
        };
        // A watch that lasted was no failed try, even if nothing happened meanwhile.
        if position.heard > from || begun.elapsed() > PAUSE_MAX {
            pause = PAUSE_MIN;
        }
        if events.is_closed() {
            return;
        }
        if failure.code() == Code::OutOfRange {
            position.heard = 0;
        } else if !is_required(kinds) && is_refusal(&failure) {
            // The member is healthy, and the other watch shares the connection to it.
            tokio::time::sleep(REFUSED_DELAY).await;
        } else if !trellis_proto::status::throttled(&failure) {
            connection.leave(member);
        }
        tracing::debug!(error = %failure.message(), "watch ended; trying again");
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

fn is_required(kinds: &[Kind]) -> bool {
    kinds.iter().all(|kind| kind.is_required())
}

/// Whether the member answered that it does not serve a kind, or not to netd.
fn is_refusal(status: &Status) -> bool {
    use Code::{FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unimplemented};
    matches!(status.code(), FailedPrecondition | InvalidArgument | NotFound | PermissionDenied | Unimplemented)
}

/// Why a watch ended.
enum End {
    Failed(Status),
    /// The Pods that netd knows are not those that the watch follows.
    Relist,
}

/// Reads a watch until it ends; `position` moves on with every event.
async fn stream(
    connection: &Connection,
    kinds: &[Kind],
    node: Option<&str>,
    position: &mut Position,
    events: &mpsc::Sender<Event>,
) -> End {
    let Position { heard, filtered, needs_all_pods } = position;
    let only_node = node.filter(|_| !*needs_all_pods);
    let mut request = Request::new(WatchRequest {
        kinds: kinds.iter().copied().map(key).collect(),
        from_revision: *heard,
        projection: if kinds.contains(&Kind::Pod) { Projection::Network } else { Projection::Full }.into(),
        pod_field_selector: only_node.map(|node| format!("spec.nodeName={node}")).unwrap_or_default(),
        ..WatchRequest::default()
    });
    if let Some(node) = node.and_then(|node| node.parse().ok()) {
        request.metadata_mut().insert(POLICY_PEERS_METADATA, node);
    }
    let silent = || Status::deadline_exceeded("the watch sent nothing for 12 s");
    let opened = tokio::time::timeout(SILENCE, connection.watch_batches(request)).await;
    let response = match opened {
        Ok(Ok(response)) => response,
        Ok(Err(status)) => return End::Failed(status),
        Err(_) => return End::Failed(silent()),
    };
    let filters = response.metadata().contains_key(POLICY_PEERS_METADATA);
    if std::mem::replace(filtered, filters) != filters && *heard != 0 {
        return End::Relist;
    }
    let mut stream = response.into_inner();
    // What there is, until the first bookmark says that it is everything.
    let mut there = (*heard == 0).then(BTreeMap::<Kind, Vec<Incoming>>::new);
    let mut batch = Vec::<WatchEvent>::new().into_iter();
    loop {
        let Some(message) = batch.next() else {
            batch = match tokio::time::timeout(SILENCE, stream.message()).await {
                Ok(Ok(Some(batch))) => batch.into_iter(),
                Ok(Ok(None)) => return End::Failed(Status::unavailable("the watch ended")),
                Ok(Err(status)) => return End::Failed(status),
                Err(_) => return End::Failed(silent()),
            };
            continue;
        };
        let revision = message.revision.max(message.object.as_ref().map_or(0, |object| object.revision));
        let event = match (message.r#type(), message.object.and_then(incoming)) {
            (_, Some((Kind::NetworkPolicy, _))) if only_node.is_some() && !filters => {
                *needs_all_pods = true;
                return End::Relist;
            }
            (EventType::Added, Some((kind, object))) if there.is_some() => {
                there.get_or_insert_default().entry(kind).or_default().push(object);
                continue;
            }
            (EventType::Added | EventType::Modified, Some((kind, object))) => Event::Changed { kind, revision, object },
            (EventType::Deleted, Some((kind, object))) => Event::Removed { kind, revision, object },
            (EventType::Bookmark, _) => match there.take() {
                Some(there) => listed(kinds, there, revision),
                None if is_required(kinds) => Event::Bookmark { revision },
                // This says nothing about the required kinds, whose revision netd reports as applied.
                None => {
                    *heard = (*heard).max(revision);
                    continue;
                }
            },
            (other, _) => {
                return End::Failed(Status::internal(format!("{other:?} event for a kind that netd does not handle")));
            }
        };
        if events.send(event).await.is_err() {
            return End::Failed(Status::cancelled("netd is stopping"));
        }
        *heard = (*heard).max(revision);
    }
}

/// A kind of which nothing was told has nothing.
fn listed(kinds: &[Kind], mut objects: BTreeMap<Kind, Vec<Incoming>>, revision: u64) -> Event {
    for &kind in kinds {
        let count = objects.entry(kind).or_default().len();
        tracing::info!(?kind, revision, objects = count, "listed");
    }
    Event::Listed { revision, objects }
}

/// Tells the leader which revision this node acted on, and which nodes no route leads to, every second, until the engine is gone.
pub async fn report(
    connection: Connection,
    node: String,
    applied: watch::Receiver<u64>,
    unrouted: watch::Receiver<Unrouted>,
    events: mpsc::Sender<Event>,
) {
    let mut period = tokio::time::interval(REPORT_PERIOD);
    period.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !events.is_closed() {
        period.tick().await;
        let request = report_of(&node, *applied.borrow(), &unrouted.borrow());
        let answer = connection
            .call_within(stretched(REPORT_PERIOD * 2), |chan| {
                let request = request.clone();
                async move { NodesClient::new(chan).report_network(request).await.map(tonic::Response::into_inner) }
            })
            .await;
        match answer {
            Ok(reply) => {
                let _ = events.send(Event::MinApplied(reply.min_applied_revision)).await;
            }
            Err(status) => tracing::debug!(error = %status.message(), "cannot report to the control plane"),
        }
    }
}

/// Publishes the node's tunnel whenever its Node lacks the current one, until the engine is gone.
pub async fn publish_tunnel(connection: Connection, node: String, mut pending: watch::Receiver<Option<NodeTunnel>>) {
    loop {
        let json = pending.borrow_and_update().as_ref().and_then(|tunnel| serde_json::to_string(tunnel).ok());
        let is_pending = json.is_some();
        if let Some(json) = json {
            let request = PublishTunnelRequest { node: node.clone(), json };
            let send = |chan| {
                let request = request.clone();
                async move { TunnelsClient::new(chan).publish(request).await.map(drop) }
            };
            if let Err(status) = connection.call_within(stretched(REPORT_PERIOD * 2), send).await {
                tracing::debug!(error = %status.message(), "cannot publish the tunnel");
            }
        }
        tokio::select! {
            changed = pending.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(REPORT_PERIOD), if is_pending => {}
        }
    }
}

fn report_of(node: &str, applied_revision: u64, unrouted: &Unrouted) -> ReportNetworkRequest {
    let peers = unrouted.peers.iter();
    ReportNetworkRequest {
        node: node.to_owned(),
        applied_revision,
        network: unrouted.network.map(|network| network.to_string()).unwrap_or_default(),
        unrouted_peers: peers.map(|(node, ip)| UnroutedPeer { node: node.clone(), address: ip.to_string() }).collect(),
    }
}

fn key(kind: Kind) -> ObjectKey {
    let (group, name) = kind.group_and_name();
    ObjectKey { group: group.into(), kind: name.into(), namespace: String::new(), name: String::new() }
}

fn incoming(object: Object) -> Option<(Kind, Incoming)> {
    let key = object.key?;
    let kind = Kind::ALL.into_iter().find(|kind| kind.group_and_name() == (&*key.group, &*key.kind))?;
    Some((kind, Incoming { namespace: key.namespace, name: key.name, json: object.json.to_vec() }))
}
