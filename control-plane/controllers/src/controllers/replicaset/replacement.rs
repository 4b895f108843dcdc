//! Links each replacement to the lost Pod that it stands in for, so that it goes first if the original returns.

use std::collections::HashSet;
use std::sync::Arc;

use trellis_model::node_loss;

use crate::controllers::pods;
use crate::reconcile::{Item, PodSummary};

/// The names of the replaced Pods that have no replacement yet.
pub(super) fn missing(owned: &[Arc<Item<PodSummary>>]) -> Vec<&str> {
    let active = owned.iter().filter(|pod| pods::active(pod));
    let covered: HashSet<&str> = active.filter_map(|pod| node_loss::replaces(&pod.object.metadata)).collect();
    let replaced = owned.iter().filter(|pod| pod.object.replaced);
    replaced.map(|pod| pod.name()).filter(|name| !covered.contains(name)).collect()
}

/// The names of the replacements whose original is active again.
pub(super) fn redundant<'a>(active: &[&'a Arc<Item<PodSummary>>]) -> HashSet<&'a str> {
    let names: HashSet<&str> = active.iter().map(|pod| pod.name()).collect();
    let is_back =
        |pod: &Item<PodSummary>| node_loss::replaces(&pod.object.metadata).is_some_and(|name| names.contains(name));
    active.iter().copied().filter(|pod| is_back(pod)).map(|pod| pod.name()).collect()
}
