//! A simulated Trellis node. It joins, and then makes the calls of an agent and of a netd with their certificates.
//! It runs no containers and takes no part in gossip.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use serde_json::{Value, json};
use tonic::{Code, IntoRequest, Request, Status};
use trellis_proto::{
    POLICY_PEERS_METADATA,
    api::{
        CreateRequest, CreateTokenRequest, EventType, JoinRequest, PatchRequest, Projection, ReportNetworkRequest,
        WatchEvent, WatchRequest, cluster_client::ClusterClient,
    },
    client::{ClusterContext, Connection, request_id},
    heartbeat::Heartbeat,
    identity::Identity,
    pki,
    tls::{ClientTls, Credentials},
};

use super::fleet::{self, Fleet};
use crate::cluster::api::key;

/// As in the real daemons.
const REPORT_PERIOD: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(400);
const CALL_LIMIT: Duration = Duration::from_secs(120);
/// A real agent never gives up on a status; the run's deadline comes first.
const STATUS_LIMIT: Duration = Duration::from_secs(24 * 3600);

fn text(status: Status) -> String {
    status.message().to_owned()
}

/// What the nodes join.
pub(super) struct Cluster {
    pub admin: Connection,
    pub context: ClusterContext,
    /// The runtime for heartbeats.
    pub heartbeats: tokio::runtime::Handle,
    /// Whether netd watches every Pod.
    pub all_pods: bool,
}

pub(super) async fn start(cluster: &Cluster, number: usize, fleet: &Arc<Fleet>) -> Result<(), String> {
    let name = fleet::node_name(number);
    let [agent, netd] = join(&cluster.admin, &cluster.context, number).await?;
    let (heartbeat, beating) = Heartbeat::new(agent.clone(), name.clone());

    let node = fleet::node(number);
    let create = CreateRequest {
        key: Some(key("Node", "", &name)),
        json: node.to_string().into(),
        request_id: request_id(),
        dry_run: false,
    };
    agent.call_within(CALL_LIMIT, |chan| chan.create(create.clone())).await.map_err(text)?;
    cluster.heartbeats.spawn(beating);
    patch_status(&agent, "Node", "", &name, &node["status"]).await?;

    let of_kind =
        |kind, field_selector| WatchRequest { key: Some(key(kind, "", "")), field_selector, ..WatchRequest::default() };
    let of_kinds = |kinds: &[&str], projection: Projection| WatchRequest {
        kinds: kinds.iter().map(|kind| key(kind, "", "")).collect(),
        projection: projection.into(),
        ..WatchRequest::default()
    };
    tokio::spawn(watch(Daemon::Agent, agent.clone(), of_kind("Node", format!("metadata.name={name}")), drop));
    tokio::spawn(watch(Daemon::Agent, agent.clone(), of_kind("Service", String::new()), drop));
    tokio::spawn(watch(Daemon::Netd, netd.clone(), of_kinds(&["Service", "EndpointSlice"], Projection::Full), drop));
    let applied = Arc::new(AtomicU64::new(0));
    cluster.heartbeats.spawn(report(heartbeat, name.clone(), Arc::clone(&applied)));
    let mut required = Request::new(of_kinds(&["Node", "Namespace", "NetworkPolicy", "Pod"], Projection::Network));
    if let Some(node) = name.parse().ok().filter(|_| !cluster.all_pods) {
        required.metadata_mut().insert(POLICY_PEERS_METADATA, node);
    }
    tokio::spawn(watch(Daemon::Netd, netd, required, move |event| applied.store(revision(&event), Ordering::Relaxed)));

    let (fleet, mut started) = (Arc::clone(fleet), 0);
    tokio::spawn(watch(Daemon::Agent, agent.clone(), of_kind("Pod", format!("spec.nodeName={name}")), move |event| {
        let pod = event.object.and_then(|object| serde_json::from_slice::<Value>(&object.json).ok());
        let Some(pod) = pod.filter(|pod| fleet.note_bound(pod)) else { return };
        let (agent, counted, status) = (agent.clone(), Arc::clone(&fleet), fleet::running_status(number, started));
        started += 1;
        fleet.spawn(async move {
            patch_status(&agent, "Pod", "default", pod["metadata"]["name"].as_str().unwrap_or_default(), &status)
                .await?;
            counted.note_running();
            Ok(())
        });
    }));
    Ok(())
}

