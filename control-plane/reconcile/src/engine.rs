//! All controllers as one state machine without I/O: changes and inputs go in, transactions come out, and their
//! results go in again.

use std::any::{Any, TypeId};
use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use rand::{SeedableRng as _, rngs::StdRng};
use trellis_apiserver::ops::ApiError;
use trellis_model::Resource;
use trellis_store::{Event, FIRST_FEATURE_LEVEL, MAX_TRANSACTION_OPS};

use super::cache::{CacheError, MetadataCache};
use super::controller::Shared;
use super::count_pacer::CountPacer;
use super::pause::Paused;
use super::queue::Queue;
use super::read_budget::{ReadBudget, is_node_loss, may_change_spec, write_surcharge};
use super::recorder::Recorder;
use super::request::Request;
use super::watch::Route;
use super::{
    Cache, Change, Context, Controller, EventRecord, Now, ObjectKey, Plan, Priority, TRANSACTION_BYTES, Watch, Write,
    WriteError, Written,
};

/// Queued keys with a transaction in flight: enough to fill one fsync, few enough that a leader that is losing its
/// quorum does not pile them up.
const MAX_IN_FLIGHT: usize = 64;
/// A transaction of at most this many writes is retried whole after a conflict.
pub const FEW_WRITES: usize = 16;
/// Reconciles per [`Engine::poll`]. A new leader has one for each object, and commits share the thread.
const RECONCILES_PER_POLL: usize = 256;

/// Writes to commit atomically.
#[derive(Debug)]
pub struct Transaction {
    /// Identifies it in [`Engine::on_done`].
    pub id: u64,
    /// The name of the controller that planned it.
    pub controller: &'static str,
    /// The writes.
    pub writes: Vec<Write>,
}

enum Origin {
    Queue(Request),
    Submitted(Request),
    Recorder,
}

struct InFlight {
    origin: Origin,
    events: Vec<EventRecord>,
    writes: usize,
    /// It has waited for a webhook, and no longer counts against [`MAX_IN_FLIGHT`].
    waited: bool,
}

/// A controller and its declarations.
struct Registration {
    controller: Box<dyn Controller>,
    index: usize,
    priority: Priority,
    watches: Vec<Watch>,
    feature_level: u32,
    needs_metadata: bool,
    started: bool,
}

impl Registration {
    fn context<'a>(&self, cache: &'a Cache, shared: &'a mut Shared, now: &'a Now) -> Context<'a> {
        Context { cache, now, shared, controller: self.index, priority: self.priority, urgent: true }
    }

    fn dispatch(&mut self, change: &Change, cx: &mut Context<'_>) {
        let mut watched = false;
        for watch in self.watches.iter().filter(|w| w.resource.is_none_or(|r| r == change.key.kind)) {
            watched = true;
            match &watch.route {
                Route::None => {}
                Route::Primary => {
                    let urgent = cx.urgent;
                    cx.urgent |= may_change_spec(change);
                    cx.enqueue(change.key.clone());
                    cx.urgent = urgent;
                }
                Route::Owner => self.owner_keys(change).for_each(|key| cx.enqueue(key)),
                Route::Mapped(map) => map(change, cx.cache).into_iter().for_each(|key| cx.enqueue(key)),
            }
        }
        if watched {
            self.controller.observe(change, cx);
        }
    }

    fn owner_keys(&self, change: &Change) -> impl Iterator<Item = ObjectKey> {
        let owners = change.old_meta.iter().chain(&change.new_meta).flat_map(|meta| &meta.owners);
        owners.filter_map(|owner| {
            let (kind, name) = (owner.resource?, owner.controller_name.clone()?);
            let primary = self.watches.iter().any(|w| w.resource == Some(kind) && matches!(w.route, Route::Primary));
            let namespace = if kind.namespaced() { change.key.namespace.clone() } else { "".into() };
            primary.then_some(ObjectKey { kind, namespace, name })
        })
    }
}

