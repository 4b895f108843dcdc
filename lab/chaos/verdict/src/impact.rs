//! Which workloads a fault hit, and how long their replacements took.

use std::collections::{BTreeMap, BTreeSet};

use trellis_model::{
    AnyObject,
    k8s_openapi::api::{
        apps::v1::StatefulSet,
        core::v1::{Node, NodeSelectorRequirement, NodeSelectorTerm, Pod, Volume},
    },
};

use super::{
    dependencies,
    history::{History, PodRecord},
    objects::{self, Metadata, Objects, PodState, Workload, items, text},
};
pub use crate::record::{Impact, PinnedBy, Storage};
use crate::{Seconds, record::FaultRecord};

/// Covers the rounding of times that are added and subtracted.
const TOLERANCE: Seconds = 1e-6;

impl Storage {
    pub fn of(pod: &Pod, owner: Option<&AnyObject>) -> Self {
        let set = owner.and_then(AnyObject::downcast_ref::<StatefulSet>).map(|set| &set.spec);
        let of_volume = |volume: &Volume| {
            let read_only = match volume {
                Volume { persistent_volume_claim: Some(claim), .. } => claim.read_only,
                Volume { host_path: Some(_), .. } => None,
                Volume { nfs: Some(nfs), .. } => nfs.read_only,
                Volume { csi: Some(csi), .. } => csi.read_only,
                _ => return None,
            };
            let containers = objects::containers(objects::pod_spec(pod));
            let mut mounts = containers.flat_map(|container| items(&container.volume_mounts));
            if read_only == Some(true) || !mounts.any(|at| at.name == volume.name && at.read_only != Some(true)) {
                return None;
            }
            let mut templates = set.into_iter().flat_map(|set| items(&set.volume_claim_templates));
            let is_own = templates.any(|template| template.name() == volume.name);
            Some(if is_own { Self::Own } else { Self::Shared })
        };
        objects::volumes(pod).filter_map(of_volume).max().unwrap_or(Self::Temporary)
    }
}

pub fn is_database_without_volume(pod: &Pod) -> bool {
    let mut images = objects::pod_spec(pod).containers.iter().map(|container| text(&container.image));
    Storage::of(pod, None) == Storage::Temporary && images.any(|image| crate::preset::preset_of_image(image).is_some())
}

/// Whether the Pod's spec shows a place for data that is deleted with the Pod.
pub(crate) fn may_hold_volatile_data(pod: &Pod) -> bool {
    let mut volumes = objects::volumes(pod);
    is_database_without_volume(pod) || volumes.any(|volume| volume.empty_dir.is_some() || volume.ephemeral.is_some())
}

/// Fills in the workloads that a fault which starts now acts on.
pub fn assess_fault(all: &Objects, fault: &mut FaultRecord) {
    fault.impacts = if fault.removes_nodes() { assess(all, &fault.impaired) } else { assess_pods(all, &fault.pods) };
    fault.residents = assess(all, &fault.nodes);
}

/// The impacts of a fault on `nodes` that starts now.
pub fn assess(all: &Objects, nodes: &[String]) -> Vec<Impact> {
    assess_where(all, nodes, |pod| nodes.iter().any(|node| node == objects::node_of(pod)))
}

/// The impacts of a fault on `pods`, which are `NAMESPACE/NAME`.
fn assess_pods(all: &Objects, pods: &[String]) -> Vec<Impact> {
    assess_where(all, &[], |pod| pods.contains(&format!("{}/{}", pod.namespace(), pod.name())))
}

fn assess_where(all: &Objects, nodes: &[String], is_hit: impl Fn(&Pod) -> bool) -> Vec<Impact> {
    let mut workloads: BTreeMap<Workload, Vec<&Pod>> = BTreeMap::new();
    let ready = all.pods().filter(|pod| PodState::of(pod) == PodState::Ready);
    for pod in ready.filter(|pod| !dependencies::belongs_to_test(pod)) {
        workloads.entry(Workload::of(pod)).or_default().push(pod);
    }
    let impact = |(workload, pods): (Workload, Vec<&Pod>)| {
        let hit: Vec<&Pod> = pods.iter().copied().filter(|pod| is_hit(pod)).collect();
        let pod = *hit.first()?;
        let owner = all.workload(&workload);
        let has_node_name = owner.and_then(AnyObject::pod_spec).is_some_and(|spec| spec.node_name.is_some());
        let on: BTreeSet<&str> = hit.iter().map(|pod| objects::node_of(pod)).collect();
        Some(Impact {
            nodes: on.into_iter().map(str::to_owned).collect(),
            ready: pods.len(),
            hit: hit.iter().map(|pod| pod.uid().to_owned()).collect(),
            selector: stable_selector(pod, &workload),
            shared_labels: shared_labels(&pods),
            has_claim: has_claim(pod),
            storage: Storage::of(pod, owner),
            pinned_by: match nodes {
                [] => None,
                _ if has_node_name => Some(PinnedBy::NodeName),
                _ => pinned_by(pod, all, nodes),
            },
            fenced: pod.annotation("trellis.dev/fence-after").is_some(),
            has_network_disks: false,
            wait_reason: None,
            has_readiness_probe: objects::pod_spec(pod).containers.iter().any(|c| c.readiness_probe.is_some()),
            replaced_after: None,
            detected_after: None,
            recreated_after: None,
            obstacle: None,
            fate: None,
            workload,
        })
    };
    workloads.into_iter().filter_map(impact).collect()
}

