//! What the simulated nodes of both systems have in common: their objects, and the count of their Pods.

use std::{
    collections::HashSet,
    net::Ipv4Addr,
    sync::{Arc, Mutex},
    time::Instant,
};

use serde_json::{Value, json};
use trellis_lab_core::base::concurrency::lock;

/// The reason and message of each Event of a container's start.
pub(super) const START_EVENTS: [(&str, &str); 3] = [
    ("Pulled", "Container image \"example.invalid/app:1\" already present on machine"),
    ("Created", "Container created"),
    ("Started", "Container started"),
];

/// Of one node.
const POD_ADDRESSES: u32 = 253;

/// The progress of all nodes.
#[derive(Debug, Default)]
pub(super) struct Fleet(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    bound: HashSet<String>,
    last_bound: Option<Instant>,
    running: usize,
    last_running: Option<Instant>,
    /// Pods whose Events are stored.
    recorded: usize,
    usable: HashSet<String>,
    not_ready: HashSet<String>,
    failure: Option<String>,
}

impl Fleet {
    /// Counts a Pod that its node has seen. Returns whether it is new.
    pub(super) fn note_bound(&self, uid: &str) -> bool {
        let mut counts = lock(&self.0);
        let new = counts.bound.insert(uid.to_owned());
        if new {
            counts.last_bound = Some(Instant::now());
        }
        new
    }

    pub(super) fn note_running(&self) {
        let mut counts = lock(&self.0);
        counts.running += 1;
        counts.last_running = Some(Instant::now());
    }

    pub(super) fn note_recorded(&self) {
        lock(&self.0).recorded += 1;
    }

    /// A node is usable while it is Ready and untainted.
    pub(super) fn note_usable(&self, node: &str, usable: bool) {
        if usable {
            lock(&self.0).usable.insert(node.to_owned());
        } else {
            lock(&self.0).usable.remove(node);
        }
    }

    pub(super) fn note_not_ready(&self, node: &str) {
        lock(&self.0).not_ready.insert(node.to_owned());
    }

    pub(super) fn usable(&self) -> usize {
        lock(&self.0).usable.len()
    }

    /// The nodes that have stopped being Ready at any time.
    pub(super) fn not_ready(&self) -> usize {
        lock(&self.0).not_ready.len()
    }

    pub(super) fn bound(&self) -> usize {
        lock(&self.0).bound.len()
    }

    /// When the last Pod was bound and when the last was Running, once so many run and have their Events.
    pub(super) fn finished(&self, pods: usize) -> Option<[Instant; 2]> {
        let counts = lock(&self.0);
        (counts.running.min(counts.recorded) >= pods).then_some([counts.last_bound?, counts.last_running?])
    }

    pub(super) fn running(&self) -> usize {
        lock(&self.0).running
    }

    pub(super) fn failure(&self) -> Option<String> {
        lock(&self.0).failure.clone()
    }

    /// Runs a part of a node. Its failure ends the measurement.
    pub(super) fn spawn(self: &Arc<Self>, task: impl Future<Output = Result<(), String>> + Send + 'static) {
        let fleet = Arc::clone(self);
        tokio::spawn(async move {
            if let Err(why) = task.await {
                lock(&fleet.0).failure.get_or_insert(why);
            }
        });
    }
}

pub(super) fn node_name(number: usize) -> String {
    format!("sim{number}")
}

/// In the range for benchmarks (RFC 2544), which the lab does not route.
fn node_address(number: usize) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(Ipv4Addr::new(198, 18, 0, 1)) + number as u32)
}

/// A Ready Node.
pub(super) fn node(number: usize) -> Value {
    let name = node_name(number);
    let capacity = json!({"cpu": "32", "memory": "128Gi", "pods": "110"});
    json!({"apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"simulated": "true", "kubernetes.io/hostname": name}},
        "status": {"capacity": capacity, "allocatable": capacity,
            "addresses": [{"type": "InternalIP", "address": node_address(number)}],
            "conditions": [{"type": "Ready", "status": "True", "reason": "Simulated"}]}})
}

/// The status of a node's `index`th Pod once it runs, with the fields that a real node reports.
pub(super) fn running_status(node: usize, index: u32) -> Value {
    let address =
        Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 128, 0, 2)) + ((node as u32) << 8) + index % POD_ADDRESSES);
    let (host, now, id) = (node_address(node), now(), format!("{node:032x}{index:032x}"));
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": now, "observedGeneration": 1}));
    let requests = json!({"cpu": "100m", "memory": "64Mi"});
    let mount = json!({"name": "kube-api-access", "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount",
        "readOnly": true, "recursiveReadOnly": "Disabled"});
    let container = json!({"name": "c", "image": "example.invalid/app:1", "imageID": format!("sha256:{id}"),
        "containerID": format!("simulated://{id}"), "ready": true, "started": true, "restartCount": 0,
        "state": {"running": {"startedAt": now}}, "lastState": {}, "volumeMounts": [mount],
        "allocatedResources": requests, "resources": {"requests": requests}});
    json!({"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "hostIP": host, "hostIPs": [{"ip": host}],
        "startTime": now, "qosClass": "Burstable", "observedGeneration": 1, "conditions": conditions,
        "containerStatuses": [container]})
}

pub(super) fn now() -> String {
    format!("{:.0}", jiff::Timestamp::now())
}
