//! Where a Pod runs best. The fields of [`Score`] are the criteria, in order.

use std::cmp::Reverse;

use trellis_model::taints::tolerates;

use super::node::NodeInfo;
use super::pod::PodInfo;
use super::topology::{Keys, Placement};

/// Lower is better; compared from left to right.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Score {
    /// For a replacement, its images that the node lacks: a download takes longer than the rest of a failover.
    pub downloads: usize,
    /// PreferNoSchedule taints that the Pod does not tolerate.
    pub avoided: usize,
    /// The weights of the preferred affinity terms that it meets.
    pub preference: Reverse<i64>,
    /// Pods that `ScheduleAnyway` spread constraints count in its domains.
    pub crowding: i64,
    /// Pods of the same workload there.
    pub siblings: u32,
    /// Share of cpu and memory that would be requested, in thousandths, mean of the two.
    pub allocated: i64,
    /// Pods there: decides between Pods that request nothing.
    pub pods: i64,
    /// Its images that the node lacks.
    pub missing_images: usize,
}

/// Scores a node that fits. O(PreferNoSchedule taints · tolerations).
pub(crate) fn score(pod: &PodInfo, placement: &Placement, node: &NodeInfo) -> Score {
    score_by(pod, placement, node, Keys::All)
}

pub(super) fn score_by(pod: &PodInfo, placement: &Placement, node: &NodeInfo, keys: Keys) -> Score {
    let avoid = node.offer.iter().flat_map(|o| &o.avoid);
    let avoided = avoid.filter(|t| !pod.tolerations().iter().any(|o| tolerates(o, t))).count();
    let siblings = pod.owner.as_ref().and_then(|o| node.owners.get(o)).copied().unwrap_or(0);
    let share = |taken: i64, wants: i64, has: i64| {
        // In 128 bits: bytes times a thousand may not fit 64.
        let all = i128::from(taken.saturating_add(wants)) * 1_000;
        if has <= 0 { 1_000 } else { i64::try_from(all / i128::from(has)).unwrap_or(i64::MAX) }
    };
    let allocated = node.offer.as_ref().map_or(i64::MAX, |offer| {
        let has = &offer.allocatable;
        let cpu = share(node.taken.cpu_milli, pod.requests.cpu_milli, has.cpu_milli);
        let memory = share(node.taken.memory_bytes, pod.requests.memory_bytes, has.memory_bytes);
        cpu.saturating_add(memory) / 2
    });
    let (preference, crowding) = node.offer.as_ref().map_or((0, 0), |offer| {
        let labels = &offer.labels;
        (pod.node_preference(&node.name, labels) + placement.preference(labels, keys), placement.crowding(labels, keys))
    });
    let missing_images = node.images.missing(&pod.images);
    let downloads = if pod.is_replacement { missing_images } else { 0 };
    let preference = Reverse(preference);
    Score { downloads, avoided, preference, crowding, siblings, allocated, pods: node.pods, missing_images }
}
