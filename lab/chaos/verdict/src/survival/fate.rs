//! What has become of a workload while a node that ran its Pods is off.

use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};

use super::Volumes;
use crate::{
    history,
    impact::{Impact, PinnedBy},
    objects::{self, Metadata, Objects, PodState, Workload},
    record::{Anchor, Fate},
};

impl Fate {
    /// `all` are the current objects.
    pub fn of(impact: &Impact, all: &Objects, volumes: &Volumes) -> Self {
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
    fn of(impact: &Impact, all: &Objects, volumes: &Volumes) -> Option<Self> {
        let mut lost = impact.hit.iter().filter_map(|uid| all.pod(uid));
        if let Some(claim) = lost.clone().find_map(|pod| volumes.local_claim(pod, all, &impact.nodes)) {
            return Some(Self::Volume(claim.to_owned()));
        }
        match (impact.workload.kind.as_str(), impact.pinned_by) {
            ("Pod", _) => Some(Self::NoController),
            ("DaemonSet", _) => Some(Self::DaemonSet),
            (_, Some(field)) if field != PinnedBy::Claim => Some(Self::Placement(field)),
            _ => {
                let attached = lost.find_map(|pod| volumes.attached_claim(pod, impact.fenced));
                attached.or(impact.waits_for_its_node().then_some(Self::UnfencedStatefulSet))
            }
        }
    }
}
