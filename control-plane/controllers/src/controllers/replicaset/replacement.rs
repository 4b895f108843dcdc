//! Links each replacement to the lost Pod that it stands in for, so that it goes first if the original returns.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use trellis_model::node_loss;

use crate::controllers::pods;
use crate::reconcile::{Item, PodSummary};

/// The names of the replaced Pods that have no replacement yet.
pub(super) fn missing(owned: &[Arc<Item<PodSummary>>]) -> Vec<&str> {
    let mut newest = HashMap::new();
    for meta in owned.iter().filter(|pod| pods::active(pod)).map(|pod| &pod.object.metadata) {
        let created = newest.entry(node_loss::replaces(meta)).or_default();
        *created = meta.creation_timestamp.as_ref().max(*created);
    }
    // A replacement that has stayed from an earlier loss does not cover this one.
    let lost_at = |pod: &PodSummary| pods::condition(&pod.decode(), node_loss::CONDITION)?.last_transition_time.clone();
    let is_covered = |pod: &Item<PodSummary>| {
        newest.get(&Some(pod.name())).is_some_and(|created| *created >= lost_at(&pod.object).as_ref())
    };
    owned.iter().filter(|pod| pod.object.replaced && !is_covered(pod)).map(|pod| pod.name()).collect()
}

/// The names of the replacements whose original is active again.
pub(super) fn redundant<'a>(active: &[&'a Arc<Item<PodSummary>>]) -> HashSet<&'a str> {
    let names: HashSet<&str> = active.iter().map(|pod| pod.name()).collect();
    let is_back =
        |pod: &Item<PodSummary>| node_loss::replaces(&pod.object.metadata).is_some_and(|name| names.contains(name));
    active.iter().copied().filter(|pod| is_back(pod)).map(|pod| pod.name()).collect()
}
