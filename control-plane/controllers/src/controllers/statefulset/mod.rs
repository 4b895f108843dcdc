//! StatefulSet: one Pod per ordinal, each with a stable name and its own claims.
//!
//! An identity never runs twice because its Pod's name is fixed: the replacement cannot be created until the old Pod has
//! left the API, and it stays there as long as [`trellis_model::workload::awaits_stop`] holds.
//!
//! Cost of a plan: O(own Pods · claim templates + orphaned Pods and revisions in the namespace), whatever `replicas` is.

mod claims;
mod controller;
#[cfg(test)]
mod tests;
mod update;

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use claims::Claims;
pub(crate) use controller::StatefulSetController;
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetStatus};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use trellis_model::selector::LabelSelector;
use trellis_model::storage::detach::Fencing;
use trellis_model::taints::OUT_OF_SERVICE;
use trellis_model::workload::{POD_INDEX_LABEL, POD_NAME_LABEL, REVISION_LABEL};

use super::pods;
use super::volume::Disk;
use super::workload::history::History;
use super::workload::{BURST, FailureBackoff, Owner, Readiness, guard, nonzero};
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Cache, Item, Now, Phase, Plan, PodSummary, Write};

const COMPONENT: &str = "statefulset-controller";
const HASH_LABEL: &str = "controller.kubernetes.io/hash";

/// Splits `web-3` into `web` and 3. Only the canonical spelling of a number counts.
fn split_ordinal(name: &str) -> Option<(&str, u32)> {
    let (parent, digits) = name.rsplit_once('-')?;
    let ordinal = digits.parse::<u32>().ok()?;
    (ordinal.to_string() == digits).then_some((parent, ordinal))
}

fn identity_labels(name: &str, ordinal: u32) -> [(String, String); 2] {
    [(POD_NAME_LABEL.to_owned(), name.to_owned()), (POD_INDEX_LABEL.to_owned(), ordinal.to_string())]
}

#[derive(Debug, Clone, Copy)]
struct Replica<'a> {
    pod: &'a Item<PodSummary>,
    readiness: Readiness,
}

impl<'a> Replica<'a> {
    fn revision(&self) -> &'a str {
        self.pod.label(REVISION_LABEL).unwrap_or_default()
    }

    fn available(&self) -> bool {
        self.readiness == Readiness::Available
    }
}

/// Plans the next step towards the spec.
pub fn plan(set: &Item<StatefulSet>, cache: &Cache, backoff: &mut FailureBackoff, now: &Now) -> Plan {
    let spec = &set.object.spec;
    let Ok(selector) = LabelSelector::from_k8s(&spec.selector) else { return Plan::default() };
    let owner = Owner::of(set, COMPONENT);
    let ordinal_of = |pod: &Item<PodSummary>| {
        let (parent, ordinal) = split_ordinal(pod.name())?;
        (parent == set.name() && pod.namespace() == set.namespace()).then_some(ordinal)
    };
    let history = History::of(owner, cache, HASH_LABEL);
    let owned = cache.owned_by::<PodSummary>(set.uid());
    if !set.deleting() {
        let mut writes = history.adopt(&selector);
        let candidates = owned.iter().chain(cache.orphan_pods(set.namespace()));
        writes.extend(
            owner.claim(candidates, |p| ordinal_of(p).is_some() && selector.matches(&p.object.metadata.labels)),
        );
        if !writes.is_empty() {
            return guard(Plan::new(writes), set, None);
        }
    }

    let mut plan = Plan::default();
    let mut replicas = BTreeMap::new();
    for pod in owned.iter().map(Arc::as_ref) {
        let readiness = Readiness::of(pod, spec.min_ready_seconds, cache, now, &mut plan);
        replicas.extend(ordinal_of(pod).map(|ordinal| (ordinal, Replica { pod, readiness })));
    }
    let unsigned = |n: Option<i32>| n.and_then(|n| u32::try_from(n).ok()).unwrap_or(0);
    let start = unsigned(spec.ordinals.as_ref().and_then(|o| o.start));
    let rolling = spec.update_strategy.as_ref().and_then(|s| s.rolling_update.as_ref());
    let old_status = set.object.status.clone().unwrap_or_default();
    let latest = history.latest(&spec.template, old_status.collision_count);
    let current = old_status.current_revision.as_deref().filter(|name| *name != latest.name);
    let mut planner = Planner {
        owner,
        spec,
        selector: &selector,
        cache,
        now,
        replicas: &replicas,
        ordinals: start..start + unsigned(spec.replicas),
        first_updated: start + unsigned(rolling.and_then(|r| r.partition)),
        ordered: spec.pod_management_policy.as_deref() != Some("Parallel"),
        current: current.and_then(|name| Some((name, history.template(name)?))),
        update: &latest.name,
        deleted: HashSet::new(),
        plan,
    };
    let status = StatefulSetStatus {
        observed_generation: set.object.metadata.generation,
        collision_count: latest.collisions,
        conditions: old_status.conditions.clone(),
        ..planner.status()
    };
    if !set.deleting() {
        planner.plan.writes.extend(latest.write.clone());
        planner.plan_pods(backoff);
        let used: HashSet<&str> = replicas.values().map(Replica::revision).collect();
        let in_use = |name: &str, _: &str| {
            used.contains(name) || name == latest.name || Some(name) == status.current_revision.as_deref()
        };
        planner.plan.writes.extend(history.prune(spec.revision_history_limit, in_use));
    }
    let updated = (status != old_status).then(|| StatefulSet { status: Some(status), ..set.object.clone() });
    guard(planner.plan, set, updated)
}

