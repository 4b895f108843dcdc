//! DaemonSet: one Pod on every eligible node. The scheduler binds them; node affinity pins each to its node.
//!
//! Cost of a plan: O(nodes + own Pods + orphaned Pods and revisions in the namespace). Outside an update, a change in a
//! Pod's readiness needs none.

mod controller;
mod placement;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

pub(crate) use controller::DaemonSetController;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec, DaemonSetStatus};
use k8s_openapi::api::core::v1::Node;
use placement::Eligibility;
use trellis_model::names;
use trellis_model::selector::LabelSelector;
use trellis_model::workload::REVISION_LABEL;

use super::pods;
use super::workload::history::History;
use super::workload::{BURST, FailureBackoff, Owner, Readiness, guard, nonzero, scaled};
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Cache, Item, Now, Plan, PodSummary, Write};

const COMPONENT: &str = "daemonset-controller";

#[derive(Debug, Clone, Copy)]
struct Daemon<'a> {
    pod: &'a Item<PodSummary>,
    readiness: Readiness,
}

impl Daemon<'_> {
    fn available(&self) -> bool {
        self.readiness == Readiness::Available
    }
}

/// An eligible node and the Pods that stay on it.
#[derive(Debug, Default)]
struct Slot<'a> {
    node: &'a str,
    old: Option<Daemon<'a>>,
    new: Option<Daemon<'a>>,
    /// A Pod of any state is there, which may still hold host ports.
    occupied: bool,
    /// A finished Pod is waiting for its backoff.
    failed: bool,
}

/// What to do with Pods; the order of `deletions` and `creations` does not matter.
#[derive(Debug, Default)]
struct Steps<'a> {
    deletions: Vec<&'a Item<PodSummary>>,
    /// Node names.
    creations: Vec<&'a str>,
}

/// Plans the next step towards the spec. `random` gives the names' suffixes.
pub fn plan(
    set: &Item<DaemonSet>,
    cache: &Cache,
    backoff: &mut FailureBackoff,
    now: &Now,
    random: &mut dyn FnMut() -> u64,
) -> Plan {
    let spec = &set.object.spec;
    let Ok(selector) = LabelSelector::from_k8s(&spec.selector) else { return Plan::default() };
    let owner = Owner::of(set, COMPONENT);
    let history = History::of(owner, cache, REVISION_LABEL);
    let mut owned = cache.owned_by::<PodSummary>(set.uid());
    owned.retain(|pod| pod.namespace() == set.namespace());
    if !set.deleting() {
        let mut writes = history.adopt(&selector);
        let candidates = owned.iter().chain(cache.orphan_pods(set.namespace()));
        writes.extend(owner.claim(candidates, |pod| selector.matches(&pod.object.metadata.labels)));
        if !writes.is_empty() {
            return guard(Plan::new(writes), set, None);
        }
    }

    let old_status = set.object.status.clone().unwrap_or_default();
    let latest = history.latest(&spec.template, old_status.collision_count);
    let mut template = spec.template.clone();
    placement::add_tolerations(template.spec.get_or_insert_default());
    let mut planner = Planner { owner, spec, cache, now, hash: &latest.hash, backoff, plan: Plan::default() };
    let (mut steps, mut slots, mut misscheduled) = (Steps::default(), Vec::new(), 0);
    let mut by_node = pods_by_node(&owned);
    for node in cache.all::<Node>() {
        let pods = by_node.remove(node.name()).unwrap_or_default();
        let eligibility = template.spec.as_ref().map_or(Eligibility::Ineligible, |s| Eligibility::of(s, &node.object));
        misscheduled += i32::from(eligibility != Eligibility::Eligible && !pods.is_empty());
        match eligibility {
            Eligibility::Eligible => slots.push(planner.slot(node.name(), &pods, &mut steps)),
            Eligibility::Unschedulable => {
                planner.slot(node.name(), &pods, &mut steps);
            }
            Eligibility::Ineligible => steps.deletions.extend(pods),
        }
    }
    // The Pod garbage collector removes the bound Pods of deleted nodes, after a grace period.
    steps.deletions.extend(by_node.into_values().flatten().filter(|pod| node_of(pod).is_none()));
    steps.creations.extend(slots.iter().filter(|slot| !slot.occupied).map(|slot| slot.node));
    update(spec, &slots, &mut steps);

    let mut plan = planner.plan;
    if !set.deleting() {
        plan.writes.extend(latest.write.clone());
        for write in steps.deletions.iter().filter_map(|pod| pods::delete(pod, now)).take(BURST) {
            plan.events.push(owner.event("SuccessfulDelete", format!("Deleted pod: {}", write.key().name)));
            plan.writes.push(write);
        }
        for node in steps.creations.into_iter().take(BURST) {
            let name = names::generated_name(&format!("{}-", set.name()), random());
            plan.events.push(owner.event("SuccessfulCreate", format!("Created pod: {name}")));
            let mut pod = owner.new_pod(name, &template, &latest.hash);
            placement::pin(pod.spec.get_or_insert_default(), node);
            plan.writes.push(Write::Create(pod.into()));
        }
        let used: HashSet<&str> = owned.iter().filter_map(|pod| pod.label(REVISION_LABEL)).collect();
        let in_use = |name: &str, hash: &str| name == latest.name || used.contains(hash);
        plan.writes.extend(history.prune(spec.revision_history_limit, in_use));
    }
    let status = DaemonSetStatus {
        number_misscheduled: misscheduled,
        observed_generation: set.object.metadata.generation,
        collision_count: latest.collisions,
        conditions: old_status.conditions.clone(),
        ..counts(&slots)
    };
    guard(plan, set, (status != old_status).then(|| DaemonSet { status: Some(status), ..set.object.clone() }))
}

