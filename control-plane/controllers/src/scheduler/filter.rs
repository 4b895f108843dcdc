//! Where a Pod may run. The filters and their order are Kubernetes': the first that refuses
//! names the reason, and resources name every one that is short.

use k8s_openapi::api::core::v1::Taint;
use trellis_model::capabilities::Capability;
use trellis_model::taints;

use super::node::NodeInfo;
use super::pod::PodInfo;
use crate::storage::Host;

/// Why a node was refused.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// It was cordoned.
    Unschedulable,
    /// It has a taint that the Pod does not tolerate; which one is for those who may read Nodes.
    Taint,
    /// Its labels do not match spec.nodeSelector or the required node affinity.
    Selector,
    /// Its agent is too old for any Pod.
    Outdated,
    /// It lacks a feature that the Pod uses.
    Lacks(Capability),
    /// Another Pod has a port that this one wants.
    Ports,
    /// The Pod's claims cannot be served there.
    Volume(String),
    /// It has no room for another Pod.
    TooManyPods,
    /// A resource is short.
    Insufficient(String),
    /// It lacks the label of a spread constraint.
    SpreadLabel,
    /// Its domain would exceed a constraint's skew.
    Spread,
    /// The Pods that this one must be near are not in its domain.
    Affinity,
    /// A Pod that this one must avoid is in its domain.
    AntiAffinity,
    /// A Pod in its domain must avoid this one.
    ExistingAntiAffinity,
    /// The lost Pod that this one replaces is there, or an earlier Pod of its `Recreate` Deployment. That may still be
    /// using the same volumes.
    Original,
}

/// Calls `refuse` for each reason against running `pod` on `node`; none: it fits.
/// O(taints · tolerations + selector + ports · ports in use + resources), without allocation when it fits.
pub fn check(pod: &PodInfo, node: &NodeInfo, mut refuse: impl FnMut(Reason)) {
    let Some(offer) = &node.offer else { return };
    if offer.unschedulable && !tolerates_cordon(pod) {
        return refuse(Reason::Unschedulable);
    }
    let kept_out = offer.taints.iter().any(|taint| taint.effect == taints::NO_SCHEDULE && !tolerates(pod, taint));
    // Otherwise it would be replaced at once, and its replacement would come here again.
    if kept_out || !taints::can_stay(&offer.taints, pod.tolerations()) {
        return refuse(Reason::Taint);
    }
    if !pod.matches_node(&node.name, &offer.labels) {
        return refuse(Reason::Selector);
    }
    if offer.is_outdated {
        return refuse(Reason::Outdated);
    }
    if let Some(capability) = offer.capabilities.missing(pod.capabilities).next() {
        return refuse(Reason::Lacks(capability));
    }
    let has_predecessor = pod.recreated_by.as_ref().is_some_and(|owner| node.predecessors.contains_key(owner));
    if has_predecessor || pod.replaces.as_ref().is_some_and(|original| node.names.contains(original)) {
        return refuse(Reason::Original);
    }
    if pod.ports.iter().any(|port| node.ports.keys().any(|used| used.conflicts_with(port))) {
        return refuse(Reason::Ports);
    }
    let host = Host { name: &node.name, labels: &offer.labels, is_outdated: offer.is_outdated };
    if let Some(why) = pod.volumes.refusal(host) {
        return refuse(Reason::Volume(why));
    }
    if pod.volumes.exceeds_limit(&node.name, &node.volumes) {
        return refuse(Reason::Volume("node(s) exceed max volume count".to_owned()));
    }
    if node.pods + 1 > offer.max_pods {
        refuse(Reason::TooManyPods);
    }
    let (wants, has, taken) = (&pod.requests, &offer.allocatable, &node.taken);
    // A Pod that asks for nothing of a resource is not refused for its being overdrawn.
    let short = |want: i64, has: i64, taken: i64| want > 0 && want > has.saturating_sub(taken);
    if short(wants.cpu_milli, has.cpu_milli, taken.cpu_milli) {
        refuse(Reason::Insufficient("cpu".into()));
    }
    if short(wants.memory_bytes, has.memory_bytes, taken.memory_bytes) {
        refuse(Reason::Insufficient("memory".into()));
    }
    let (want, have) = (wants.ephemeral_storage_bytes, has.ephemeral_storage_bytes);
    // An agent that does not report local storage does not limit it either.
    if have > 0 && short(want, have, taken.ephemeral_storage_bytes) {
        refuse(Reason::Insufficient("ephemeral-storage".into()));
    }
    for (name, want) in &wants.other {
        let of = |a: &trellis_model::resources::Amounts| a.other.get(name).copied().unwrap_or(0);
        if short(*want, of(has), of(taken)) {
            refuse(Reason::Insufficient(name.clone()));
        }
    }
}

/// Whether the Pod may run there now.
pub fn fits(pod: &PodInfo, node: &NodeInfo) -> bool {
    let mut ok = node.offer.is_some();
    check(pod, node, |_| ok = false);
    ok
}

fn tolerates(pod: &PodInfo, taint: &Taint) -> bool {
    pod.tolerations().iter().any(|toleration| taints::tolerates(toleration, taint))
}

fn tolerates_cordon(pod: &PodInfo) -> bool {
    let taint =
        Taint { key: taints::UNSCHEDULABLE.to_owned(), effect: taints::NO_SCHEDULE.to_owned(), ..Taint::default() };
    pod.tolerations().iter().any(|t| taints::tolerates(t, &taint))
}
