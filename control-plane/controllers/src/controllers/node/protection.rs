//! The reasons for which a Ready replacement stays although its original has returned.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node};

use super::handback::Protection;
use crate::controllers::pods;
use crate::controllers::replicaset::rank::deletion_cost;
use crate::controllers::replicaset::replacement::Chains;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Item, PodSummary};
use crate::scheduler::rules::{Labels, Rules, Term};
use crate::subject::Subject;

const AFFINITY: &str = "moving back would break a required affinity";

type Pod = Item<PodSummary>;

/// An original that would take its replacement's place.
#[derive(Clone, Copy)]
pub(super) struct Swap<'a> {
    pub original: Subject<'a>,
    pub replacement: &'a Pod,
}

impl<'a> Swap<'a> {
    /// What the user has asked for.
    pub(crate) fn protection(self) -> Protection {
        if deletion_cost(self.replacement) > deletion_cost(self.original.pod) {
            Protection::Lasting("its deletion cost is higher")
        } else {
            Protection::None
        }
    }

    /// What the required affinities of the original and of other Pods say. O(Pods).
    pub fn affinity(self) -> Protection {
        let original = self.original.pod;
        if rules(original).anti_affinity.iter().any(|term| self.matches(term, original).any(pods::active)) {
            return Protection::Lasting(AFFINITY);
        }
        let dependents = self.others().filter(|pod| pods::active(pod) && has_affinity(pod));
        dependents.map(|pod| self.dependent(pod)).fold(self.own_affinity(), Protection::max)
    }

    /// What the original's required affinities say.
    pub(crate) fn own_affinity(self) -> Protection {
        rules(self.original.pod).affinity.iter().map(|term| self.partners(term)).max().unwrap_or(Protection::None)
    }

    /// Whether the original would find the Pods that one of its terms requires.
    fn partners(self, term: &Term) -> Protection {
        let partners: Vec<_> = self.matches(term, self.original.pod).collect();
        // Pods that need each other must not wait for each other.
        let stays = |partner: &&Pod| pods::active(partner) || (partner.object.serving && has_affinity(partner));
        if partners.iter().any(stays) || self.matches(term, self.replacement).next().is_none() {
            Protection::None
        } else if partners.is_empty() {
            Protection::Lasting(AFFINITY)
        } else {
            Protection::AwaitsPartner
        }
    }

    /// Whether a Pod with required affinities can do without the replacement, or moves back too.
    fn dependent(self, pod: &'a Pod) -> Protection {
        let needs_replacement = |term: &Term| {
            self.selects(term, self.replacement)
                && self.are_near(term, pod, self.replacement)
                && !self.are_near(term, pod, self.original.pod)
                && !self.matches(term, pod).any(|other| pods::active(other) && other.uid() != pod.uid())
        };
        let Some(term) = rules(pod).affinity.into_iter().find(needs_replacement) else { return Protection::None };
        let cache = self.original.cache;
        let owned = Subject { pod, cache }.owned();
        let originals = Chains::new(&owned).originals(pod);
        let Some(own) = originals.into_iter().find(|own| self.are_near(&term, own, self.original.pod)) else {
            return Protection::Lasting(AFFINITY);
        };
        let follower = Swap { original: Subject { pod: own, cache }, replacement: pod };
        if own.object.serving && follower.protection() == Protection::None {
            Protection::None
        } else {
            Protection::AwaitsPartner
        }
    }

    fn others(self) -> impl Iterator<Item = &'a Pod> {
        let is_other = move |pod: &&Pod| pod.uid() != self.original.pod.uid() && pod.uid() != self.replacement.uid();
        let all = self.original.cache.all::<PodSummary>().map(Arc::as_ref);
        all.filter(|pod| !pod.deleting() && !pod.object.is_finished()).filter(is_other)
    }

    /// The other Pods that a term selects in the domain of `near`.
    fn matches(self, term: &Term, near: &Pod) -> impl Iterator<Item = &'a Pod> {
        self.others().filter(move |pod| self.selects(term, pod) && self.are_near(term, pod, near))
    }

    fn selects(self, term: &Term, pod: &Pod) -> bool {
        let namespace = self.original.cache.get::<Namespace>("", pod.namespace());
        let namespace_labels = namespace.and_then(|namespace| namespace.object.metadata.labels.as_ref());
        let none = Labels::new();
        term.selects((pod.namespace(), namespace_labels), pod.object.metadata.labels.as_ref().unwrap_or(&none))
    }

    fn are_near(self, term: &Term, a: &Pod, b: &Pod) -> bool {
        let domain = |pod: &Pod| self.original.cache.get::<Node>("", node_of(pod)?)?.label(&term.topology_key);
        domain(a).is_some_and(|value| domain(b) == Some(value))
    }
}

fn rules(pod: &Pod) -> Rules {
    Rules::parse(&pod.object.metadata, pod.object.spec())
}

fn has_affinity(pod: &Pod) -> bool {
    let affinity = pod.object.spec().and_then(|spec| spec.affinity.as_ref()?.pod_affinity.as_ref());
    affinity.is_some_and(|affinity| affinity.required_during_scheduling_ignored_during_execution.is_some())
}
