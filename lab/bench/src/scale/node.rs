//! A simulated Trellis node. It joins, and then makes the calls of an agent and of a netd with their certificates.
//! It runs no containers and takes no part in gossip.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, future::ready};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use tokio::{runtime::Handle, sync::Semaphore};
use tonic::{Request, Status};
use trellis_client::node::{Recorder, objects, request_token, write_status};
use trellis_client::{Api, Event, PostParams, Retry, key_of, watcher::watcher};
use trellis_model::{
    Resource, Typed as _,
    capabilities::{Capabilities, Capability},
    k8s_openapi::api::core::v1::Pod,
    note::Note,
    service_account::tokens_of,
};
use trellis_proto::{
    POLICY_PEERS_METADATA,
    api::{
        CreateTokenRequest, JoinRequest, ObjectKey, Projection, ReportNetworkRequest, WatchRequest,
        cluster_client::ClusterClient,
    },
    client::{ClusterContext, Connection},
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
/// All nodes share one thread. With 30,000 starts queued on it, their pings and TLS handshakes would time out.
/// The default workloads for 100 nodes never wait here.
static POD_STARTS: Semaphore = Semaphore::const_new(3_100);

fn text(status: Status) -> String {
    status.message().to_owned()
}

/// What the nodes join.
pub(super) struct Cluster {
    pub admin: Connection,
    pub context: ClusterContext,
    /// The runtime for heartbeats.
    pub heartbeats: Handle,
}

/// Runs the node `sim0` on the current runtime, so that a test can compare its calls with a real agent's.
pub async fn simulate_node(context: ClusterContext) -> Result<(), String> {
    let (admin, heartbeats) = (context.connect("bench").map_err(|error| error.to_string())?, Handle::current());
    let cluster = Cluster { admin, context, heartbeats };
    start(&cluster, 0, &Arc::default()).await
}

pub(super) async fn start(cluster: &Cluster, number: usize, fleet: &Arc<Fleet>) -> Result<(), String> {
    let name = fleet::node_name(number);
    let [agent, netd] = join(&cluster.admin, &cluster.context, number).await?;
    let (heartbeat, beating) = Heartbeat::new(agent.clone(), name.clone());

    let mut node = fleet::node(number);
    node["status"]["declaredFeatures"] = json!(Capabilities::supported().without(Capability::ImageSharing).names());
    let nodes = Api::<Value>::dynamic(&agent, key_of(Resource::Node, "", ""));
    nodes.clone().timeout(CALL_LIMIT).create(&node).await.map_err(|error| error.to_string())?;
    cluster.heartbeats.spawn(beating);
    while nodes.replace_status(&name, &PostParams::default(), &node).await.is_err() {
        tokio::time::sleep(RETRY_DELAY).await;
    }

    let of_kinds = |kinds: &[&str], projection: Projection| WatchRequest {
        kinds: kinds.iter().map(|kind| key(kind, "", "")).collect(),
        projection: projection.into(),
        ..WatchRequest::default()
    };
    follow(&agent, key_of(Resource::Node, "", ""), format!("metadata.name={name}"), drop::<IgnoredAny>);
    follow(&agent, key_of(Resource::Service, "", ""), String::new(), drop::<IgnoredAny>);
    let optional = Request::new(of_kinds(&["Service", "EndpointSlice"], Projection::Full));
    tokio::spawn(watcher(&netd, optional, Retry::Forever).count());
    let applied = Arc::new(AtomicU64::new(0));
    cluster.heartbeats.spawn(report(heartbeat, name.clone(), Arc::clone(&applied)));
    let mut required = Request::new(of_kinds(&["Node", "Namespace", "NetworkPolicy", "Pod"], Projection::Network));
    if let Ok(node) = name.parse() {
        required.metadata_mut().insert(POLICY_PEERS_METADATA, node);
    }
    let updates = watcher(&netd, required, Retry::Forever);
    tokio::spawn(updates.map_ok(move |update| applied.store(update.revision, Ordering::Relaxed)).count());

    let recorder = Recorder::start(agent.clone(), name.clone());
    let pods = Arc::new(Pods { agent: agent.clone(), recorder });
    let (fleet, mut started) = (Arc::clone(fleet), 0);
    follow(&agent, key_of(Resource::Pod, "", ""), format!("spec.nodeName={name}"), move |pod: Pod| {
        if !fleet.note_bound(pod.metadata.uid.as_deref().unwrap_or_default()) {
            return;
        }
        let (pods, counted, status) = (Arc::clone(&pods), Arc::clone(&fleet), fleet::running_status(number, started));
        started += 1;
        fleet.spawn(async move { pods.start(pod, status, &counted).await.map(|()| counted.note_recorded()) });
    });
    Ok(())
}

/// Makes an agent's calls for its Pods, with the agent's own functions.
struct Pods {
    agent: Connection,
    recorder: Recorder,
}

impl Pods {
    /// Returns when the status and the Events are stored. Like an agent, it does not give up on a status.
    async fn start(&self, mut pod: Pod, status: Value, fleet: &Fleet) -> Result<(), String> {
        let _permit = POD_STARTS.acquire().await;
        let source = pod.spec.iter().flat_map(tokens_of).next().ok_or("a Pod has no token volume")?;
        request_token(&self.agent, &pod, source, CALL_LIMIT).await.map_err(text)?;
        for (reason, message) in fleet::START_EVENTS {
            self.recorder
                .note(&pod, Note { warning: false, reason, message: message.into(), container: Some("c".into()) });
        }
        let name = pod.metadata.name.clone().unwrap_or_default();
        pod.status = Pod::from_manifest(&json!({"status": status})).map_err(|error| error.to_string())?.status;
        while write_status(&self.agent, &pod).await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
            let fresh = objects::<Pod>(&self.agent, "default").get(&name).await;
            pod.metadata = fresh.map_or(pod.metadata, |fresh| fresh.metadata);
        }
        fleet.note_running();
        while self.recorder.has_backlog() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    }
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
    let send = |chan| async { ClusterClient::new(chan).join(request.clone()).await };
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

/// netd's report, which the agent sends with its heartbeats.
async fn report(heartbeat: Heartbeat, node: String, applied: Arc<AtomicU64>) {
    loop {
        let applied_revision = applied.load(Ordering::Relaxed);
        heartbeat.report(ReportNetworkRequest { node: node.clone(), applied_revision, ..Default::default() });
        tokio::time::sleep(REPORT_PERIOD).await;
    }
}

/// An agent's watch.
fn follow<T>(agent: &Connection, key: ObjectKey, selector: String, mut on_object: impl FnMut(T) + Send + 'static)
where
    T: DeserializeOwned + Send + 'static,
{
    let events = Api::dynamic(agent, key).fields(&selector).watch(Retry::Forever);
    tokio::spawn(events.for_each(move |event| {
        if let Ok(Event::Present(object)) = event {
            on_object(object);
        }
        ready(())
    }));
}
