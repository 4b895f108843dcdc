//! Runs the scheduler as a controller: batches its decisions into transactions and reports their results back.

use std::any::Any;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Namespace, Node};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass};
use trellis_model::Resource;
use trellis_model::settings::Settings;

use super::images::Spares;
use super::pod::{PodInfo, PodKey};
use super::provisioning::{Provisioning, Selection};
use super::{Decision, Scheduler, write};
use crate::reconcile::{
    Change, Context, Controller, ObjectKey, Plan, PodSummary, TRANSACTION_BYTES, Watch, Write, WriteError, Written,
};
use crate::storage::{CLAIMS_BY_VOLUME, Host, PODS_BY_CLAIM, Requirements, VOLUMES_BY_DIRECTORY, VOLUMES_BY_OFFER};
use crate::subject::Subject;

/// Decisions in one transaction.
const BATCH: usize = 128;
/// Transactions of bindings in flight. There is at most one of condition updates.
const MAX_BINDINGS_IN_FLIGHT: usize = 4;
/// The first backoff after a failed transaction: about one election.
const BACKOFF_FIRST: Duration = Duration::from_millis(100);
/// The longest backoff, and so the longest that a Pod waits once the quorum is back.
const BACKOFF_MAX: Duration = Duration::from_millis(800);

/// Pauses scheduling after a failed transaction, whose Pods would otherwise be retried in a busy loop.
#[derive(Debug, Default)]
struct Backoff {
    until: Option<Instant>,
    last: Duration,
}

impl Backoff {
    fn ends(&self, now: Instant) -> Option<Instant> {
        self.until.filter(|t| *t > now)
    }

    fn begin(&mut self, now: Instant) {
        // Several transactions may fail together.
        if self.ends(now).is_none() {
            self.last = (self.last * 2).clamp(BACKOFF_FIRST, BACKOFF_MAX);
            self.until = Some(now + self.last);
        }
    }
}

/// The Pods of a transaction in flight.
#[derive(Debug)]
enum Batch {
    /// Each with the revision that it was scheduled from.
    Bindings(Vec<(PodKey, u64)>),
    Conditions(Vec<PodKey>),
    /// The claims of one Pod select its node for an external provisioner.
    Selection(Selection, u64),
}

/// See the module. It submits its batches itself and does not use the queue.
#[derive(Debug)]
pub(crate) struct SchedulerController {
    scheduler: Scheduler,
    in_flight: HashMap<ObjectKey, Batch>,
    next_batch: u64,
    /// Less than [`BATCH`] after a transaction that was too large.
    batch_size: usize,
    backoff: Backoff,
    /// Pending Pods that have claims, and whether their requirements may be out of date.
    with_claims: BTreeSet<PodKey>,
    storage_changed: bool,
    provisioning: Provisioning,
    spares: Spares,
}

impl Default for SchedulerController {
    fn default() -> Self {
        let (scheduler, in_flight, backoff) = Default::default();
        Self {
            scheduler,
            in_flight,
            next_batch: 0,
            batch_size: BATCH,
            backoff,
            with_claims: BTreeSet::new(),
            storage_changed: false,
            provisioning: Provisioning::default(),
            spares: Spares::default(),
        }
    }
}