struct Planner<'a> {
    owner: Owner<'a>,
    spec: &'a StatefulSetSpec,
    selector: &'a LabelSelector,
    cache: &'a Cache,
    now: &'a Now,
    /// The existing Pods by ordinal.
    replicas: &'a BTreeMap<u32, Replica<'a>>,
    /// The ordinals that should exist.
    ordinals: Range<u32>,
    /// Ordinals below this one stay at the current revision.
    first_updated: u32,
    ordered: bool,
    /// The revision that is being replaced, during an update.
    current: Option<(&'a str, PodTemplateSpec)>,
    /// The revision of `spec.template`.
    update: &'a str,
    /// The ordinals whose Pods this plan deletes.
    deleted: HashSet<u32>,
    plan: Plan,
}

impl<'a> Planner<'a> {
    fn status(&self) -> StatefulSetStatus {
        let count = |counts: &dyn Fn(&Replica<'_>) -> bool| {
            i32::try_from(self.replicas.values().filter(|replica| counts(replica)).count()).unwrap_or(i32::MAX)
        };
        let at = |revision: &str| count(&|r| !r.pod.deleting() && r.revision() == revision);
        let (replicas, ready, updated) =
            (count(&|_| true), count(&|r| r.readiness >= Readiness::Ready), at(self.update));
        let complete = [replicas, ready, updated] == [self.spec.replicas.unwrap_or(1); 3];
        let current = if complete { self.update } else { self.current_revision() };
        StatefulSetStatus {
            replicas,
            ready_replicas: nonzero(ready),
            available_replicas: Some(count(&|r| r.available())),
            current_revision: Some(current.to_owned()),
            current_replicas: nonzero(at(current)),
            update_revision: Some(self.update.to_owned()),
            updated_replicas: nonzero(updated),
            ..StatefulSetStatus::default()
        }
    }

