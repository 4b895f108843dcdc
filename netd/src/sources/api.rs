//! The control plane's side: lists and watches into the engine, reports back.
//!
//! One watch follows all required kinds, so that they are known in the order of their revisions: when a Pod
//! is told of, so are the policies and Namespaces from before it. It begins with everything there is
//! at one revision; a broken watch goes on from the last revision on another member, and one whose
//! revision was compacted away begins anew.
//!
//! Only policies depend on other nodes' Pods, and sending every Pod to every node is what limits a cluster's size.
//! So netd asks the member to send only the Pods that its own Pods' policies depend on.
//!
//! Services and EndpointSlices have a second watch, because a control plane refuses them until all its
//! members are upgraded. netd keeps asking, and works with its saved Services in the meantime.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::TryStreamExt;
use tokio::sync::{mpsc, watch};
use tonic::Request;
use trellis_client::watcher::{self, Retry, Update, watcher};
use trellis_model::tunnel::NodeTunnel;
use trellis_proto::POLICY_PEERS_METADATA;
use trellis_proto::api::nodes_client::NodesClient;
use trellis_proto::api::tunnels_client::TunnelsClient;
use trellis_proto::api::{
    Object, ObjectKey, Projection, PublishTunnelRequest, ReportNetworkRequest, UnroutedPeer, WatchRequest,
};
use trellis_proto::client::Connection;
use trellis_proto::patience::stretched;

use crate::engine::{Event, Unrouted};
use crate::state::cluster::{Incoming, Kind};

/// Before the next member is asked for the required kinds.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The delay before asking again for kinds that the control plane does not serve.
const REFUSED_DELAY: Duration = Duration::from_secs(1);
/// netd reports which revision it acted on this often (an address is freed by it), and learns
/// that the control plane answers.
const REPORT_PERIOD: Duration = Duration::from_secs(1);

/// Follows all kinds until the engine is gone. With a node, other nodes' Pods are left out unless its policies depend
/// on them.
pub(crate) async fn follow(connection: Connection, node: Option<String>, events: mpsc::Sender<Event>) {
    tokio::join!(
        follow_kinds(&connection, &Kind::REQUIRED, node.as_deref(), &events),
        follow_kinds(&connection, &Kind::OPTIONAL, None, &events)
    );
}

async fn follow_kinds(connection: &Connection, kinds: &[Kind], node: Option<&str>, events: &mpsc::Sender<Event>) {
    while !events.is_closed() {
        let member = connection.in_use();
        if let Err(error) = stream(connection, kinds, node, events).await {
            tracing::debug!(%error, "the watch was refused; trying again");
            // A member that refuses optional kinds is healthy, and the other watch shares the connection to it.
            if is_required(kinds) {
                connection.leave(member);
            }
            tokio::time::sleep(if is_required(kinds) { RETRY_DELAY } else { REFUSED_DELAY }).await;
        }
    }
}

fn is_required(kinds: &[Kind]) -> bool {
    kinds.iter().all(|kind| kind.is_required())
}

/// Reads a watch until it is refused or the engine is gone.
async fn stream(
    connection: &Connection,
    kinds: &[Kind],
    node: Option<&str>,
    events: &mpsc::Sender<Event>,
) -> Result<(), trellis_client::Error> {
    let mut request = Request::new(WatchRequest {
        kinds: kinds.iter().copied().map(key).collect(),
        projection: if kinds.contains(&Kind::Pod) { Projection::Network } else { Projection::Full }.into(),
        pod_field_selector: node.map(|node| format!("spec.nodeName={node}")).unwrap_or_default(),
        ..WatchRequest::default()
    });
    if let Some(node) = node.and_then(|node| node.parse().ok()) {
        request.metadata_mut().insert(POLICY_PEERS_METADATA, node);
    }
    let (mut updates, mut list) = (watcher(connection, request, Retry::Forever), None);
    while let Some(Update { event, revision, .. }) = updates.try_next().await? {
        let event = match event {
            Some(watcher::Event::Relist) => {
                list = Some(BTreeMap::<Kind, Vec<Incoming>>::new());
                None
            }
            Some(watcher::Event::Present(object)) => match (incoming(object), &mut list) {
                (Some((kind, object)), Some(list)) => {
                    list.entry(kind).or_default().push(object);
                    None
                }
                (known, _) => known.map(|(kind, object)| Event::Changed { kind, revision, object }),
            },
            Some(watcher::Event::Gone(object)) => {
                incoming(object).map(|(kind, object)| Event::Removed { kind, revision, object })
            }
            Some(watcher::Event::Synced) => list.take().map(|objects| listed(kinds, objects, revision)),
            // netd reports only the revision of the required kinds as applied.
            None => is_required(kinds).then_some(Event::Bookmark { revision }),
        };
        if let Some(event) = event
            && events.send(event).await.is_err()
        {
            break;
        }
    }
    Ok(())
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
        let send = |chan| async { NodesClient::new(chan).report_network(request.clone()).await };
        match connection.call_within(stretched(REPORT_PERIOD * 2), send).await {
            Ok(reply) => {
                let _ = events.send(Event::MinApplied(reply.get_ref().min_applied_revision)).await;
            }
            Err(status) => tracing::debug!(error = %status.message(), "cannot report to the control plane"),
        }
    }
}

/// Publishes the node's tunnel whenever its Node lacks the current one, until the engine is gone.
pub(crate) async fn publish_tunnel(
    connection: Connection,
    node: String,
    mut pending: watch::Receiver<Option<NodeTunnel>>,
) {
    loop {
        let json = pending.borrow_and_update().as_ref().and_then(|tunnel| serde_json::to_string(tunnel).ok());
        let is_pending = json.is_some();
        if let Some(json) = json {
            let request = PublishTunnelRequest { node: node.clone(), json };
            let send = |chan| async { TunnelsClient::new(chan).publish(request.clone()).await };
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
