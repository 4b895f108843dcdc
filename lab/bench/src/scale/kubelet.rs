//! A simulated Kubernetes node: a kubelet's Node, Lease, watches, tokens, statuses and Events, and kube-proxy's watches.
//!
//! The periods, timeouts and retries are the kubelet's defaults. It makes fewer requests than a real one: one status
//! for each Pod, without reading the Pod first.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use hyper::Method;
use serde_json::{Value, json};
use tokio::{
    runtime::Handle,
    sync::{Mutex, mpsc, watch},
    time::{Instant, sleep, timeout},
};
use trellis_proto::client::ClusterContext;

use super::fleet::{self, Fleet};
use crate::{api::rest::client::Client, cluster::api::condition, workloads::starts::name_of};

/// Of the Lease's renewal, of the comparison of the Node's status, and the timeout of their requests.
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(10);
const HEARTBEAT_ATTEMPTS: usize = 5;
/// An unchanged Node status is written this often.
const REPORT_PERIOD: Duration = Duration::from_secs(300);
/// A Pod status that could not be written waits for the next periodic sync.
const POD_SYNC_PERIOD: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Each of a node's 110 Pods is queued at most twice.
const QUEUED_PODS: usize = 256;
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// `heartbeats` is a runtime that does not wait for the watches of a thousand other nodes.
pub(super) async fn start(
    context: &ClusterContext,
    heartbeats: &Handle,
    number: usize,
    fleet: &Arc<Fleet>,
) -> Result<(), String> {
    let (name, mut context) = (fleet::node_name(number), context.clone());
    let first = number % context.endpoints.len().max(1);
    context.endpoints.rotate_left(first);
    let client = Client::connect(&context, 1).await?;
    client.send(0, Method::POST, "/api/v1/nodes", fleet::node(number).to_string()).await?;
    // Once the node controller has seen a Lease without a renewTime, it takes no later one for newer.
    let spec = json!({"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": renew_time()});
    let lease = json!({"metadata": {"name": name}, "spec": spec});
    let lease = parse(&client.send(0, Method::POST, LEASES, lease.to_string()).await?);

    let connected = heartbeats.spawn(async move { Client::connect(&context, 1).await });
    let heartbeat = Heartbeat { client: connected.await.map_err(|error| error.to_string())??, number };
    let (observed, is_ready) = watch::channel(true);
    heartbeats.spawn(heartbeat.clone().renew_lease(lease));
    heartbeats.spawn(heartbeat.report_status(is_ready));

    let own_node = format!("/api/v1/nodes?watch=1&fieldSelector=metadata.name%3D{name}");
    tokio::spawn(follow(client.clone(), own_node, move |event| {
        observed.send_replace(condition(&parse(event)["object"], "Ready") == Some("True"));
    }));
    let root_ca = "/api/v1/namespaces/default/configmaps?watch=1&fieldSelector=metadata.name%3Dkube-root-ca.crt";
    for path in [root_ca, "/api/v1/services?watch=1", "/apis/discovery.k8s.io/v1/endpointslices?watch=1"] {
        tokio::spawn(follow(client.clone(), path.to_owned(), |_| {}));
    }
    let (queue, queued) = mpsc::channel(QUEUED_PODS);
    tokio::spawn(write_statuses(client.clone(), number, queued, Arc::clone(fleet)));
    let (fleet, mut ready) = (Arc::clone(fleet), HashSet::new());
    tokio::spawn(follow(client, format!("/api/v1/pods?watch=1&fieldSelector=spec.nodeName%3D{name}"), move |event| {
        let pod = &parse(event)["object"];
        let (name, uid) = (name_of(pod).to_owned(), pod["metadata"]["uid"].as_str().unwrap_or_default());
        let is_new = fleet.note_bound(uid);
        if condition(pod, "Ready") == Some("True") {
            ready.insert(name);
        } else if is_new || ready.remove(&name) {
            // The node controller marks the Pods of an unreachable node not Ready, and the kubelet corrects that.
            if let Err(error) = queue.try_send((name, uid.to_owned())) {
                fleet.spawn(std::future::ready(Err(format!("cannot queue a Pod's status: {error}"))));
            }
        }
    }));
    Ok(())
}

#[derive(Clone)]
struct Heartbeat {
    client: Client,
    number: usize,
}

impl Heartbeat {
    async fn send(&self, method: Method, path: &str, body: String) -> Option<Value> {
        let response = timeout(HEARTBEAT_PERIOD, self.client.send(0, method, path, body)).await;
        Some(parse(&response.ok()?.ok()?))
    }

    /// Up to 4% longer than the period, so that the nodes drift apart.
    async fn pause(&self) {
        sleep(HEARTBEAT_PERIOD.mul_f64(1.0 + (self.number % 41) as f64 / 1000.0)).await;
    }