/// See the module.
///
/// A new engine is filled with [`Engine::load`] and then [`Engine::start`]ed. Kinds that are cached as metadata may
/// follow later, with [`Engine::complete`].
pub struct Engine {
    cache: Cache,
    controllers: Vec<Registration>,
    shared: Shared,
    /// `None` before [`Engine::start`].
    feature_level: Option<u32>,
    has_metadata: bool,
    in_flight: HashMap<u64, InFlight>,
    next_id: u64,
    queued_in_flight: usize,
    events_in_flight: bool,
    fenced: bool,
    /// The earliest time that a [`Controller::poll`] asked for, and whether it was due at once.
    wake_at: Option<Instant>,
    wake_now: bool,
    /// Write limits of keys whose last transaction was too large or met a conflict.
    write_limits: HashMap<Request, usize>,
    /// How often in a row webhooks or policies have refused a key. Writing the reason to its status must not end the
    /// backoff, because the reason can differ each time.
    denials: HashMap<Request, u32>,
    paused: Paused,
    pacer: CountPacer,
}

impl Engine {
    /// An engine for one leader's `term`. `seed` determines generated names.
    pub fn new(controllers: Vec<Box<dyn Controller>>, term: u64, seed: u64) -> Self {
        let mut cache = Cache::default();
        let register = |(index, controller): (usize, Box<dyn Controller>)| {
            let mut watches = controller.watches();
            let needs_metadata = watches.iter().any(|watch| watch.schema.is_none());
            watches.iter_mut().filter_map(|watch| watch.schema.take()).for_each(|schema| cache.register(schema));
            let levels = watches
                .iter()
                .filter(|watch| watch.required)
                .filter_map(|watch| watch.resource)
                .map(|kind| kind.info().feature_level);
            let feature_level = levels.max().unwrap_or(FIRST_FEATURE_LEVEL).max(controller.feature_level());
            let priority = controller.priority();
            Registration { controller, index, priority, watches, feature_level, needs_metadata, started: false }
        };
        let controllers = controllers.into_iter().enumerate().map(register).collect();
        let shared = Shared {
            queue: Queue::default(),
            recorder: Recorder::new(format!("{term:x}{:08x}", seed as u32)),
            rng: StdRng::seed_from_u64(seed),
            input_deadlines: HashMap::new(),
            submitted: Vec::new(),
            read_budget: ReadBudget::default(),
        };
        Self {
            cache,
            controllers,
            shared,
            feature_level: None,
            has_metadata: false,
            in_flight: HashMap::new(),
            next_id: 0,
            queued_in_flight: 0,
            events_in_flight: false,
            fenced: false,
            wake_at: None,
            wake_now: false,
            write_limits: HashMap::new(),
            denials: HashMap::new(),
            paused: Paused::default(),
            pacer: CountPacer::default(),
        }
    }

    /// The cache.
    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    #[doc(hidden)]
    pub fn into_cache(self) -> Cache {
        self.cache
    }

    /// The controller of this type, for tests and metrics.
    pub fn controller<C: Controller>(&self) -> Option<&C> {
        self.controllers.iter().find_map(|entry| (&*entry.controller as &dyn Any).downcast_ref())
    }

    /// The number of keys that are due.
    pub fn queued(&self) -> usize {
        self.shared.queue.len()
    }

    /// Whether a transaction was refused because the term is over, so that no other will succeed.
    pub fn fenced(&self) -> bool {
        self.fenced
    }

    /// Adds one object of the initial list.
    pub fn load(&mut self, object: &trellis_store::Versioned) -> Result<(), CacheError> {
        let Some(key) = ObjectKey::from_store(&object.key) else { return Ok(()) };
        self.cache.put(key, Some(object)).map(drop)
    }

    /// Starts the controllers that can run at this feature level. Call it once the typed kinds are loaded, and whenever
    /// the level may have risen. Returns whether it changed.
    pub fn start(&mut self, feature_level: u32, now: &Now) -> bool {
        let changed = self.feature_level.replace(feature_level) != Some(feature_level);
        if changed {
            self.cache.feature_level = feature_level;
            self.each_started(now, &mut |entry, cx| entry.controller.feature_level_changed(cx));
            self.start_controllers(now);
        }
        changed
    }

