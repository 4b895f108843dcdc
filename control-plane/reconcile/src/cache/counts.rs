//! Counters of the Pods of each Namespace and controller, so that a reconcile need not read the Pods.
//!
//! What a Pod adds depends only on the Pod and on whether its node is lost. Selectors, quota scopes and
//! `minReadySeconds` are applied when the counters are read, so changing them invalidates nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use trellis_model::node_loss;

use super::PodSummary;
use crate::{Item, Now};

/// By Namespace.
#[derive(Debug, Default, PartialEq)]
pub(super) struct PodCounts(BTreeMap<String, NamespaceCounts>);

#[derive(Debug, Default, PartialEq)]
pub(super) struct NamespaceCounts {
    /// By the controller's uid; "" for Pods without one.
    pub owners: BTreeMap<String, OwnerCounts>,
    /// By the template's address.
    pub templates: BTreeMap<usize, TemplateCounts>,
}

/// The Pods of one controller.
#[derive(Debug, Default, PartialEq)]
pub struct OwnerCounts {
    /// In any phase.
    pub total: i32,
    /// See [`PodSummary::is_active`].
    pub active: i32,
    /// Would be active if they were not being deleted.
    pub terminating: i32,
    /// Being deleted, and keep their place until they are known to have stopped.
    pub stopping: i32,
    /// See [`PodSummary::replaced`].
    pub replaced: i32,
    /// See [`PodSummary::refused`]; without those that are being deleted.
    pub refused: i32,
    /// Active, created for a lost Pod, and not bound yet.
    pub unbound_replacements: i32,
    /// Active and ready according to their status.
    pub reported_ready: i32,
    /// Those of `reported_ready` that are not on a lost node.
    pub ready: i32,
    ready_since: BTreeMap<Option<Time>, i32>,
    /// The same Pods, divided by [`Group`].
    pub groups: BTreeMap<Group, GroupCounts>,
}

/// Pods that no label selector can tell apart. A ReplicaSet usually has one group.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    pub labels: Vec<(String, String)>,
    /// API version, kind and name.
    controller: Option<Box<[String; 3]>>,
}

#[derive(Debug, Default, PartialEq)]
pub struct GroupCounts {
    pub total: i32,
    pub active: i32,
    /// Ready, not terminating and on a live node, as a disruption budget defines it.
    pub healthy: i32,
}

/// The Pods of one template that count against quotas.
#[derive(Debug, PartialEq)]
pub struct TemplateCounts {
    pub template: Arc<Pod>,
    pub unfinished: i32,
    pub finished: i32,
}

impl PodCounts {
    pub(super) fn namespace(&self, name: &str) -> Option<&NamespaceCounts> {
        self.0.get(name)
    }

    pub(super) fn add(&mut self, pod: &Item<PodSummary>, node_lost: bool) {
        self.change(pod, node_lost, 1);
    }

    /// Undoes [`PodCounts::add`] with the same arguments.
    pub(super) fn remove(&mut self, pod: &Item<PodSummary>, node_lost: bool) {
        self.change(pod, node_lost, -1);
    }

    fn change(&mut self, pod: &Item<PodSummary>, node_lost: bool, by: i32) {
        let uid = pod.controller().map(|owner| owner.uid.clone()).unwrap_or_default();
        update(&mut self.0, pod.namespace().to_owned(), |namespace| {
            update(&mut namespace.owners, uid, |owner| owner.change(pod, node_lost, by));
            // A replaced or terminating Pod on a lost node may stay for long, and must not block its replacement.
            let is_exempt = pod.object.replaced || (pod.deleting() && node_lost);
            if !is_exempt {
                namespace.change_template(&pod.object, by);
            }
        });
    }
}