    async fn renew_lease(self, mut lease: Value) {
        let path = format!("{LEASES}/{}", fleet::node_name(self.number));
        loop {
            self.pause().await;
            for _ in 0..HEARTBEAT_ATTEMPTS {
                lease["spec"]["renewTime"] = json!(renew_time());
                if let Some(renewed) = self.send(Method::PUT, &path, lease.to_string()).await {
                    lease = renewed;
                    break;
                }
                // A request that timed out may have been applied.
                lease = self.send(Method::GET, &path, String::new()).await.unwrap_or(lease);
            }
        }
    }

    /// Reports Ready again after the node controller has set the Node to Unknown.
    async fn report_status(self, is_ready: watch::Receiver<bool>) {
        let path = format!("/api/v1/nodes/{}/status", fleet::node_name(self.number));
        // After a change, the first periodic report comes after 0.5 to 1.5 periods.
        let staggered = REPORT_PERIOD.mul_f64(0.5 + (self.number % 101) as f64 / 100.0);
        let mut due = Instant::now() + staggered;
        loop {
            self.pause().await;
            let has_changed = !*is_ready.borrow();
            if !has_changed && Instant::now() < due {
                continue;
            }
            for _ in 0..HEARTBEAT_ATTEMPTS {
                let now = fleet::now();
                let ready = json!({"type": "Ready", "status": "True", "reason": "Simulated", "lastHeartbeatTime": now});
                let patch = json!({"status": {"conditions": [ready]}});
                if self.send(Method::PATCH, &path, patch.to_string()).await.is_some() {
                    due = Instant::now() + if has_changed { staggered } else { REPORT_PERIOD };
                    break;
                }
            }
        }
    }
}

/// Names and UIDs.
type PodQueue = mpsc::Receiver<(String, String)>;

/// One at a time, as the kubelet's status manager does. A status does not wait for the Pod's Events.
async fn write_statuses(client: Client, node: usize, mut queued: PodQueue, fleet: Arc<Fleet>) {
    let (mut indexes, event_turn) = (HashMap::new(), Arc::new(Mutex::new(())));
    while let Some((name, uid)) = queued.recv().await {
        let (path, next) = (format!("pods/{name}/status"), indexes.len() as u32);
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid});
        let index = *indexes.entry(name).or_insert(next);
        if index == next {
            let token = json!({"spec": {"expirationSeconds": 3607, "boundObjectRef": pod}});
            write(&client, Method::POST, "serviceaccounts/default/token", token).await;
            tokio::spawn(record_start(client.clone(), node, pod, Arc::clone(&event_turn), Arc::clone(&fleet)));
        }
        write(&client, Method::PATCH, &path, json!({"status": fleet::running_status(node, index)})).await;
        if index == next {
            fleet.note_running();
        }
    }
}

/// A node sends one Event at a time.
async fn record_start(client: Client, node: usize, mut pod: Value, turn: Arc<Mutex<()>>, fleet: Arc<Fleet>) {
    let _turn = turn.lock().await;
    pod["namespace"] = json!("default");
    for (reason, message) in fleet::START_EVENTS {
        let event = json!({"metadata": {"generateName": pod["uid"]}, "involvedObject": pod, "count": 1,
            "type": "Normal", "reason": reason, "message": message, "firstTimestamp": fleet::now(),
            "lastTimestamp": fleet::now(), "source": {"component": "kubelet", "host": fleet::node_name(node)}});
        write(&client, Method::POST, "events", event).await;
    }
    fleet.note_recorded();
}

/// Never gives up; the run's deadline comes first.
async fn write(client: &Client, method: Method, path: &str, body: Value) {
    let path = format!("/api/v1/namespaces/default/{path}");
    while client.send(0, method.clone(), &path, body.to_string()).await.is_err() {
        sleep(POD_SYNC_PERIOD).await;
    }
}

/// Passes on added and modified objects. Like an informer, it starts from the API server's cache.
async fn follow(client: Client, path: String, mut on_event: impl FnMut(&[u8]) + Send) {
    let path = format!("{path}&resourceVersion=0");
    loop {
        let on_line = |line: &[u8]| {
            if line.starts_with(br#"{"type":"ADDED""#) || line.starts_with(br#"{"type":"MODIFIED""#) {
                on_event(line);
            }
        };
        drop(client.watch(&path, on_line).await);
        sleep(RETRY_DELAY).await;
    }
}

fn renew_time() -> String {
    format!("{:.6}", jiff::Timestamp::now())
}

fn parse(json: &[u8]) -> Value {
    serde_json::from_slice(json).unwrap_or_default()
}