impl Controller for SchedulerController {
    fn name(&self) -> &'static str {
        "default-scheduler"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::observed::<PodSummary>(),
            Watch::observed::<Node>(),
            Watch::observed::<Namespace>(),
            Watch::indexed(&PODS_BY_CLAIM),
            Watch::indexed(&VOLUMES_BY_OFFER).optional(),
            Watch::indexed(&VOLUMES_BY_DIRECTORY).optional(),
            Watch::indexed(&CLAIMS_BY_VOLUME).optional(),
            Watch::observed::<StorageClass>().optional(),
            Watch::observed::<CSIDriver>().optional(),
            Watch::observed::<CSINode>().optional(),
            Watch::observed::<CSIStorageCapacity>().optional(),
        ]
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let ObjectKey { namespace, name, .. } = &change.key;
        if change.is::<PodSummary>() {
            self.storage_changed |= change.versions::<PodSummary>().any(|pod| !pod.object.claims.is_empty());
            self.read_pod(&(namespace.clone(), name.clone()), cx);
        } else if change.is::<Node>() {
            self.storage_changed |= change.flips_node_lost();
            self.scheduler.node_changed(name, change.after::<Node>().map(|node| &node.object), cx.now.mono);
        } else if change.is::<Namespace>() {
            let labels = change.after::<Namespace>().and_then(|namespace| namespace.object.metadata.labels.clone());
            self.scheduler.namespace_changed(name, labels);
        } else {
            self.storage_changed = true;
        }
        self.spares.changed(&self.scheduler, cx);
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        if let Some(settings) = input.downcast_ref::<Settings>() {
            self.spares.configure(settings, &self.scheduler, cx);
        }
    }

    fn reconcile(&mut self, _: &ObjectKey, _: &mut Context<'_>) -> Plan {
        Plan::default()
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Option<Instant> {
        let now = cx.now.mono;
        if std::mem::take(&mut self.storage_changed) {
            self.with_claims.clone().iter().for_each(|key| self.read_pod(key, cx));
            for selection in self.provisioning.take_finished(cx.cache) {
                match selection.bindable(cx.cache) {
                    Some(pod) => self.submit_with_claims(&pod, &selection.node, cx),
                    None => self.scheduler.bind_failed(&selection.pod, None),
                }
            }
        }
        if let Some(end) = self.backoff.ends(now) {
            return Some(end);
        }
        while self.has_room() && self.scheduler.has_work(now) {
            let decisions = self.scheduler.schedule(self.batch_size, now);
            if decisions.is_empty() && self.scheduler.has_work(now) {
                // Thousands of Pods may be waiting, each to be checked against every node: yield in between.
                return Some(now);
            }
            self.submit(decisions, cx);
        }
        // Bindings go first. A completed transaction causes another call.
        let spares = if self.in_flight.is_empty() { self.spares.poll(&self.scheduler, cx) } else { None };
        self.scheduler.next_deadline().filter(|_| self.has_room()).into_iter().chain(spares).min()
    }

    fn completed(&mut self, key: &ObjectKey, result: &Written, cx: &mut Context<'_>) {
        self.spares.completed(key, &self.scheduler, cx);
        let Some(batch) = self.in_flight.remove(key) else { return };
        // The index of a Pod that cannot be written as it is, and must wait for its next version.
        let mut stale = None;
        match result {
            Written::Done(revision) => {
                if let Batch::Selection(selection, _) = batch {
                    self.provisioning.hold(selection, *revision);
                    self.storage_changed = true;
                }
                self.backoff = Backoff::default();
                self.batch_size = (self.batch_size * 2).min(BATCH);
                return;
            }
            Written::Conflict(index, _) => stale = Some(*index),
            Written::Fenced => {}
            Written::Failed(error @ WriteError::TooLarge { writes, .. }) => {
                tracing::warn!(%error, "cannot write scheduling decisions");
                self.batch_size = (writes / 2).max(1);
                if *writes == 1 && matches!(batch, Batch::Conditions(_)) {
                    return;
                }
                stale = (*writes == 1).then_some(0);
            }
            Written::Failed(error) => {
                if !matches!(error, WriteError::NotCommitted { .. }) {
                    tracing::warn!(%error, "cannot write scheduling decisions");
                }
                self.backoff.begin(cx.now.mono);
            }
        }
        match batch {
            Batch::Bindings(pods) => {
                for (index, (pod, revision)) in pods.iter().enumerate() {
                    self.scheduler.bind_failed(pod, (stale == Some(index)).then_some(*revision));
                }
            }
            Batch::Selection(Selection { pod, .. }, revision) => {
                self.scheduler.bind_failed(&pod, (stale == Some(0)).then_some(revision))
            }
            Batch::Conditions(pods) => pods.iter().for_each(|pod| self.scheduler.condition_failed(pod)),
        }
    }
}

