//! What has become of a workload while a node that ran its Pods is off.

use serde::{Deserialize, Serialize};
use trellis_model::k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};

use crate::{
    history,
    impact::{self, Impact},
    objects::{self, Metadata, Objects, PodState, Workload, items, text},
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fate {
    /// The cluster still takes the node for Ready.
    Unnoticed,
    /// It also had Ready Pods on other nodes.
    Reduced,
    /// No replacement exists yet.
    Awaited,
    Starting,
    /// Why the replacement does not start.
    Failing(String),
    /// The replacement is Ready.
    Replaced,
    /// It cannot run until the node returns.
    Stuck(Anchor),
}

/// What keeps a workload from running on another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Anchor {
    /// The name of a claim whose volume no other node can mount.
    Volume(String),
    /// The field of the Pod that allows no other node.
    Placement(String),
    NoController,
    DaemonSet,
    UnfencedStatefulSet,
    /// The scheduler's message.
    Unschedulable(String),
}

impl Fate {
    /// `all` are the current objects. `volumes` are the cluster's PersistentVolumes.
    pub fn of(impact: &Impact, all: &Objects, volumes: &[PersistentVolume]) -> Self {
        let is_new = |pod: &&Pod| Workload::of(pod) == impact.workload && !impact.hit.contains(pod.uid());
        let others: Vec<&Pod> = all.pods().filter(is_new).collect();
        if impact.lost_all() {
            if others.iter().any(|pod| PodState::of(pod) == PodState::Ready) {
                return Self::Replaced;
            }
            if let Some(anchor) = Anchor::of(impact, all, volumes) {
                return Self::Stuck(anchor);
            }
        }
        let mut nodes = impact.nodes.iter().filter_map(|name| all.get::<Node>("", name));
        if nodes.any(|node| objects::has_condition(node, "Ready")) {
            return Self::Unnoticed;
        }
        if !impact.lost_all() {
            return Self::Reduced;
        }
        let pending = others.into_iter().filter(|pod| PodState::of(pod) == PodState::NotReady);
        let fates = pending.map(Self::of_replacement);
        fates.min_by_key(|fate| *fate != Self::Starting).unwrap_or(Self::Awaited)
    }

    fn of_replacement(pod: &Pod) -> Self {
        let has_restarted = objects::container_statuses(pod).any(|status| status.restart_count > 0);
        match history::obstacle(pod) {
            Some(why) if objects::node_of(pod).is_empty() => Self::Stuck(Anchor::Unschedulable(why)),
            Some(why) => Self::Failing(why),
            None if has_restarted => Self::Failing("its container has exited".to_owned()),
            None => Self::Starting,
        }
    }

    pub fn is_stuck(&self) -> bool {
        matches!(self, Self::Stuck(_))
    }
}

impl Anchor {
    fn of(impact: &Impact, all: &Objects, volumes: &[PersistentVolume]) -> Option<Self> {
        let mut lost = impact.hit.iter().filter_map(|uid| all.pod(uid));
        if let Some(claim) = lost.find_map(|pod| local_claim(pod, all, volumes, &impact.nodes)) {
            return Some(Self::Volume(claim.to_owned()));
        }
        match (impact.workload.kind.as_str(), impact.pinned_by) {
            ("Pod", _) => Some(Self::NoController),
            ("DaemonSet", _) => Some(Self::DaemonSet),
            (_, Some(field)) if field != impact::CLAIM => Some(Self::Placement(field.to_owned())),
            ("StatefulSet", _) if !impact.fenced => Some(Self::UnfencedStatefulSet),
            _ => None,
        }
    }
}

/// A claim of the Pod whose volume is bound to the `lost` nodes.
fn local_claim<'a>(pod: &'a Pod, all: &Objects, volumes: &[PersistentVolume], lost: &[String]) -> Option<&'a str> {
    let survivors: Vec<&Node> = all.of::<Node>().filter(|node| !lost.iter().any(|name| name == node.name())).collect();
    let is_local = |volume: &PersistentVolume, claim: &str| {
        let spec = volume.spec.as_ref()?;
        let bound = spec.claim_ref.as_ref()?;
        let terms = &spec.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms;
        let is_own = text(&bound.name) == claim && text(&bound.namespace) == pod.namespace();
        let can_move = survivors.iter().any(|node| terms.iter().any(|term| impact::may_match(term, node)));
        Some(is_own && !can_move)
    };
    let sources = items(&objects::pod_spec(pod).volumes).filter_map(|one| one.persistent_volume_claim.as_ref());
    let mut claims = sources.map(|source| source.claim_name.as_str());
    claims.find(|claim| volumes.iter().any(|volume| is_local(volume, claim) == Some(true)))
}
