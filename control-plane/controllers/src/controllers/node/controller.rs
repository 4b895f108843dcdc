//! The node controller's state: node health, Pod CIDRs, and since when taints and conditions hold.
//!
//! Each Node has two reconcile keys: its own, and one for its Pods.

use std::any::Any;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, ReplicationController, Taint};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use trellis_model::evacuation::is_shutting_down;
use trellis_model::settings::{NODE_MONITOR_GRACE_PERIOD, NODE_NOT_READY_GRACE, Settings};
use trellis_model::taints::{NO_EXECUTE, is_node_loss};
use trellis_model::{Resource, node_loss};
use trellis_store::Store;

use super::absences::{self, Absences};
use super::cidr::{CidrAllocator, NEXT, PodRange};
use super::dual_stack::{self, Wait};
use super::flapping::Flapping;
use super::situation::loss_taint;
use super::{COMPONENT, Input, Timing, evict, lost_pods, prior_health, reach};
use crate::nodes::reach::Reports;
use crate::nodes::{HealthMonitor, NodeHealth, NodeInput, join_delay};
use crate::reconcile::builtin::node_of;
use crate::reconcile::writer::count_of;
use crate::reconcile::{
    Change, Context, Controller, EventRecord, Item, ObjectKey, Plan, PodSummary, Priority, Watch, Write,
};

/// The input for allocating Pod CIDRs.
#[derive(Debug, Clone)]
pub(crate) struct PodRanges {
    ranges: Vec<PodRange>,
    allocated: u64,
}

impl PodRanges {
    /// `ranges`, with the number of CIDRs that have been allocated from them.
    pub fn read(store: &Store, ranges: Vec<PodRange>) -> Self {
        Self { ranges, allocated: store.sys_get(NEXT).map_or(0, |v| count_of(&v.value)) }
    }

    pub(crate) fn ranges(&self) -> &[PodRange] {
        &self.ranges
    }
}

/// Writes Nodes' conditions, taints and Pod CIDRs, and evicts Pods.
#[derive(Debug, Default)]
pub(crate) struct NodeController {
    monitor: HealthMonitor,
    assessment_due: bool,
    cidrs: CidrAllocator,
    without_cidr: HashSet<Arc<str>>,
    /// `None` before the first [`PodRanges`].
    ranges: Option<Vec<PodRange>>,
    /// When this leader first saw each NoExecute taint, by node, then key and value.
    taints_seen: HashMap<Arc<str>, BTreeMap<(String, String), Instant>>,
    absences: Absences,
    reach: Reports,
    settings: Settings,
    flapping: Flapping,
    /// When this leader first saw each lost Pod marked, by UID.
    marked_at: HashMap<String, Instant>,
    vacated_at: Option<Instant>,
}