    /// Adds all remaining objects, as of the cache's revision, and starts the controllers that need them.
    pub fn complete(&mut self, metadata: MetadataCache, now: &Now) {
        self.cache.metadata = metadata;
        self.has_metadata = true;
        self.start_controllers(now);
    }

    fn start_controllers(&mut self, now: &Now) {
        for entry in &mut self.controllers {
            let synced = self.has_metadata || !entry.needs_metadata;
            if entry.started || !synced || Some(entry.feature_level) > self.feature_level {
                continue;
            }
            entry.started = true;
            tracing::debug!(controller = entry.controller.name(), "starting controller");
            let mut cx = entry.context(&self.cache, &mut self.shared, now);
            let kinds: BTreeSet<Resource> = entry.watches.iter().filter_map(|watch| watch.resource).collect();
            for change in kinds.into_iter().flat_map(|kind| self.cache.replay(kind)) {
                entry.dispatch(&change, &mut cx);
            }
            entry.controller.start(&mut cx);
        }
    }

    fn each_started(&mut self, now: &Now, call: &mut dyn FnMut(&mut Registration, &mut Context<'_>)) {
        for entry in self.controllers.iter_mut().filter(|entry| entry.started) {
            let mut cx = entry.context(&self.cache, &mut self.shared, now);
            call(entry, &mut cx);
        }
    }

    /// Applies one watch event.
    pub fn on_event(&mut self, event: &Event, now: &Now) -> Result<(), CacheError> {
        if let Some(change) = self.cache.apply(event)? {
            self.paused.release(&change, &self.cache).into_iter().for_each(|request| self.shared.queue.add(request));
            let urgent = is_node_loss(&change);
            self.each_started(now, &mut |entry, cx| {
                cx.urgent = urgent;
                entry.dispatch(&change, cx);
            });
        }
        Ok(())
    }

    /// Notes that all events up to `revision` have been applied.
    pub fn on_revision(&mut self, revision: u64) {
        self.cache.set_revision(revision);
        self.shared.queue.reached(revision);
    }

    /// Delivers an input to the running controllers.
    pub fn on_input(&mut self, input: &dyn Any, now: &Now) {
        self.shared.input_deadlines.remove(&(*input).type_id());
        self.each_started(now, &mut |entry, cx| entry.controller.input(input, cx));
    }

    /// When a controller wants a fresh input of this type.
    pub fn input_deadline(&self, input: TypeId) -> Option<Instant> {
        self.shared.input_deadlines.get(&input).copied()
    }

    /// Whether the last [`Engine::poll`] left work that is due.
    pub fn is_behind(&self) -> bool {
        self.wake_now || (self.queued_in_flight < MAX_IN_FLIGHT && !self.shared.queue.is_empty())
    }

    /// When the next [`Engine::poll`] is due if nothing else happens.
    pub fn next_deadline(&self, now: &Now) -> Option<Instant> {
        let queue = self.shared.queue.next_deadline(now.mono).filter(|_| self.queued_in_flight < MAX_IN_FLIGHT);
        queue.into_iter().chain(self.wake_at).min()
    }

    /// When the last key that waits for the read budget, or to write its counts, is due.
    #[doc(hidden)]
    pub fn delays_end(&self, now: &Now) -> Option<Instant> {
        self.shared.read_budget.delays_end(now.mono).max(self.pacer.held_until.filter(|at| *at > now.mono))
    }

    /// Reconciles a bounded number of due keys and returns the transactions to commit.
    pub fn poll(&mut self, now: &Now) -> Vec<Transaction> {
        self.poll_while(now, &|| true)
    }

    /// Like [`Engine::poll`], but stops after the first reconcile that leaves no time.
    pub(super) fn poll_while(&mut self, now: &Now, has_time: &dyn Fn() -> bool) -> Vec<Transaction> {
        let mut wake_at = None;
        self.each_started(now, &mut |entry, cx| wake_at = entry.controller.poll(cx).into_iter().chain(wake_at).min());
        (self.wake_at, self.wake_now) = (wake_at, wake_at.is_some_and(|at| at <= now.mono));
        let mut out = Vec::new();
        for _ in 0..RECONCILES_PER_POLL {
            if self.queued_in_flight >= MAX_IN_FLIGHT {
                break;
            }
            let Some(request) = self.shared.queue.pop(now.mono) else { break };
            out.extend(self.reconcile(request, now));
            if !has_time() {
                break;
            }
        }
        for (request, plan) in std::mem::take(&mut self.shared.submitted) {
            out.push(self.begin(Origin::Submitted(request), plan.writes, plan.events));
        }
        out.extend(self.flush_events(now));
        out
    }

    fn reconcile(&mut self, request: Request, now: &Now) -> Option<Transaction> {
        let entry = &mut self.controllers[request.controller];
        let may_pause = entry.controller.pauses_for_restore();
        if may_pause && self.paused.hold_key(&request, &self.cache) {
            self.shared.queue.done(&request, None, self.cache.revision());
            return None;
        }
        let mut cx = entry.context(&self.cache, &mut self.shared, now);
        let (read_before, counted_before) = (self.cache.objects_read(), self.cache.pods_counted());
        let mut plan = entry.controller.reconcile(&request.key, &mut cx);
        if let Some(at) = self.pacer.hold(&request, now.mono, || entry.controller.may_wait(&plan, &self.cache)) {
            plan.writes.clear();
            plan.requeue(at);
        }
        if request.priority != Priority::Critical {
            let objects = self.cache.objects_read() - read_before;
            let surcharge = write_surcharge(&plan, self.cache.pods_counted() - counted_before);
            self.shared.read_budget.charge(&request, objects + surcharge, now.mono);
        }
        if let Some(at) = plan.requeue_at {
            self.shared.queue.add_at(request.clone(), at);
        }
        if plan.splittable {
            plan.truncate(self.write_limits.get(&request).copied().unwrap_or(MAX_TRANSACTION_OPS), TRANSACTION_BYTES);
        }
        let is_empty = plan.writes.iter().all(|write| matches!(write, Write::Check { .. }));
        let is_held = may_pause && self.paused.hold_plan(&request, &plan, &self.cache);
        if is_empty || is_held || !self.guard_creations(&mut plan) {
            self.write_limits.remove(&request);
            self.denials.remove(&request);
            self.shared.queue.done(&request, None, self.cache.revision());
            return None;
        }
        self.queued_in_flight += 1;
        self.pacer.wrote(&request, now.mono);
        Some(self.begin(Origin::Queue(request), plan.writes, plan.events))
    }

    /// Makes creations conditional on their Namespace's revision, so that none lands after it starts terminating.
    /// Returns false if one already has.
    fn guard_creations(&self, plan: &mut Plan) -> bool {
        let created = plan.writes.iter().filter_map(|write| match write {
            Write::Create(object) if object.kind().namespaced() => Some(object.namespace()),
            _ => None,
        });
        let namespaces: BTreeSet<&str> = created.collect();
        let checks: Option<Vec<Write>> =
            namespaces.into_iter().map(|name| Some(self.cache.active_namespace(name)?.check())).collect();
        checks.map(|checks| plan.writes.extend(checks)).is_some()
    }

    fn flush_events(&mut self, now: &Now) -> Option<Transaction> {
        if self.events_in_flight || self.shared.recorder.is_empty() {
            return None;
        }
        let writes = self.shared.recorder.batch(now, |name| self.cache.active_namespace(name).is_some());
        self.events_in_flight = !writes.is_empty();
        self.events_in_flight.then(|| self.begin(Origin::Recorder, writes, Vec::new()))
    }

    fn begin(&mut self, origin: Origin, writes: Vec<Write>, events: Vec<EventRecord>) -> Transaction {
        self.next_id += 1;
        let controller = match &origin {
            Origin::Queue(request) | Origin::Submitted(request) => {
                self.controllers[request.controller].controller.name()
            }
            Origin::Recorder => "event-recorder",
        };
        self.in_flight.insert(self.next_id, InFlight { origin, events, writes: writes.len(), waited: false });
        Transaction { id: self.next_id, controller, writes }
    }

    /// Lets other keys proceed while a transaction waits for a webhook. There is at most one such transaction per key.
    pub(crate) fn on_waiting(&mut self, id: u64) {
        if let Some(InFlight { origin: Origin::Queue(_), waited: waited @ false, .. }) = self.in_flight.get_mut(&id) {
            *waited = true;
            self.queued_in_flight -= 1;
        }
    }

    /// Takes the result of a transaction.
    pub fn on_done(&mut self, id: u64, result: Written, now: &Now) {
        let Some(InFlight { origin, events, writes, waited }) = self.in_flight.remove(&id) else { return };
        self.fenced |= matches!(result, Written::Fenced);
        if matches!(result, Written::Done(_)) {
            self.shared.recorder.record(events);
        }
        let request = match origin {
            Origin::Queue(request) => {
                self.queued_in_flight -= usize::from(!waited);
                if waited && matches!(result, Written::Done(_)) {
                    self.denials.remove(&request);
                }
                self.requeue(&request, writes, &result, now);
                request
            }
            Origin::Submitted(request) => request,
            Origin::Recorder => {
                self.events_in_flight = false;
                if let Written::Conflict(..) | Written::Failed(_) = result {
                    tracing::debug!(?result, "events were not recorded");
                }
                return;
            }
        };
        let entry = &mut self.controllers[request.controller];
        let mut cx = entry.context(&self.cache, &mut self.shared, now);
        entry.controller.completed(&request.key, &result, &mut cx);
    }

    fn requeue(&mut self, request: &Request, writes: usize, result: &Written, now: &Now) {
        let (controller, key) = (self.controllers[request.controller].controller.name(), &request.key);
        let queue = &mut self.shared.queue;
        match result {
            Written::Done(revision) => {
                let limit = self.write_limits.remove(request);
                let may_be_split = limit.is_some() || writes > FEW_WRITES;
                if let Some(limit) = limit.filter(|n| n * 2 < MAX_TRANSACTION_OPS) {
                    self.write_limits.insert(request.clone(), limit * 2);
                }
                // Continues a plan that was split; otherwise the next one is empty.
                self.shared.enqueue(request.clone(), may_be_split, now);
                self.shared.queue.done(request, Some(*revision), self.cache.revision());
            }
            Written::Conflict(write, why) => {
                tracing::debug!(controller, %key, write, %why, "conflict; retrying");
                if writes > FEW_WRITES {
                    // A retry of all writes would probably conflict again; those before this one would have passed.
                    self.write_limits.insert(request.clone(), (*write).max(1));
                }
                queue.failed(request, now.mono);
            }
            Written::Fenced => queue.failed(request, now.mono),
            Written::Failed(error @ WriteError::NotCommitted { .. }) => {
                // Every key sees this during an outage, which the Raft layer reports once.
                tracing::debug!(controller, %key, %error, "transaction failed");
                queue.unwritten(request, now.mono);
            }
            Written::Failed(error) => {
                tracing::warn!(controller, %key, %error, "transaction failed");
                let limit = match error {
                    WriteError::TooLarge { writes, .. } => Some((writes / 2).max(1)),
                    // A quota may have room for some of the objects.
                    WriteError::Refused { .. } => Some(1),
                    _ => None,
                };
                self.write_limits.extend(limit.map(|limit| (request.clone(), limit)));
                if let WriteError::Refused { source: ApiError::Denied(_), .. } = error {
                    let denials = self.denials.entry(request.clone()).or_default();
                    queue.failed_after(request, *denials, now.mono);
                    *denials = denials.saturating_add(1);
                } else {
                    queue.failed(request, now.mono);
                }
            }
        }
    }
}
