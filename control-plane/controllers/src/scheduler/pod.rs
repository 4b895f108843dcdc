//! What of a Pod matters to the scheduler, read once per change.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, PodSpec, Toleration};
use trellis_model::capabilities::Capabilities;
use trellis_model::resources::{Amounts, pod_requests};
use trellis_model::{images, node_affinity, node_loss};

use super::rules::{Labels, Rules};
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Item, PodSummary, controller_of};
use crate::storage::Requirements;
use crate::subject::is_leaving;

/// Names under which Pods ask for this scheduler.
const OWN_NAMES: [&str; 2] = ["default-scheduler", "trellis-scheduler"];

/// More than any node has, and little enough for what thousands of Pods request to be summed up, and taken away again.
const MAX_REQUEST: i64 = 1 << 48;

/// Namespace and name.
pub type PodKey = (Arc<str>, Arc<str>);

/// A port that a Pod occupies on its node.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HostPort {
    protocol: Arc<str>,
    number: i32,
    /// `None` stands for all of the node's addresses.
    address: Option<IpAddr>,
}

impl HostPort {
    /// Whether two Pods with these ports cannot share a node.
    #[must_use]
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        let addresses_overlap = self.address.zip(other.address).is_none_or(|(a, b)| a == b);
        self.number == other.number && self.protocol == other.protocol && addresses_overlap
    }
}

/// A Pod as the scheduler sees it.
#[derive(Debug, Clone)]
pub struct PodInfo {
    /// Namespace and name.
    pub key: PodKey,
    /// metadata.uid
    pub uid: Arc<str>,
    /// The version this was read from.
    pub item: Arc<Item<PodSummary>>,
    /// Sum of its requests.
    pub requests: Amounts,
    /// Ports that it takes of its node.
    pub ports: Vec<HostPort>,
    /// What its node must support.
    pub capabilities: Capabilities,
    /// What its claims require; once it is bound, only what they take of the node.
    pub volumes: Requirements,
    /// Its inter-Pod affinity and spread constraints.
    pub rules: Rules,
    /// The node it is bound to.
    pub node: Option<Arc<str>>,
    /// uid of its controller: Pods of one workload are spread.
    pub owner: Option<Arc<str>>,
    /// The uid of its Deployment, if that has the `Recreate` strategy.
    pub(crate) recreated_by: Option<Arc<str>>,
    /// The lost Pod that it was created for.
    pub replaces: Option<PodKey>,
    /// It has `replaces`, or the name of a lost Pod.
    pub is_replacement: bool,
    /// Full names; empty once it is bound.
    pub images: BTreeSet<String>,
    /// spec.priority
    pub priority: i32,
    /// It waits for this scheduler.
    pub pending: bool,
    /// It takes room on its node.
    pub counts: bool,
}

impl PodInfo {
    /// Reads a Pod that does not come from the cache.
    pub fn new(item: &Arc<Item<Pod>>) -> Self {
        Self::of(&Arc::new(Item { revision: item.revision, object: item.object.clone().into() }))
    }

    pub(super) fn of(item: &Arc<Item<PodSummary>>) -> Self {
        let pod = &item.object;
        let spec = pod.spec();
        let node: Option<Arc<str>> = node_of(item).map(Arc::from);
        let finished = pod.is_finished();
        let ours = spec.and_then(|s| s.scheduler_name.as_deref()).is_none_or(|n| OWN_NAMES.contains(&n));
        let mut requests = spec.map(pod_requests).unwrap_or_default();
        requests.cap(MAX_REQUEST);
        let gated = spec.and_then(|s| s.scheduling_gates.as_ref()).is_some_and(|g| !g.is_empty());
        Self {
            key: (Arc::from(item.namespace()), Arc::from(item.name())),
            uid: Arc::from(item.uid()),
            requests,
            rules: Rules::parse(&pod.metadata, spec),
            volumes: Requirements::default(),
            ports: spec.map(host_ports).unwrap_or_default(),
            capabilities: pod.capabilities,
            replaces: node_loss::replaces(&pod.metadata).map(|name| (Arc::from(item.namespace()), Arc::from(name))),
            is_replacement: node_loss::replaces(&pod.metadata).is_some(),
            images: spec.filter(|_| node.is_none()).map(images::of_pod).unwrap_or_default(),
            pending: node.is_none() && !finished && !item.deleting() && ours && !gated,
            counts: node.is_some() && !finished,
            priority: spec.and_then(|s| s.priority).unwrap_or(0),
            owner: controller_of(&pod.metadata).map(|o| Arc::from(o.uid.as_str())),
            recreated_by: None,
            node,
            item: item.clone(),
        }
    }

