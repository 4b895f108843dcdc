//! One node's account: what it offers, what is taken, and by whose Pods.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::Hash;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Taint};
use trellis_model::capabilities::{Capabilities, is_outdated};
use trellis_model::resources::{Amounts, node_allocatable};
use trellis_model::taints;

use super::images::NodeImages;
use super::pod::{HostPort, PodInfo, PodKey};
use crate::reconcile::builtin::ready_status;
use crate::storage::DriverClaims;

/// Kubernetes' default when a node does not say how many Pods it takes.
const DEFAULT_MAX_PODS: i64 = 110;

/// What a Node object says that scheduling looks at.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Offer {
    /// metadata.labels
    pub labels: BTreeMap<String, String>,
    /// NoSchedule and NoExecute taints, with those that its conditions imply.
    pub taints: Vec<Taint>,
    /// PreferNoSchedule taints.
    pub avoid: Vec<Taint>,
    /// spec.unschedulable
    pub unschedulable: bool,
    /// It is dead, or has been NotReady for so long that its Pods are replaced.
    pub lost: bool,
    /// status.allocatable
    pub allocatable: Amounts,
    /// Most Pods.
    pub max_pods: i64,
    /// status.declaredFeatures
    pub capabilities: Capabilities,
    /// Its agent is too old for any Pod.
    pub is_outdated: bool,
}

impl Offer {
    /// Reads a Node. A node that is not Ready counts as tainted before its taint is written.
    pub fn read(node: &Node) -> Self {
        let spec = node.spec.as_ref();
        let listed = spec.and_then(|s| s.taints.as_ref()).into_iter().flatten().cloned();
        let (avoid, mut all): (Vec<Taint>, Vec<Taint>) = listed.partition(|t| t.effect == taints::PREFER_NO_SCHEDULE);
        let implied = match ready_status(node) {
            Some("True") => None,
            Some("Unknown") => Some(taints::UNREACHABLE),
            _ => Some(taints::NOT_READY),
        };
        if let Some(key) = implied
            && !all.iter().any(|t| t.key == key)
        {
            let effect = taints::NO_SCHEDULE.to_owned();
            all.push(Taint { key: key.to_owned(), effect, ..Taint::default() });
        }
        // Cordoning has a filter of its own, whose words are better.
        all.retain(|t| t.key != taints::UNSCHEDULABLE);
        let mut allocatable = node_allocatable(node);
        let max_pods = allocatable.other.remove("pods").unwrap_or(DEFAULT_MAX_PODS);
        let lost = implied == Some(taints::UNREACHABLE) || all.iter().any(taints::is_node_loss);
        Self {
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints: all,
            avoid,
            unschedulable: spec.and_then(|s| s.unschedulable) == Some(true),
            lost,
            allocatable,
            max_pods,
            capabilities: Capabilities::of_node(node),
            is_outdated: is_outdated(node),
        }
    }
}

/// A node and what is on it.
#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    /// Its name.
    pub name: Arc<str>,
    /// What it offers; `None`: Pods are bound to it, but it does not exist.
    pub offer: Option<Offer>,
    /// What its Pods request.
    pub taken: Amounts,
    /// How many Pods.
    pub pods: i64,
    /// Which Pods.
    pub names: HashSet<PodKey>,
    /// How many Pods of each workload.
    pub owners: HashMap<Arc<str>, u32>,
    /// How many Pods of each `Recreate` Deployment are replaced or stopping.
    pub(crate) predecessors: HashMap<Arc<str>, u32>,
    /// How many Pods have each port of the node: more than one where somebody else bound them.
    pub ports: HashMap<HostPort, u32>,
    /// The claims that count against its CSI drivers' limits.
    pub volumes: DriverClaims,
    /// Not in `offer`, because a change of these admits no waiting Pod.
    pub images: Arc<NodeImages>,
}

impl NodeInfo {
    /// An empty one.
    pub fn new(name: Arc<str>) -> Self {
        Self { name, ..Self::default() }
    }

    /// A Pod takes its room. O(resources).
    pub fn add(&mut self, pod: &PodInfo) {
        self.taken.add(&pod.requests);
        self.pods += 1;
        self.names.insert(pod.key.clone());
        if let Some(owner) = &pod.owner {
            *self.owners.entry(owner.clone()).or_default() += 1;
        }
        if let Some(deployment) = pod.blocks() {
            *self.predecessors.entry(deployment.clone()).or_default() += 1;
        }
        for claim in pod.volumes.driver_claims() {
            *self.volumes.entry(claim.clone()).or_default() += 1;
        }
        for port in &pod.ports {
            *self.ports.entry(port.clone()).or_default() += 1;
        }
    }

    /// A Pod gives its room back. O(resources).
    pub fn remove(&mut self, pod: &PodInfo) {
        self.taken.cpu_milli -= pod.requests.cpu_milli;
        self.taken.memory_bytes -= pod.requests.memory_bytes;
        self.taken.ephemeral_storage_bytes -= pod.requests.ephemeral_storage_bytes;
        for (name, amount) in &pod.requests.other {
            if let Some(taken) = self.taken.other.get_mut(name) {
                *taken -= amount;
                if *taken == 0 {
                    self.taken.other.remove(name);
                }
            }
        }
        self.pods -= 1;
        self.names.remove(&pod.key);
        if let Some(owner) = &pod.owner {
            take_one(&mut self.owners, owner);
        }
        if let Some(deployment) = pod.blocks() {
            take_one(&mut self.predecessors, deployment);
        }
        for claim in pod.volumes.driver_claims() {
            take_one(&mut self.volumes, claim);
        }
        for port in &pod.ports {
            take_one(&mut self.ports, port);
        }
    }
}

fn take_one<K: Eq + Hash>(counts: &mut HashMap<K, u32>, key: &K) {
    if let Some(n) = counts.get_mut(key) {
        *n -= 1;
        if *n == 0 {
            counts.remove(key);
        }
    }
}