/// Each node's Pods, those to keep first: bound ones, then the oldest.
fn pods_by_node(pods: &[Arc<Item<PodSummary>>]) -> BTreeMap<&str, Vec<&Item<PodSummary>>> {
    let mut by_node: BTreeMap<&str, Vec<&Item<PodSummary>>> = BTreeMap::new();
    for pod in pods.iter().filter(|pod| !(pod.deleting() && pod.object.is_finished())) {
        by_node.entry(placement::target_node(pod).unwrap_or_default()).or_default().push(pod);
    }
    for pods in by_node.values_mut() {
        pods.sort_by_key(|pod| (node_of(pod).is_none(), pod.object.metadata.creation_timestamp.clone()));
    }
    by_node
}

struct Planner<'a> {
    owner: Owner<'a>,
    spec: &'a DaemonSetSpec,
    cache: &'a Cache,
    now: &'a Now,
    /// The hash of `spec.template`.
    hash: &'a str,
    backoff: &'a mut FailureBackoff,
    plan: Plan,
}

impl Planner<'_> {
    /// Sorts a node's Pods into a slot, and deletes finished and surplus ones.
    fn slot<'p>(&mut self, node: &'p str, pods: &[&'p Item<PodSummary>], steps: &mut Steps<'p>) -> Slot<'p> {
        let mut slot = Slot { node, occupied: !pods.is_empty(), ..Slot::default() };
        for pod in pods.iter().copied().filter(|pod| !pod.deleting()) {
            if pod.object.is_finished() {
                slot.failed = true;
                match self.backoff.due(self.owner.uid(), node, pod.uid(), self.now.mono) {
                    due if due > self.now.mono => self.plan.requeue(due),
                    _ => steps.deletions.push(pod),
                }
                continue;
            }
            let readiness = Readiness::of(pod, self.spec.min_ready_seconds, self.cache, self.now, &mut self.plan);
            let place = if pod.label(REVISION_LABEL) == Some(self.hash) { &mut slot.new } else { &mut slot.old };
            match place {
                Some(_) => steps.deletions.push(pod),
                None => *place = Some(Daemon { pod, readiness }),
            }
        }
        // The old Pod serves until its successor is available, and only in a surging update.
        if let (Some(old), Some(new)) = (slot.old, slot.new)
            && (new.available()
                || old.readiness == Readiness::NotReady
                || limits(self.spec, 1).is_none_or(|l| l.surge == 0))
        {
            steps.deletions.push(old.pod);
            slot.old = None;
        }
        slot
    }
}

#[derive(Debug, Clone, Copy)]
struct Limits {
    surge: usize,
    unavailable: usize,
}

/// The limits of a rolling update over `nodes` nodes; `None` for OnDelete.
fn limits(spec: &DaemonSetSpec, nodes: usize) -> Option<Limits> {
    let strategy = spec.update_strategy.as_ref().filter(|s| s.type_.as_deref() != Some("OnDelete"))?;
    let rolling = strategy.rolling_update.as_ref()?;
    let [surge, unavailable] = [&rolling.max_surge, &rolling.max_unavailable].map(|v| scaled(v.as_ref(), nodes, true));
    Some(Limits { surge, unavailable })
}

/// Replaces outdated Pods: unavailable ones at once, the others within the limits.
fn update<'a>(spec: &DaemonSetSpec, slots: &[Slot<'a>], steps: &mut Steps<'a>) {
    let Some(limits) = limits(spec, slots.len()) else { return };
    let surging = limits.surge > 0;
    let started = |slot: &Slot<'_>| slot.new.is_some() || (surging && slot.failed);
    let mut budget = if surging {
        let in_progress = |slot: &&Slot<'_>| match slot.old {
            Some(old) => started(slot) || !old.available(),
            None => false,
        };
        limits.surge.saturating_sub(slots.iter().filter(in_progress).count())
    } else {
        let unavailable = |slot: &&Slot<'_>| !slot.old.or(slot.new).is_some_and(|daemon| daemon.available());
        limits.unavailable.saturating_sub(slots.iter().filter(unavailable).count())
    };
    for slot in slots.iter().filter(|slot| !started(slot)) {
        let Some(old) = slot.old else { continue };
        if old.available() {
            let Some(rest) = budget.checked_sub(1) else { continue };
            budget = rest;
        }
        if surging { steps.creations.push(slot.node) } else { steps.deletions.push(old.pod) }
    }
}

/// The status counters of the eligible nodes. During a surge, a node counts by its old Pod.
fn counts(slots: &[Slot<'_>]) -> DaemonSetStatus {
    let count = |counts: &dyn Fn(&Slot<'_>) -> bool| {
        i32::try_from(slots.iter().filter(|slot| counts(slot)).count()).unwrap_or(i32::MAX)
    };
    let at_least = |readiness| count(&|slot| slot.old.or(slot.new).is_some_and(|daemon| daemon.readiness >= readiness));
    let (desired, available) = (count(&|_| true), at_least(Readiness::Available));
    DaemonSetStatus {
        desired_number_scheduled: desired,
        current_number_scheduled: count(&|slot| slot.occupied),
        number_ready: at_least(Readiness::Ready),
        number_available: nonzero(available),
        number_unavailable: nonzero(desired - available),
        updated_number_scheduled: nonzero(count(&|slot| slot.old.is_none() && slot.new.is_some())),
        ..DaemonSetStatus::default()
    }
}
