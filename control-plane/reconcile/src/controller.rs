//! The [`Controller`] trait, and what its methods may use.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::time::Instant;

use rand::{RngExt as _, rngs::StdRng};

use super::queue::Queue;
use super::read_budget::ReadBudget;
use super::recorder::Recorder;
use super::request::{Priority, Request};
use super::{Cache, Change, EventRecord, Now, ObjectKey, Plan, Watch, Written};

/// A level-triggered control loop without I/O.
///
/// Each leader builds its own instances, so private state must be recoverable from the cache. A controller starts once
/// its watched kinds are cached and served at the cluster's feature level. It then receives every cached object of
/// those kinds as a creation, followed by [`Controller::start`].
pub trait Controller: Any + Send {
    /// The name in logs, such as `replicaset-controller`.
    fn name(&self) -> &'static str;

    /// The kinds that it reads, and which keys their changes enqueue. Called once.
    fn watches(&self) -> Vec<Watch>;

    /// Plans one transaction for `key`, whose object may no longer exist.
    ///
    /// The key is reconciled again after a commit, once the cache shows it, and with backoff after a failure. A plan
    /// that creates an object in a terminating Namespace is dropped.
    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan;

    /// Whether a plan only updates counts that nothing waits for. It is then committed no sooner than 250 ms after the
    /// key's last write.
    fn may_wait(&self, _plan: &Plan, _cache: &Cache) -> bool {
        false
    }

    /// The level that it waits for, if that is above the level of its kinds. Called once.
    fn feature_level(&self) -> u32 {
        trellis_store::FIRST_FEATURE_LEVEL
    }

    /// For a running controller whose plans depend on [`Cache::feature_level`].
    fn feature_level_changed(&mut self, _cx: &mut Context<'_>) {}

    /// Where its keys are in the queue. Called once.
    fn priority(&self) -> Priority {
        Priority::Normal
    }

    /// Whether it waits while a Namespace is being restored. Only a controller that reacts to failures or routes traffic
    /// should not.
    fn pauses_for_restore(&self) -> bool {
        true
    }

    /// Called once, to enqueue keys that no object triggers.
    fn start(&mut self, _cx: &mut Context<'_>) {}

    /// Called for each change of a watched kind, after the cache has applied it.
    fn observe(&mut self, _change: &Change, _cx: &mut Context<'_>) {}

    /// Called with each value of every [`InputSource`](super::InputSource); downcast to the types of interest.
    fn input(&mut self, _input: &dyn Any, _cx: &mut Context<'_>) {}

    /// Called with the result of each transaction. See [`Written::refusal`] for refusals by admission.
    fn completed(&mut self, _key: &ObjectKey, _result: &Written, _cx: &mut Context<'_>) {}

    /// Called before each round of reconciles, for work that spans keys. Must be cheap when there is none. Returns when
    /// it needs another call at the latest.
    fn poll(&mut self, _cx: &mut Context<'_>) -> Option<Instant> {
        None
    }
}

/// The engine state that controllers change through a [`Context`].
pub(super) struct Shared {
    pub queue: Queue<Request>,
    pub recorder: Recorder,
    pub rng: StdRng,
    pub input_deadlines: HashMap<TypeId, Instant>,
    pub submitted: Vec<(Request, Plan)>,
    pub read_budget: ReadBudget,
}

impl Shared {
    /// Queues a key. Unless that is urgent, it waits for the read budget.
    pub fn enqueue(&mut self, request: Request, urgent: bool, now: &Now) {
        match (!urgent).then(|| self.read_budget.not_before(&request, now.mono)).flatten() {
            Some(at) => self.queue.add_delayed(request, at),
            None => self.queue.add(request),
        }
    }
}

/// A controller's view of the engine during one call.
pub struct Context<'a> {
    /// The cluster as of one revision.
    pub cache: &'a Cache,
    /// The current time.
    pub now: &'a Now,
    pub(super) shared: &'a mut Shared,
    pub(super) controller: usize,
    pub(super) priority: Priority,
    /// Whether the keys that are enqueued now bypass the read budget.
    pub(super) urgent: bool,
}

impl Context<'_> {
    /// Queues a key of this controller. The key need not name an object.
    pub fn enqueue(&mut self, key: ObjectKey) {
        let request = self.request(key);
        self.shared.enqueue(request, self.urgent, self.now);
    }

    /// Queues a key at `at`, unless it has an earlier timer.
    pub fn enqueue_at(&mut self, key: ObjectKey, at: Instant) {
        let request = self.request(key);
        self.shared.queue.add_at(request, at);
    }

    /// Records an Event now. Events that depend on a transaction belong in [`Plan::events`].
    pub fn record(&mut self, event: EventRecord) {
        self.shared.recorder.record([event]);
    }

    /// A random number from the engine's seeded generator.
    pub fn random(&mut self) -> u64 {
        self.shared.rng.random()
    }

    /// Asks for a fresh input of type `T` by `at`. The next value of that type clears the request.
    pub fn request_input<T: Any>(&mut self, at: Instant) {
        let deadline = self.shared.input_deadlines.entry(TypeId::of::<T>()).or_insert(at);
        *deadline = at.min(*deadline);
    }

    /// Commits a plan without the queue, for controllers that batch many objects. It is neither split nor retried, and
    /// the caller bounds how many are in flight. `key` identifies it in [`Controller::completed`].
    pub fn submit(&mut self, key: ObjectKey, plan: Plan) {
        let request = self.request(key);
        self.shared.submitted.push((request, plan));
    }

    fn request(&self, key: ObjectKey) -> Request {
        Request { priority: self.priority, controller: self.controller, key }
    }
}