impl SchedulerController {
    #[cfg(test)]
    pub fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }

    fn read_pod(&mut self, key: &PodKey, cx: &Context<'_>) {
        let mut info = cx.cache.get::<PodSummary>(&key.0, &key.1).map(PodInfo::of);
        if let Some(info) = &mut info {
            info.recreated_by = Subject { pod: &info.item, cache: cx.cache }.recreated_by().map(Arc::from);
        }
        if let Some(info) = info.as_mut().filter(|info| info.pending) {
            info.volumes = Requirements::of(cx.cache, &info.item);
        } else if let Some(info) = info.as_mut().filter(|info| info.counts) {
            info.volumes = Requirements::placed(cx.cache, &info.item);
        }
        if info.as_ref().is_some_and(|info| !info.volumes.is_empty()) {
            self.with_claims.insert(key.clone());
        } else {
            self.with_claims.remove(key);
        }
        self.scheduler.pod_info_changed(key, info, cx.now.mono);
    }

    /// Binds a Pod and its claims in a transaction of their own: two such Pods may want the same claim or volume.
    fn submit_with_claims(&mut self, pod: &PodInfo, node: &str, cx: &mut Context<'_>) {
        let (write, event) = write::bind(pod, node, cx.cache, cx.now);
        let host = cx.cache.get::<Node>("", node).map(|node| Host::of(node));
        let claim_writes = host.and_then(|host| pod.volumes.writes(host));
        let Some(claim_writes) = claim_writes else { return self.scheduler.bind_failed(&pod.key, None) };
        if host.is_some_and(|host| pod.volumes.needs_provisioner(host)) {
            let selection = Selection { pod: pod.key.clone(), uid: pod.uid.clone(), node: node.into() };
            if claim_writes.iter().all(Write::is_check) {
                return self.provisioning.hold(selection, 0);
            }
            let plan = Plan::new(std::iter::once(pod.item.check()).chain(claim_writes));
            return self.start_batch(Batch::Selection(selection, pod.item.revision), plan, cx);
        }
        let mut plan = Plan::new(std::iter::once(write).chain(claim_writes));
        plan.events.push(event);
        self.start_batch(Batch::Bindings(vec![(pod.key.clone(), pod.item.revision)]), plan, cx);
    }

    fn start_batch(&mut self, batch: Batch, plan: Plan, cx: &mut Context<'_>) {
        self.next_batch += 1;
        let key = ObjectKey::new(Resource::Pod, "", self.next_batch.to_string());
        self.in_flight.insert(key.clone(), batch);
        cx.submit(key, plan);
    }

    fn has_room(&self) -> bool {
        self.in_flight.len() < MAX_BINDINGS_IN_FLIGHT
            && self.in_flight.values().all(|b| !matches!(b, Batch::Conditions(_)))
    }

    fn submit(&mut self, decisions: Vec<Decision>, cx: &mut Context<'_>) {
        let (mut bound, mut bindings, mut binding_bytes) = (Vec::new(), Plan::default(), 0);
        let (mut waiting, mut conditions, mut condition_bytes) = (Vec::new(), Plan::default(), 0);
        for decision in decisions {
            match decision {
                Decision::Bind { pod, node } if !pod.volumes.is_empty() => self.submit_with_claims(&pod, &node, cx),
                Decision::Preempt { pod, node, victims } => {
                    let plan = write::preempt(&pod, &node, &victims, cx.now);
                    if !plan.writes.is_empty() {
                        self.start_batch(Batch::Conditions(vec![pod.key.clone()]), plan, cx);
                    }
                }
                // What does not fit is decided again for the next transaction.
                Decision::Bind { pod, .. } if binding_bytes >= TRANSACTION_BYTES => {
                    self.scheduler.bind_failed(&pod.key, None);
                }
                Decision::Unschedulable { pod, .. } if condition_bytes >= TRANSACTION_BYTES => {
                    self.scheduler.condition_failed(&pod.key);
                }
                Decision::Bind { pod, node } => {
                    let (write, event) = write::bind(&pod, &node, cx.cache, cx.now);
                    binding_bytes += pod.item.object.stored_bytes();
                    bound.push((pod.key.clone(), pod.item.revision));
                    bindings.writes.push(write);
                    bindings.events.push(event);
                }
                Decision::Unschedulable { pod, message } => {
                    let Some((write, event)) = write::unschedulable(&pod.item, &message, cx.now) else { continue };
                    condition_bytes += pod.item.object.stored_bytes() + message.len();
                    waiting.push(pod.key.clone());
                    conditions.writes.push(write);
                    conditions.events.push(event);
                }
            }
        }
        for (batch, plan) in [(Batch::Bindings(bound), bindings), (Batch::Conditions(waiting), conditions)] {
            if !plan.writes.is_empty() {
                self.start_batch(batch, plan, cx);
            }
        }
    }
}