/// Returns the connections of the agent and of netd.
async fn join(admin: &Connection, context: &ClusterContext, number: usize) -> Result<[Connection; 2], String> {
    let name = fleet::node_name(number);
    let token = CreateTokenRequest { ttl_seconds: CALL_LIMIT.as_secs() * 2, control_plane: false };
    let token = admin.call_within(CALL_LIMIT, |chan| async move { ClusterClient::new(chan).create_token(token).await });
    let agent = pki::request(&Identity::Agent(name.clone())).map_err(|error| error.to_string())?;
    let netd = pki::request(&Identity::Netd(name.clone())).map_err(|error| error.to_string())?;
    let request = JoinRequest {
        token: token.await.map_err(text)?.into_inner().token,
        node_name: name,
        agent_csr: agent.pem.clone(),
        netd_csr: netd.pem.clone(),
        ..JoinRequest::default()
    };
    let send = |chan| {
        let request = request.clone();
        async move { ClusterClient::new(chan).join(request).await }
    };
    let reply = admin.call_within(CALL_LIMIT, send).await.map_err(text)?.into_inner();
    let mut endpoints = context.endpoints.clone();
    endpoints.rotate_left(number % context.endpoints.len().max(1));
    let connect = |certificate: &str, key: &str| {
        let credentials = Credentials::from_pem(&context.ca, certificate, key);
        let tls = credentials.and_then(|own| ClientTls::to_member(&own)).map_err(|error| error.to_string())?;
        Ok::<_, String>(Connection::for_daemon(endpoints.clone(), tls))
    };
    Ok([connect(&reply.agent_certificate, &agent.key_pem)?, connect(&reply.netd_certificate, &netd.key_pem)?])
}

async fn patch_status(
    agent: &Connection,
    kind: &str,
    namespace: &str,
    name: &str,
    status: &Value,
) -> Result<(), String> {
    let request = PatchRequest {
        key: Some(key(kind, namespace, name)),
        merge_patch: json!({"status": status}).to_string().into(),
        subresource: "status".to_owned(),
        request_id: request_id(),
        dry_run: false,
    };
    agent.call_within(STATUS_LIMIT, |chan| chan.patch(request.clone())).await.map(drop).map_err(text)
}

/// netd's report, which the agent sends with its heartbeats.
async fn report(heartbeat: Heartbeat, node: String, applied: Arc<AtomicU64>) {
    loop {
        let applied_revision = applied.load(Ordering::Relaxed);
        heartbeat.report(ReportNetworkRequest { node: node.clone(), applied_revision, ..Default::default() });
        tokio::time::sleep(REPORT_PERIOD).await;
    }
}

fn revision(event: &WatchEvent) -> u64 {
    event.revision.max(event.object.as_ref().map_or(0, |object| object.revision))
}

#[derive(Clone, Copy)]
enum Daemon {
    Agent,
    Netd,
}

/// Resumes a broken watch as the daemons do, and lists again after a compaction.
async fn watch(
    daemon: Daemon,
    connection: Connection,
    request: impl IntoRequest<WatchRequest>,
    mut on_event: impl FnMut(WatchEvent),
) {
    let (metadata, _, mut request) = request.into_request().into_parts();
    loop {
        let follow = async {
            let call = Request::from_parts(metadata.clone(), Default::default(), request.clone());
            let mut deliver = |event: WatchEvent| {
                // The initial objects are not in the order of their revisions.
                if request.from_revision > 0 || event.r#type() == EventType::Bookmark {
                    request.from_revision = revision(&event);
                }
                on_event(event);
            };
            match daemon {
                Daemon::Agent => {
                    let mut stream = connection.resources().watch(call).await?.into_inner();
                    while let Some(event) = stream.message().await? {
                        deliver(event);
                    }
                }
                Daemon::Netd => {
                    let mut stream = connection.watch_batches(call).await?.into_inner();
                    while let Some(batch) = stream.message().await? {
                        batch.into_iter().for_each(&mut deliver);
                    }
                }
            }
            Ok::<_, Status>(())
        };
        if follow.await.is_err_and(|status| status.code() == Code::OutOfRange) {
            request.from_revision = 0;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