    /// [`PodInfo::recreated_by`], while it keeps that Deployment's new Pods off its node.
    pub(super) fn blocks(&self) -> Option<&Arc<str>> {
        if is_leaving(&self.item) { self.recreated_by.as_ref() } else { None }
    }

    fn spec(&self) -> Option<&PodSpec> {
        self.item.object.spec()
    }

    /// Each label that its node must have: spec.nodeSelector.
    pub(crate) fn node_selector(&self) -> impl Iterator<Item = (&String, &String)> {
        self.spec().and_then(|s| s.node_selector.as_ref()).into_iter().flatten()
    }

    /// metadata.labels
    pub fn labels(&self) -> &Labels {
        static NONE: Labels = Labels::new();
        self.item.object.metadata.labels.as_ref().unwrap_or(&NONE)
    }

    /// Whether a node meets its `nodeSelector` and required node affinity.
    pub(crate) fn matches_node(&self, name: &str, labels: &Labels) -> bool {
        self.spec().is_none_or(|spec| node_affinity::matches(spec, name, labels))
    }

    /// The only node that its required node affinity allows by name, as for a DaemonSet's Pod.
    pub(super) fn pinned_node(&self) -> Option<&str> {
        let affinity = self.spec()?.affinity.as_ref()?.node_affinity.as_ref()?;
        let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
        let [term] = required.node_selector_terms.as_slice() else { return None };
        term.match_fields.iter().flatten().find_map(|field| match field.values.as_deref() {
            Some([name]) if field.key == "metadata.name" && field.operator == "In" => Some(name.as_str()),
            _ => None,
        })
    }

    /// The sum of the weights of its preferred node affinity terms that a node meets.
    pub(crate) fn node_preference(&self, name: &str, labels: &Labels) -> i64 {
        let affinity = self.spec().and_then(|spec| spec.affinity.as_ref()?.node_affinity.as_ref());
        let terms =
            affinity.into_iter().flat_map(|a| a.preferred_during_scheduling_ignored_during_execution.iter().flatten());
        terms
            .filter(|term| node_affinity::term_matches(&term.preference, name, labels))
            .map(|term| i64::from(term.weight))
            .sum()
    }

    /// Whether it may evict Pods of lower priority.
    pub(crate) fn may_preempt(&self) -> bool {
        self.spec().is_some_and(|spec| spec.preemption_policy.as_deref() != Some("Never"))
    }

    /// spec.tolerations
    pub fn tolerations(&self) -> &[Toleration] {
        self.spec().and_then(|s| s.tolerations.as_deref()).unwrap_or_default()
    }

    /// Whether nothing that scheduling looks at differs.
    pub(crate) fn same_needs(&self, other: &PodInfo) -> bool {
        self.uid == other.uid && self.same_requirements(other)
    }

    /// Whether both fit the same nodes and are refused for the same reasons, as a workload's replicas usually are.
    pub(super) fn is_equivalent(&self, other: &PodInfo) -> bool {
        self.owner == other.owner
            && self.key.0 == other.key.0
            && self.volumes.is_empty()
            && (self.is_replacement, &self.images) == (other.is_replacement, &other.images)
            && self.same_requirements(other)
            && self.spec().map(|spec| &spec.affinity) == other.spec().map(|spec| &spec.affinity)
    }

    fn same_requirements(&self, other: &PodInfo) -> bool {
        self.requests == other.requests
            && self.ports == other.ports
            && self.volumes == other.volumes
            // A bound Pod's capabilities no longer matter.
            && (self.capabilities == other.capabilities || other.node.is_some())
            && self.node_selector().eq(other.node_selector())
            && self.tolerations() == other.tolerations()
            && self.labels() == other.labels()
            && self.rules == other.rules
            && self.item.deleting() == other.item.deleting()
            && self.priority == other.priority
            && self.owner == other.owner
            && self.replaces == other.replaces
            && self.recreated_by == other.recreated_by
            && self.blocks() == other.blocks()
    }
}

/// The host ports of the Pod's containers and sidecars.
fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let sidecar = |c: &&Container| c.restart_policy.as_deref() == Some("Always");
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten().filter(sidecar));
    let ports = containers.flat_map(|c| c.ports.iter().flatten());
    let port = |p: &ContainerPort| {
        let number = p.host_port.filter(|n| *n > 0)?;
        let address = p.host_ip.as_deref().and_then(|ip| ip.parse::<IpAddr>().ok()).filter(|ip| !ip.is_unspecified());
        Some(HostPort { protocol: Arc::from(p.protocol.as_deref().unwrap_or("TCP")), number, address })
    };
    ports.filter_map(port).collect()
}