    fn current_revision(&self) -> &'a str {
        self.current.as_ref().map_or(self.update, |(name, _)| *name)
    }

    fn claims(&self) -> Claims<'a> {
        Claims { owner: self.owner, spec: self.spec, cache: self.cache }
    }

    fn full(&self) -> bool {
        self.plan.writes.len() >= BURST
    }

    fn plan_pods(&mut self, backoff: &mut FailureBackoff) {
        self.report_lost_nodes();
        // Before any Pod is deleted, so that the retention policy applies to its claims.
        let pods = self.replicas.iter().map(|(ordinal, r)| (*ordinal, r.pod, !self.ordinals.contains(ordinal)));
        let retention = self.claims().apply_retention(pods);
        self.plan.writes.extend(retention.into_iter().take(BURST));
        let rolling = self.spec.update_strategy.as_ref().and_then(|s| s.type_.as_deref()) != Some("OnDelete");
        let unblocking = rolling && self.replace_stuck();
        let all_available = self.scale_up(backoff);
        if !self.ordered || all_available {
            let surplus = self.scale_down();
            if rolling && !unblocking && !(self.ordered && surplus) {
                self.roll();
            }
        }
        self.restore_identities();
    }

    /// Restores the label by which a Service selects a single Pod.
    fn restore_identities(&mut self) {
        for (ordinal, Replica { pod, .. }) in self.replicas.range(self.ordinals.clone()) {
            let is_going = pod.deleting() || self.deleted.contains(ordinal);
            if pod.label(POD_NAME_LABEL) != Some(pod.name()) && !is_going && !self.full() {
                let mut object = pod.object.decode();
                object.metadata.labels.get_or_insert_default().extend(identity_labels(pod.name(), *ordinal));
                self.plan.writes.push(pod.update(object));
            }
        }
    }

    fn report_lost_nodes(&mut self) {
        let on_lost_node = self.replicas.values().filter_map(|replica| {
            let node = node_of(replica.pod).filter(|node| self.cache.is_node_lost(node))?;
            let fenced = trellis_model::node_loss::fence_after(&replica.pod.object.metadata).is_some();
            let is_detachable = Disk::all_of(replica.pod, self.cache).any(|disk| disk.fencing() == Fencing::Detach);
            (replica.pod.object.awaits_stop && !fenced && !is_detachable).then(|| (replica.pod.name(), node))
        });
        let events = on_lost_node.take(BURST).map(|(pod, node)| {
            let message = format!(
                "Pod {pod} may still be running on lost node {node}. It is replaced only after the node confirms \
                 that it stopped, is deleted, or has the {OUT_OF_SERVICE} taint"
            );
            self.owner.event("NodeLost", message).warning()
        });
        let events: Vec<_> = events.collect();
        self.plan.events.extend(events);
    }

    /// Creates missing Pods and deletes finished ones. Returns whether all Pods are available.
    fn scale_up(&mut self, backoff: &mut FailureBackoff) -> bool {
        let mut all_available = true;
        for ordinal in self.ordinals.clone() {
            if self.full() || self.plan.events.len() >= 2 * BURST || (self.ordered && !all_available) {
                return false;
            }
            let replica = self.replicas.get(&ordinal).copied();
            all_available &= replica.is_some_and(|replica| replica.available());
            match replica.map(|replica| replica.pod) {
                None => self.create(ordinal),
                Some(pod) if pod.deleting() => {}
                Some(pod) if pod.object.is_finished() => {
                    match backoff.due(self.owner.uid(), pod.name(), pod.uid(), self.now.mono) {
                        due if due > self.now.mono => self.plan.requeue(due),
                        _ => self.delete(ordinal, pod),
                    }
                }
                Some(pod) if pod.object.phase == Phase::Pending => {
                    self.claims().create_missing(ordinal, &mut self.plan)
                }
                Some(_) => {}
            }
        }
        all_available
    }

    /// Deletes Pods outside the ordinals, highest first. Returns whether there are any.
    fn scale_down(&mut self) -> bool {
        let all = self.replicas.iter().rev().map(|(ordinal, replica)| (*ordinal, *replica));
        let surplus: Vec<(u32, Replica<'a>)> = all.filter(|(ordinal, _)| !self.ordinals.contains(ordinal)).collect();
        match surplus.split_first() {
            None => return false,
            Some(((ordinal, highest), lower)) if self.ordered => {
                // An unavailable Pod goes only if it is the first such Pod.
                if highest.available() || lower.iter().all(|(_, replica)| replica.available()) {
                    self.delete(*ordinal, highest.pod);
                }
            }
            Some(_) => surplus.iter().for_each(|(ordinal, replica)| self.delete(*ordinal, replica.pod)),
        }
        true
    }

    fn create(&mut self, ordinal: u32) {
        let name = format!("{}-{ordinal}", self.owner.name());
        let obstacle = match self.cache.get::<PodSummary>(self.owner.namespace(), &name) {
            // Left by an earlier StatefulSet of this name.
            Some(other) if other.deleting() => return,
            Some(other) if self.is_finished_orphan(other) => return self.delete(ordinal, other),
            Some(_) => Some("a Pod with that name belongs to something else".to_owned()),
            None => self.claims().obstacle(ordinal),
        };
        if let Some(why) = obstacle {
            self.plan
                .events
                .push(self.owner.event("FailedCreate", format!("Cannot create Pod {name}: {why}")).warning());
            return;
        }
        let (revision, template) = match &self.current {
            Some((revision, template)) if self.keeps_current_revision(ordinal) => (*revision, template),
            _ => (self.update, &self.spec.template),
        };
        let mut pod = self.owner.new_pod(name.clone(), template, revision);
        pod.metadata.labels.get_or_insert_default().extend(identity_labels(&name, ordinal));
        let spec = pod.spec.get_or_insert_default();
        spec.hostname = Some(name);
        spec.subdomain = self.spec.service_name.clone().filter(|service| !service.is_empty());
        self.claims().add_volumes(ordinal, spec);
        self.claims().create_missing(ordinal, &mut self.plan);
        self.push(Write::Create(pod.into()), "SuccessfulCreate", "create");
    }

    fn is_finished_orphan(&self, pod: &Item<PodSummary>) -> bool {
        pod.controller().is_none() && pod.object.is_finished() && self.selector.matches(&pod.object.metadata.labels)
    }

    fn delete(&mut self, ordinal: u32, pod: &Item<PodSummary>) {
        if !self.full()
            && self.deleted.insert(ordinal)
            && let Some(write) = pods::delete(pod, self.now)
        {
            self.push(write, "SuccessfulDelete", "delete");
        }
    }

    fn push(&mut self, write: Write, reason: &'static str, verb: &str) {
        let message = format!("{verb} Pod {} in StatefulSet {} successful", write.key().name, self.owner.name());
        self.plan.events.push(self.owner.event(reason, message));
        self.plan.writes.push(write);
    }
}
