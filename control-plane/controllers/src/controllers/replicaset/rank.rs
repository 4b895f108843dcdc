//! Which Pods a ReplicaSet deletes first: Kubernetes' `ActivePodsWithRanks`.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;

use super::replacement::Chains;
use crate::controllers::pods;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Item, Now, Phase, PodSummary};

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// What is compared, least valuable first.
#[derive(Debug)]
struct Rank<'a> {
    bound: bool,
    phase: u8,
    /// Of one on a lost node the last word is that it was.
    ready: bool,
    /// It replaces a Pod that has returned.
    redundant: bool,
    cost: i32,
    /// Pods of the same Deployment on the same node.
    neighbours: usize,
    /// Age in the ready state, as a power of two of seconds.
    ready_age: Option<u32>,
    restarts: i32,
    /// Age, as a power of two of seconds.
    age: u32,
    name: &'a str,
}

/// The `count` Pods that are missed least; `lost` says which nodes are. O(related + active · log active).
pub(crate) fn victims<'a>(
    active: &[&'a Arc<Item<PodSummary>>],
    related: &[Arc<Item<PodSummary>>],
    lost: &dyn Fn(&str) -> bool,
    count: usize,
    now: &Now,
) -> Vec<&'a Arc<Item<PodSummary>>> {
    let mut per_node: HashMap<&str, usize> = HashMap::new();
    for pod in related.iter().filter(|p| pods::active(p)) {
        if let Some(node) = node_of(pod) {
            *per_node.entry(node).or_default() += 1;
        }
    }
    let redundant = Chains::new(related).superseded();
    let mut ranked: Vec<_> = active.iter().map(|p| (rank(p, &per_node, lost, now), *p)).collect();
    ranked.iter_mut().for_each(|(rank, _)| rank.redundant = redundant.contains(rank.name));
    ranked.sort_by(|a, b| compare(&a.0, &b.0));
    ranked.into_iter().take(count).map(|(_, p)| p).collect()
}

pub(crate) fn deletion_cost(pod: &Item<PodSummary>) -> i32 {
    let annotation = pod.object.metadata.annotations.as_ref().and_then(|all| all.get(DELETION_COST));
    annotation.and_then(|cost| cost.parse().ok()).unwrap_or(0)
}

fn rank<'a>(
    pod: &'a Item<PodSummary>,
    per_node: &HashMap<&str, usize>,
    lost: &dyn Fn(&str) -> bool,
    now: &Now,
) -> Rank<'a> {
    let node = node_of(pod);
    let created = pod.object.metadata.creation_timestamp.as_ref();
    Rank {
        bound: node.is_some(),
        phase: match pod.object.phase {
            Phase::Pending => 0,
            Phase::Running => 2,
            _ => 1,
        },
        ready: pod.object.ready && !node.is_some_and(lost),
        redundant: false,
        cost: deletion_cost(pod),
        neighbours: node.and_then(|n| per_node.get(n)).copied().unwrap_or(0),
        ready_age: pod.object.ready_changed.as_ref().map(|t| log2(now.since(t).as_secs())),
        restarts: pod.object.max_restarts,
        age: created.map_or(0, |t| log2(now.since(t).as_secs())),
        name: pod.name(),
    }
}

fn log2(seconds: u64) -> u32 {
    // 0 for zero, else 1 + floor(log2): Kubernetes' logarithmic buckets.
    seconds.checked_ilog2().map_or(0, |l| l + 1)
}

fn compare(a: &Rank<'_>, b: &Rank<'_>) -> Ordering {
    // Bound, running, ready, dear, lonely, long ready, steady and old Pods are kept.
    a.bound
        .cmp(&b.bound)
        .then(a.phase.cmp(&b.phase))
        .then(a.ready.cmp(&b.ready))
        .then(b.redundant.cmp(&a.redundant))
        .then(a.cost.cmp(&b.cost))
        .then(b.neighbours.cmp(&a.neighbours))
        .then_with(|| match (a.ready_age, b.ready_age) {
            (Some(x), Some(y)) if a.ready && b.ready => x.cmp(&y),
            _ => Ordering::Equal,
        })
        .then(b.restarts.cmp(&a.restarts))
        .then(a.age.cmp(&b.age))
        .then_with(|| a.name.cmp(b.name))
}