/// A target that selects the same Pod in another run: its name if that is stable, or else its labels.
pub fn stable_selector(pod: &Pod, workload: &Workload) -> String {
    if matches!(workload.kind.as_str(), "StatefulSet" | "Pod") {
        return pod.name().to_owned();
    }
    let labels = pod.metadata.labels.iter().flatten();
    let generated = ["pod-template-hash", "controller-revision-hash", "pod-template-generation"];
    let stable = labels.filter(|(key, _)| !generated.contains(&key.as_str()));
    stable.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

pub fn shared_labels(pods: &[&Pod]) -> Vec<String> {
    let labels = pods.first().and_then(|pod| pod.metadata.labels.as_ref()).into_iter().flatten();
    let shared = labels.filter(|(key, value)| pods.iter().all(|pod| pod.label(key) == Some(value.as_str())));
    shared.map(|(key, value)| format!("{key}={value}")).collect()
}

fn pinned_by(pod: &Pod, all: &Objects, lost: &[String]) -> Option<PinnedBy> {
    let spec = objects::pod_spec(pod);
    let survivors: Vec<&Node> = all.of::<Node>().filter(|node| !lost.iter().any(|n| n == node.name())).collect();
    let none_has = |fits: &dyn Fn(&Node) -> bool| !survivors.is_empty() && !survivors.iter().any(|node| fits(node));
    let selector = spec.node_selector.as_ref().filter(|labels| !labels.is_empty());
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    let terms = required.map(|required| &required.node_selector_terms);
    if selector.is_some_and(|labels| none_has(&|node| node.has_labels(labels))) {
        Some(PinnedBy::NodeSelector)
    } else if terms.is_some_and(|terms| none_has(&|node| terms.iter().any(|term| may_match(term, node)))) {
        Some(PinnedBy::NodeAffinity)
    } else if has_claim(pod) {
        Some(PinnedBy::Claim)
    } else {
        None
    }
}

pub fn has_claim(pod: &Pod) -> bool {
    objects::volumes(pod).any(|volume| volume.persistent_volume_claim.is_some())
}

/// Evaluates only the operator `In`, which is the one that pins. For the rest, the scheduler's message is reported.
pub(crate) fn may_match(term: &NodeSelectorTerm, node: &Node) -> bool {
    let allows = |rule: &NodeSelectorRequirement, value: Option<&str>| {
        rule.operator != "In" || items(&rule.values).any(|allowed| Some(allowed.as_str()) == value)
    };
    items(&term.match_expressions).all(|rule| allows(rule, node.label(&rule.key)))
        && items(&term.match_fields).all(|rule| allows(rule, Some(node.name())))
}

impl Impact {
    pub(crate) fn lost_all(&self) -> bool {
        self.hit.len() == self.ready
    }

    /// Whether it is a StatefulSet whose Pod nothing can fence.
    pub(crate) fn waits_for_its_node(&self) -> bool {
        self.workload.kind == "StatefulSet" && !self.fenced && !self.has_network_disks
    }

    /// Fills in what became of the workload between the `start` of a fault on `nodes` and `until`.
    pub fn follow_up(&mut self, history: &History, nodes: &[String], start: Seconds, until: Seconds) {
        let others = history.pods.iter().filter(|(uid, pod)| pod.workload == self.workload && !self.hit.contains(*uid));
        let others: Vec<&PodRecord> = others.map(|(_, pod)| pod).collect();
        let during = |at: &Seconds| (start..=until).contains(at);
        // A Pod that had to wait for the node's return is not a failover.
        let elsewhere = others.iter().filter(|pod| !nodes.contains(&pod.node));
        let ready_at = |at: &Seconds| elsewhere.clone().filter(|pod| pod.state_at(*at) == PodState::Ready).count();
        let changes = others.iter().flat_map(|pod| &pod.states).map(|(at, _)| *at).filter(during);
        self.replaced_after = changes.filter(|at| ready_at(at) >= self.ready).reduce(f64::min).map(|at| at - start);
        let hit = self.hit.iter().filter_map(|uid| history.pods.get(uid));
        let noticed = |pod: &PodRecord| {
            pod.states.iter().find(|(at, state)| during(at) && *state != PodState::Ready).map(|(at, _)| at - start)
        };
        self.detected_after = hit.map(noticed).try_fold(0.0, |latest: Seconds, at| Some(latest.max(at?)));
        let replaced_at = start + self.replaced_after.unwrap_or(f64::NEG_INFINITY);
        let creations = elsewhere.filter_map(|pod| pod.states.first()).map(|(at, _)| *at);
        let creations = creations.filter(|at| (start..=replaced_at + TOLERANCE).contains(at));
        self.recreated_after = creations.reduce(f64::max).map(|at| at - start);
        let mut created = others.iter().filter(|pod| pod.states.first().is_some_and(|(at, _)| during(at)));
        self.obstacle = created.find_map(|pod| pod.obstacle.clone());
    }

    /// Whether the cluster is expected to replace the Pods at once.
    pub(crate) fn expects_replacement(&self) -> bool {
        matches!(self.workload.kind.as_str(), "Deployment" | "ReplicaSet") && !self.fenced
    }
}