impl NamespaceCounts {
    fn change_template(&mut self, pod: &PodSummary, by: i32) {
        let address = Arc::as_ptr(&pod.template).addr();
        let empty = || TemplateCounts { template: pod.template.clone(), unfinished: 0, finished: 0 };
        let counts = self.templates.entry(address).or_insert_with(empty);
        let counter = if pod.is_finished() { &mut counts.finished } else { &mut counts.unfinished };
        *counter += by;
        if counts.finished == 0 && counts.unfinished == 0 {
            self.templates.remove(&address);
        }
    }
}

impl OwnerCounts {
    fn change(&mut self, item: &Item<PodSummary>, node_lost: bool, by: i32) {
        let pod = &item.object;
        let count = |applies: bool| if applies { by } else { 0 };
        let active = pod.is_active();
        // With a grace period of 0, it only waits for finalizers.
        let has_grace = pod.metadata.deletion_grace_period_seconds.is_some_and(|grace| grace > 0);
        self.total += by;
        self.active += count(active);
        self.terminating += count(item.deleting() && !pod.is_finished() && !pod.replaced);
        self.stopping += count(has_grace && pod.awaits_stop);
        self.replaced += count(pod.replaced);
        self.refused += count(pod.refused && !item.deleting());
        self.unbound_replacements +=
            count(active && pod.node.is_none() && node_loss::replaces(&pod.metadata).is_some());
        self.reported_ready += count(active && pod.ready);
        if active && pod.ready && !node_lost {
            self.ready += by;
            update(&mut self.ready_since, pod.ready_changed.clone(), |pods| *pods += by);
        }
        update(&mut self.groups, Group::of(item), |group| {
            group.total += by;
            group.active += count(active);
            group.healthy += count(pod.ready && !item.deleting() && pod.node.is_some() && !node_lost);
        });
    }

    /// The number of active Pods whose labels satisfy `matches`.
    pub fn active_with(&self, matches: impl Fn(&[(String, String)]) -> bool) -> i32 {
        self.groups.iter().filter(|(group, _)| matches(&group.labels)).map(|(_, counts)| counts.active).sum()
    }

    /// How many Pods have been ready for long enough, and how long it is until the next one has.
    pub fn available(&self, min_ready_seconds: Option<i32>, now: &Now) -> (i32, Option<Duration>) {
        let needed = Duration::from_secs(min_ready_seconds.and_then(|s| s.try_into().ok()).unwrap_or(0));
        // A Pod without a transition time counts as having just become ready.
        let undated = self.ready_since.get(&None).map(|pods| (Duration::ZERO, pods));
        let dated = self.ready_since.iter().rev().filter_map(|(since, pods)| Some((now.since(since.as_ref()?), pods)));
        let (mut available, mut next) = (self.ready, None);
        for (age, pods) in undated.into_iter().chain(dated).take_while(|(age, _)| *age < needed) {
            available -= pods;
            next = Some((needed - age).max(Duration::from_millis(1)));
        }
        (available, next)
    }
}

impl Group {
    fn of(pod: &Item<PodSummary>) -> Self {
        let labels = pod.object.metadata.labels.as_ref();
        let labels = labels.map(|all| all.iter().map(|(key, value)| (key.clone(), value.clone())).collect());
        let controller = pod.controller().map(|c| Box::new([&c.api_version, &c.kind, &c.name].map(String::clone)));
        Self { labels: labels.unwrap_or_default(), controller }
    }

    /// The Pods' reference to the controller that they are counted under.
    pub fn controller(&self, uid: &str) -> Option<OwnerReference> {
        let [api_version, kind, name] = self.controller.as_deref()?.clone();
        Some(OwnerReference { api_version, kind, name, uid: uid.to_owned(), ..OwnerReference::default() })
    }
}

/// Changes an entry of a map that holds no default values.
fn update<K: Ord, V: Default + PartialEq>(map: &mut BTreeMap<K, V>, key: K, change: impl FnOnce(&mut V)) {
    let Some(value) = map.get_mut(&key) else { return change(map.entry(key).or_default()) };
    change(value);
    if *value == V::default() {
        map.remove(&key);
    }
}
