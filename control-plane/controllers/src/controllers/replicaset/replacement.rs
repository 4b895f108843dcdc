//! Links each replacement to the lost Pod that it stands in for. A replacement that is lost in turn makes a chain.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::node_loss;

use crate::controllers::pods;
use crate::reconcile::{Item, PodSummary};

type Replica = Arc<Item<PodSummary>>;

/// The reason of [`node_loss::START_ALLOWED`] while an original is ready to start, and only its replacement is in the way.
pub(crate) const NEXT_TO_START: &str = "NextToStart";

/// The chains among the Pods of one owner.
pub(crate) struct Chains<'a> {
    owned: &'a [Replica],
    by_original: HashMap<&'a str, Vec<&'a Replica>>,
}

impl<'a> Chains<'a> {
    pub fn new(owned: &'a [Replica]) -> Self {
        let mut by_original: HashMap<_, Vec<_>> = HashMap::new();
        for pod in owned {
            if let Some(original) = node_loss::replaces(&pod.object.metadata) {
                by_original.entry(original).or_default().push(pod);
            }
        }
        Self { owned, by_original }
    }

    /// The Pods that were created for a lost Pod, and for those in turn.
    pub fn replacements(&self, original: &Item<PodSummary>) -> Vec<&'a Replica> {
        let mut found: Vec<&Replica> = Vec::new();
        let mut unvisited = vec![original];
        while let Some(lost) = unvisited.pop() {
            for &pod in self.by_original.get(lost.name()).into_iter().flatten() {
                if !found.iter().any(|other| Arc::ptr_eq(other, pod)) {
                    found.push(pod);
                    unvisited.push(pod);
                }
            }
        }
        found
    }

    /// The lost Pods that may still take this one's place.
    pub fn originals(&self, replacement: &Item<PodSummary>) -> Vec<&'a Replica> {
        let is_replaced_by_it =
            |pod: &&Replica| self.replacements(pod).iter().any(|other| other.uid() == replacement.uid());
        self.owned.iter().filter(|pod| may_return(pod)).filter(is_replaced_by_it).collect()
    }

    /// Whether a replaced Pod starts as soon as its deleted replacement has stopped, and so needs no other.
    pub(super) fn awaits_stop(&self, pod: &Item<PodSummary>) -> bool {
        is_next_to_start(pod) && !self.replacements(pod).iter().any(|other| pods::active(other))
    }

    /// The replaced Pods for which nothing stands in, once the Pods in `deleted` are gone.
    pub(super) fn without_replacement(&self, deleted: &[&Replica]) -> Vec<&'a Replica> {
        let stays = |pod: &&Replica| pods::active(pod) && !deleted.iter().any(|other| Arc::ptr_eq(other, pod));
        self.owned.iter().filter(|pod| may_return(pod) && !self.replacements(pod).iter().any(stays)).collect()
    }

    /// The names of the Pods in a chain whose original is active again, and which so have no place of their own.
    pub(super) fn superseded(&self) -> HashSet<&'a str> {
        let originals = self.owned.iter().filter(|pod| pods::active(pod));
        originals.flat_map(|pod| self.replacements(pod)).map(|pod| pod.name()).collect()
    }

    /// The replaced Pods that need a replacement, the most likely cause of a missing Pod first.
    pub(super) fn uncovered(&self) -> Vec<&'a Replica> {
        let superseded = self.superseded();
        let mut found = Vec::new();
        for pod in self.owned.iter().filter(|pod| pod.object.replaced) {
            let live = self.replacements(pod).into_iter().filter(|other| pods::active(other) || may_return(other));
            let newest = live.filter_map(|other| other.object.metadata.creation_timestamp.clone()).max();
            let lost_at = lost_at(pod);
            // A replacement that has stayed from an earlier loss does not cover this one.
            if newest < lost_at {
                let rank = (superseded.contains(pod.name()), newest.is_some(), pod.deleting(), Reverse(lost_at));
                found.push((rank, pod));
            }
        }
        found.sort_by(|(a, _), (b, _)| a.cmp(b));
        found.into_iter().map(|(_, pod)| pod).collect()
    }
}

fn may_return(pod: &Item<PodSummary>) -> bool {
    pod.object.replaced && !pod.deleting() && !pod.object.is_finished()
}

/// Whether a replaced Pod waits only for its replacements to stop.
pub(super) fn is_next_to_start(pod: &Item<PodSummary>) -> bool {
    if !may_return(pod) || !pod.object.reported || pod.object.start_allowed != Some(false) {
        return false;
    }
    let decoded = pod.object.decode();
    pods::condition(&decoded, node_loss::START_ALLOWED).and_then(|order| order.reason.as_deref()) == Some(NEXT_TO_START)
}

fn lost_at(pod: &Item<PodSummary>) -> Option<Time> {
    node_loss::condition(&pod.object.decode())?.last_transition_time.clone()
}

/// The names of the replacements whose original is active again.
pub(super) fn redundant<'a>(active: &[&'a Arc<Item<PodSummary>>]) -> HashSet<&'a str> {
    let names: HashSet<&str> = active.iter().map(|pod| pod.name()).collect();
    let is_back =
        |pod: &Item<PodSummary>| node_loss::replaces(&pod.object.metadata).is_some_and(|name| names.contains(name));
    active.iter().copied().filter(|pod| is_back(pod)).map(|pod| pod.name()).collect()
}