impl Controller for NodeController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn pauses_for_restore(&self) -> bool {
        false
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<Node>(),
            Watch::observed::<PodSummary>(),
            Watch::observed::<ReplicaSet>(),
            Watch::observed::<Deployment>(),
            Watch::observed::<PersistentVolumeClaim>().optional(),
            Watch::observed::<PersistentVolume>().optional(),
            Watch::observed::<VolumeAttachment>().optional(),
            Watch::observed::<CSIDriver>().optional(),
            Watch::observed::<ReplicationController>().optional(),
        ]
    }

    fn priority(&self) -> Priority {
        Priority::Critical
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if change.is::<Node>() {
            super::forwarding::observe(change, cx);
            let (old, new) = (change.before::<Node>(), change.after::<Node>());
            match new {
                Some(node) => self.node_changed(&change.key.name, node, old.filter(|o| o.uid() == node.uid()), cx),
                None => self.node_deleted(&change.key.name, cx),
            }
        } else if change.is::<PodSummary>() {
            self.pod_changed(change, cx);
        } else if change.is::<CSIDriver>() {
            self.taints_seen.keys().for_each(|node| cx.enqueue(eviction_key(node)));
        } else if let Some(attachment) = change.before::<VolumeAttachment>()
            && self.health(&attachment.object.spec.node_name) >= NodeHealth::Silent
        {
            cx.enqueue(eviction_key(&attachment.object.spec.node_name));
        }
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        if let Some(NodeInput { signals, reach, observation }) = input.downcast_ref::<NodeInput>() {
            self.monitor.set_observation(observation);
            self.monitor.set_signals(signals.clone());
            self.assessment_due = true;
            self.set_reach(reach, cx);
        } else if let Some(settings) = input.downcast_ref::<Settings>().filter(|new| **new != self.settings) {
            let grace_period = settings.get(&NODE_MONITOR_GRACE_PERIOD);
            if grace_period != self.settings.get(&NODE_MONITOR_GRACE_PERIOD) {
                self.monitor.set_grace_period(grace_period);
                cx.request_input::<NodeInput>(cx.now.mono);
            }
            self.settings = settings.clone();
            enqueue_all(cx);
        } else if let Some(PodRanges { ranges, allocated }) = input.downcast_ref::<PodRanges>()
            && self.ranges.as_ref() != Some(ranges)
        {
            if self.ranges.replace(ranges.clone()).is_none() {
                self.cidrs.resume(*allocated, cx.now.mono);
            }
            self.cidrs.set_ranges(ranges.clone());
            enqueue_all(cx);
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Option<Instant> {
        // Never on a timer alone: an assessment needs the current leases.
        if std::mem::take(&mut self.assessment_due) {
            self.assess(cx);
            if let Some(at) = self.monitor.next_deadline(cx.now.mono) {
                cx.request_input::<NodeInput>(at);
            }
        }
        if self.absences.update(cx.cache.count::<Node>(), self.monitor.lead(), cx.now.mono) {
            enqueue_all(cx);
        }
        self.absences.next_update(self.monitor.lead())
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(node) = cx.cache.by_key::<Node>(key) else { return Plan::default() };
        if key.kind == Resource::Node { self.plan_node(&key.name, node, cx) } else { self.plan_evictions(node, cx) }
    }
}

impl NodeController {
    fn health(&self, node: &str) -> NodeHealth {
        self.monitor.track(node).map_or(NodeHealth::Healthy, |record| record.health)
    }

    fn request_assessment(&mut self, cx: &mut Context<'_>) {
        self.assessment_due = true;
        cx.request_input::<NodeInput>(cx.now.mono);
    }

    fn node_changed(
        &mut self,
        name: &Arc<str>,
        node: &Item<Node>,
        old: Option<&Arc<Item<Node>>>,
        cx: &mut Context<'_>,
    ) {
        let now = cx.now.mono;
        if self.monitor.set_node_grace_period(name, node_loss::monitor_grace_period(&node.object.metadata)) {
            self.request_assessment(cx);
        }
        if old.is_none() {
            self.monitor.add(name, prior_health(&node.object), now);
            let delay = join_delay(cx.cache.count::<Node>());
            // A node that is lost already counts towards pausing evictions.
            if delay.is_zero() || self.health(name) != NodeHealth::Healthy {
                self.request_assessment(cx);
            } else {
                cx.request_input::<NodeInput>(now + delay);
            }
        }
        let spec = node.object.spec.as_ref();
        let cidrs = spec.and_then(|s| s.pod_cidrs.as_deref()).unwrap_or_default();
        if cidrs.is_empty() {
            self.without_cidr.insert(name.clone());
        } else {
            self.without_cidr.remove(name);
        }
        if let Some(other) = self.cidrs.set(name, cidrs) {
            tracing::error!(node = %name, %other, ?cidrs, "two nodes have overlapping pod CIDRs: delete one of them");
        }
        let before = self.taints_seen.remove(name).unwrap_or_default();
        // To Kubernetes a silent node and a dead one are the same, so a toleration runs on from one to the other.
        let is_unheard = |node: &Item<Node>| prior_health(&node.object) != NodeHealth::Healthy;
        let still_unheard = old.filter(|old| is_unheard(old) && is_unheard(node));
        let former_loss = still_unheard.and_then(|old| loss_taint(&old.object));
        let grace = self.settings.get(&NODE_NOT_READY_GRACE);
        let was_unheard = still_unheard.is_some() || self.absences.is_unheard_after_disk_failure(name);
        let taint_due = if was_unheard { self.absences.taint_due(name, grace, self.monitor.lead()) } else { None };
        let first_seen = |taint: &Taint| {
            let continued = former_loss.filter(|_| is_node_loss(taint)).unwrap_or(taint);
            let overdue_since = taint_due.filter(|due| is_node_loss(taint) && *due < now);
            before.get(&taint_id(continued)).copied().or(overdue_since).unwrap_or(now)
        };
        let taints = spec.and_then(|s| s.taints.as_ref()).into_iter().flatten().filter(|t| t.effect == NO_EXECUTE);
        let seen: BTreeMap<_, _> = taints.map(|taint| (taint_id(taint), first_seen(taint))).collect();
        if !seen.is_empty() {
            self.taints_seen.insert(name.clone(), seen);
        }
        let absence = absences::of_node(&node.object, cx.now);
        self.absences.set(name, Some(&node.object), now);
        if old.is_none() && loss_taint(&node.object).is_some() {
            self.absences.inherit(name);
        }
        if self.monitor.set_absence(name, absence, now) {
            cx.request_input::<NodeInput>(now + join_delay(cx.cache.count::<Node>()));
        }
        cx.enqueue(eviction_key(name));
    }

    fn pod_changed(&mut self, change: &Change, cx: &mut Context<'_>) {
        let marked = change.after::<PodSummary>().filter(|pod| pod.object.lost).map(|pod| pod.uid());
        if let Some(old) = change.before::<PodSummary>().filter(|old| Some(old.uid()) != marked) {
            self.marked_at.remove(old.uid());
        }
        let former_node = change.before::<PodSummary>().and_then(|pod| node_of(pod));
        if change.after::<PodSummary>().is_none_or(|pod| pod.object.is_finished())
            && former_node.is_some_and(|node| self.absences.since(node).is_some())
        {
            self.vacated_at = Some(cx.now.mono);
        }
        if let Some(uid) = marked {
            self.marked_at.entry(uid.to_owned()).or_insert(cx.now.mono);
        }
        if let Some(pod) = change.after::<PodSummary>()
            && let Some(node) = node_of(pod)
            && (marked.is_some()
                || pod.object.failover_paused
                || pod.object.start_allowed.is_some()
                || self.taints_seen.contains_key(node)
                || self.health(node) >= NodeHealth::Silent)
        {
            cx.enqueue(eviction_key(node));
        }
    }

    fn node_deleted(&mut self, name: &str, cx: &mut Context<'_>) {
        self.flapping.remove(name);
        self.monitor.remove(name);
        self.request_assessment(cx);
        self.cidrs.release(name, cx.now.mono);
        self.taints_seen.remove(name);
        self.absences.set(name, None, cx.now.mono);
        self.without_cidr.remove(name);
        // Nodes without a CIDR can have this one's after its quarantine.
        cx.cache.all::<Node>().filter(|node| !has_cidrs(&node.object)).for_each(|node| cx.enqueue(node.key()));
    }

    fn set_reach(&mut self, reach: &Reports, cx: &mut Context<'_>) {
        if *reach == self.reach {
            return;
        }
        // One node's report also affects the nodes that cannot reach it.
        for (name, report) in self.reach.iter().chain(reach) {
            if !report.unrouted.is_empty() || reach.get(name) != self.reach.get(name) {
                cx.enqueue(node_key(name));
            }
        }
        self.reach = reach.clone();
    }

    fn assess(&mut self, cx: &mut Context<'_>) {
        let former_pause = self.monitor.pause();
        for name in self.monitor.assess(cx.now.mono) {
            tracing::info!(node = %name, health = ?self.health(&name), "node health changed");
            let is_planned = cx.cache.get::<Node>("", &name).is_some_and(|node| is_shutting_down(&node.object));
            if self.health(&name) == NodeHealth::Dead && !is_planned {
                trellis_apiserver::counters::node_failed();
            }
            match self.health(&name) {
                // When most nodes seem dead, the fault is not theirs.
                NodeHealth::Dead if !self.monitor.suspended() && !is_planned => {
                    self.flapping.failed(&name, &self.settings, cx.now.mono)
                }
                NodeHealth::Healthy => self.flapping.returned(&name, cx.now.mono),
                _ => {}
            }
            cx.request_input::<Settings>(cx.now.mono);
            cx.enqueue(node_key(&name));
            cx.enqueue(eviction_key(&name));
        }
        if former_pause != self.monitor.pause() {
            if former_pause.is_none() {
                tracing::warn!("more than half of the nodes are unreachable or not Ready; pausing failover");
            }
            enqueue_all(cx);
        }
    }

    fn plan_node(&mut self, name: &Arc<str>, node: &Item<Node>, cx: &mut Context<'_>) -> Plan {
        let (cache, now) = (cx.cache, cx.now);
        // A terminating Node gets no CIDR, but its taints and conditions are kept current.
        let lacks_cidr = !has_cidrs(&node.object) && !node.deleting();
        let ipv6 = self.settings.ipv6();
        let wait = if lacks_cidr && ipv6.is_some() { dual_stack::wait(&node.object, now) } else { None };
        let needs_cidr = lacks_cidr && wait.is_none();
        let mut cidrs = if needs_cidr { self.cidrs.allocate(name, now.mono) } else { Vec::new() };
        if let Some(ranges) = ipv6 {
            cidrs = dual_stack::cidrs(&node.object, &cidrs, ranges).unwrap_or(cidrs);
        }
        let health = self.health(name);
        self.absences.set_health(name, health, now.mono);
        let reach = reach::find(name, &self.reach, || {
            let created = |n: &Node| n.metadata.creation_timestamp.as_ref().map_or(i64::MAX, |t| t.0.as_second());
            cache.all::<Node>().map(|n| (n.name().to_owned(), created(&n.object))).collect()
        });
        let pause = self.absences.pause(node, &self.monitor, now.mono);
        let input = Input {
            node,
            health,
            not_ready_for: self.absences.since(name).map(|since| now.mono.saturating_duration_since(since)),
            suspended: pause.is_some(),
            pod_cidrs: &cidrs,
            reach: &super::forwarding::refine(reach, node, cache),
        };
        let timing = Timing {
            not_ready_grace: self.settings.get(&NODE_NOT_READY_GRACE),
            held_until: self.flapping.held_until(name, &self.settings, now.mono),
            pause: pause.and_then(absences::explain),
        };
        let mut plan = super::plan_with(&input, timing, now);
        if let Some(Wait::Until(at)) = wait {
            plan.requeue(at);
        }
        if let Some(above) = self.cidrs.given(name).filter(|_| needs_cidr) {
            // Enough for all waiting Nodes, so that their transactions do not compete for the counter.
            let waiting = self.without_cidr.len();
            let to = above + waiting.max(1) as u64;
            plan.writes.push(Write::Raise { key: node.key(), counter: NEXT.to_owned(), above, to });
        }
        if needs_cidr && cidrs.is_empty() && self.ranges.as_ref().is_some_and(|ranges| !ranges.is_empty()) {
            let advice = match self.cidrs.next_free() {
                Some(at) => {
                    plan.requeue(at);
                    "the CIDR of a deleted Node is reused after a minute"
                }
                None => "delete the Nodes that no longer exist",
            };
            let message = format!("No pod CIDR is free for node {name}: {advice}");
            tracing::warn!(node = %name, "{message}");
            let meta = &node.object.metadata;
            cx.record(EventRecord::new(Resource::Node, meta, COMPONENT, "CIDRNotAvailable", message).warning());
        }
        plan
    }

    fn plan_evictions(&self, node: &Item<Node>, cx: &Context<'_>) -> Plan {
        let pods: Vec<_> = cx.cache.pods_on(node.name()).cloned().collect();
        let seen = self.taints_seen.get(node.name());
        let first_seen = |taint: &Taint| {
            let since = seen.and_then(|s| s.get(&taint_id(taint)).copied()).unwrap_or(cx.now.mono);
            if is_node_loss(taint) { self.absences.lost_since(node.name(), since) } else { since }
        };
        let health = self.health(node.name());
        let suspended = self.absences.pause(node, &self.monitor, cx.now.mono).is_some();
        let planner = lost_pods::Planner {
            input: &evict::Input { node, health, suspended, pods: &pods, first_seen: &first_seen },
            cache: cx.cache,
            settings: &self.settings,
            held_until: self.flapping.held_until(node.name(), &self.settings, cx.now.mono),
            kubernetes_taints_at: self.absences.kubernetes_taints_at(node.name(), self.monitor.lead()),
            vacated_at: self.vacated_at,
            marked_at: &|pod| self.marked_at.get(pod.uid()).copied(),
            now: cx.now,
        };
        planner.plan().splittable()
    }
}

fn node_key(node: &str) -> ObjectKey {
    ObjectKey::new(Resource::Node, "", node)
}

fn eviction_key(node: &str) -> ObjectKey {
    ObjectKey::new(Resource::Pod, "", node)
}

fn enqueue_all(cx: &mut Context<'_>) {
    for node in cx.cache.all::<Node>() {
        cx.enqueue(node.key());
        cx.enqueue(eviction_key(node.name()));
    }
}

fn taint_id(taint: &Taint) -> (String, String) {
    (taint.key.clone(), taint.value.clone().unwrap_or_default())
}

fn has_cidrs(node: &Node) -> bool {
    node.spec.as_ref().and_then(|s| s.pod_cidrs.as_ref()).is_some_and(|c| !c.is_empty())
}
