//! Start-time fair queuing of request steps, first between classes and then between the clients of a class.
//!
//! A step is one poll of a request. Its cost is known only afterwards, and advances the virtual time of its client and
//! class; the least virtual time goes next. Steps run in rounds with a time budget. While the budget lasts and nothing
//! waits, a step runs at once. No I/O and no clock: `W` is whatever wakes a waiting step.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use super::MAX_CALLS;
use super::class::{Class, Client};

/// A client may always have this many steps waiting, until [`Config::max_wait`]. One stream of writes has no more.
pub(super) const GUARANTEED_LENGTH: usize = 128;
/// The most steps that one round wakes.
const MAX_GRANTS: usize = 256;
/// How far a round may exceed [`Config::budget`] to match the work outside the queue.
const MAX_BUDGET_FACTOR: u32 = 16;
/// Looking for requests to shed visits every waiting client.
const SHED_PERIOD: Duration = Duration::from_millis(50);
/// A client's virtual time outlives its requests, or sending them one by one would erase its debt.
const LINGER: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub(super) struct Config {
    /// A round starts no more steps once they have taken this long.
    pub budget: Duration,
    /// The longest wait in a queue of more than [`GUARANTEED_LENGTH`]. It does not apply to nodes.
    pub excess_wait: Duration,
    pub max_wait: Duration,
}

/// What becomes of a waiting step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The first of its round. It runs even if others were polled earlier and used up the budget.
    Run,
    /// Otherwise it queues again, at its old position.
    RunWithinBudget,
    Shed,
}

/// A client's queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlowId(u64);

/// Since when a step has waited, and a tiebreaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position(Instant, u64);

#[derive(Debug)]
struct Flow<W> {
    client: Client,
    requests: usize,
    lingering: bool,
    virtual_time: Duration,
    /// A moving average.
    step_cost: Duration,
    sheddable: BTreeMap<Position, W>,
    /// Steps of requests that may have had an effect already.
    committed: BTreeMap<Position, W>,
}

impl<W> Flow<W> {
    fn len(&self) -> usize {
        self.sheddable.len() + self.committed.len()
    }

    fn oldest(&self) -> Option<Position> {
        self.sheddable.keys().next().into_iter().chain(self.committed.keys().next()).min().copied()
    }

    fn overdue(&self, config: &Config, now: Instant) -> Option<Position> {
        let is_excess = self.len() > GUARANTEED_LENGTH && self.client.class != Class::Nodes;
        let limit = if is_excess { config.excess_wait } else { config.max_wait };
        self.sheddable.keys().next().copied().filter(|oldest| now.saturating_duration_since(oldest.0) >= limit)
    }
}

#[derive(Debug, Default)]
struct ClassState {
    virtual_time: Duration,
    /// The latest start time of a step of this class. An idle client catches up to it, and so saves no credit.
    floor: Duration,
    /// The clients that wait, by virtual time.
    waiting: BTreeSet<(Duration, FlowId)>,
}

#[derive(Debug)]
pub(super) struct Queue<W> {
    config: Config,
    ids: HashMap<Client, FlowId>,
    flows: BTreeMap<FlowId, Flow<W>>,
    lingering: VecDeque<(Instant, FlowId)>,
    classes: [ClassState; Class::ALL.len()],
    /// Like [`ClassState::floor`], for the classes.
    floor: Duration,
    /// Of the current round.
    budget: Duration,
    spent: Duration,
    /// `None` if nothing waited then.
    round_started: Option<Instant>,
    next_shed: Option<Instant>,
    last_number: u64,
}

impl<W> Queue<W> {
    pub fn new(config: Config) -> Self {
        Self {
            config,
            ids: HashMap::new(),
            flows: BTreeMap::new(),
            lingering: VecDeque::new(),
            classes: Default::default(),
            floor: Duration::ZERO,
            budget: config.budget,
            spent: Duration::ZERO,
            round_started: None,
            next_shed: None,
            last_number: 0,
        }
    }

    /// Registers a request. The ID is valid until the matching [`Queue::leave`].
    pub fn join(&mut self, client: &Client) -> FlowId {
        let id = self.ids.get(client).copied().unwrap_or_else(|| {
            self.last_number += 1;
            self.ids.insert(client.clone(), FlowId(self.last_number));
            FlowId(self.last_number)
        });
        let flow = self.flows.entry(id).or_insert_with(|| Flow {
            client: client.clone(),
            requests: 0,
            lingering: false,
            virtual_time: Duration::ZERO,
            step_cost: Duration::ZERO,
            sheddable: BTreeMap::new(),
            committed: BTreeMap::new(),
        });
        flow.requests += 1;
        id
    }

    pub(crate) fn leave(&mut self, id: FlowId, now: Instant) {
        let Some(flow) = self.flows.get_mut(&id) else { return };
        flow.requests -= 1;
        if flow.requests == 0 && !flow.lingering {
            flow.lingering = true;
            self.lingering.push_back((now + LINGER, id));
        }
        while let Some((_, id)) = self.lingering.pop_front_if(|(until, _)| *until <= now) {
            let Some(flow) = self.flows.get_mut(&id) else { continue };
            flow.lingering = false;
            if flow.requests == 0 {
                self.ids.remove(&flow.client);
                self.flows.remove(&id);
            }
        }
    }

    pub fn client(&self, id: FlowId) -> Option<&Client> {
        self.flows.get(&id).map(|flow| &flow.client)
    }

    pub fn is_empty(&self) -> bool {
        self.classes.iter().all(|class| class.waiting.is_empty())
    }

    /// Whether a step may run now. `verdict` is `None` for one that has not waited.
    pub fn try_start(&mut self, id: FlowId, verdict: Option<Verdict>) -> bool {
        let has_budget = self.spent < self.budget;
        let may_run = match verdict {
            Some(Verdict::Run) => true,
            Some(Verdict::RunWithinBudget) => has_budget,
            Some(Verdict::Shed) => false,
            None => has_budget && self.is_empty(),
        };
        if may_run {
            self.update(id, |flow, class, floor| {
                class.floor = class.floor.max(flow.virtual_time);
                *floor = class.virtual_time.max(*floor);
            });
        }
        may_run
    }

    pub fn finish(&mut self, id: FlowId, cost: Duration) {
        if let Some(flow) = self.flows.get_mut(&id) {
            flow.step_cost = (3 * flow.step_cost + cost) / 4;
        }
        self.charge(id, cost);
    }

    /// For work outside a step.
    pub(crate) fn charge(&mut self, id: FlowId, cost: Duration) {
        self.spent += cost;
        self.update(id, |flow, class, _| {
            flow.virtual_time += cost;
            class.virtual_time += cost / flow.client.class.weight();
        });
    }

    /// Queues a step that has waited since `since`. `None` if it is sheddable and its client's queue is full.
    pub fn push(&mut self, id: FlowId, since: Instant, sheddable: bool, waker: W) -> Option<Position> {
        self.last_number += 1;
        let position = Position(since, self.last_number);
        self.update(id, |flow, _, _| {
            if sheddable && flow.len() >= MAX_CALLS {
                return None;
            }
            let steps = if sheddable { &mut flow.sheddable } else { &mut flow.committed };
            steps.insert(position, waker);
            Some(position)
        })?
    }

    pub fn remove(&mut self, id: FlowId, position: Position) -> Option<W> {
        self.update(id, |flow, _, _| flow.sheddable.remove(&position).or_else(|| flow.committed.remove(&position)))?
    }

    /// Starts a round, and returns the steps to wake, in order. One that is never polled holds up nothing.
    pub(crate) fn next_round(&mut self, now: Instant) -> Vec<(W, Verdict)> {
        // Receiving and authenticating a flood happens outside the queue, and must not get more than half of the time.
        let elapsed = self.round_started.map_or(Duration::ZERO, |started| now.saturating_duration_since(started));
        self.budget =
            elapsed.saturating_sub(self.spent).clamp(self.config.budget, self.config.budget * MAX_BUDGET_FACTOR);
        self.spent = Duration::ZERO;
        self.round_started = (!self.is_empty()).then_some(now);
        let (mut verdicts, mut expected) = (Vec::new(), Duration::ZERO);
        while verdicts.len() < MAX_GRANTS
            && let Some((id, flow)) = self.next_flow()
        {
            // The runtime may poll them in any order, so a later step must not crowd out an earlier one.
            expected += flow.step_cost;
            if expected > self.budget && !verdicts.is_empty() {
                break;
            }
            let Some(waker) = flow.oldest().and_then(|position| self.remove(id, position)) else { break };
            verdicts.push((waker, if verdicts.is_empty() { Verdict::Run } else { Verdict::RunWithinBudget }));
        }
        if self.next_shed.is_none_or(|at| at <= now) {
            self.next_shed = Some(now + SHED_PERIOD);
            self.shed(now, &mut verdicts);
        }
        verdicts
    }

    fn next_flow(&self) -> Option<(FlowId, &Flow<W>)> {
        let busy = self.classes.iter().filter(|class| !class.waiting.is_empty());
        let &(_, id) = busy.min_by_key(|class| class.virtual_time)?.waiting.first()?;
        Some((id, self.flows.get(&id)?))
    }

    fn shed(&mut self, now: Instant, verdicts: &mut Vec<(W, Verdict)>) {
        let waiting: Vec<FlowId> = self.classes.iter().flat_map(|class| &class.waiting).map(|(_, id)| *id).collect();
        for id in waiting {
            while let Some(position) = self.flows.get(&id).and_then(|flow| flow.overdue(&self.config, now)) {
                verdicts.extend(self.remove(id, position).map(|waker| (waker, Verdict::Shed)));
            }
        }
    }

    /// Changes a flow, its class and the floor of the classes, and keeps [`ClassState::waiting`] in step.
    fn update<T>(
        &mut self,
        id: FlowId,
        change: impl FnOnce(&mut Flow<W>, &mut ClassState, &mut Duration) -> T,
    ) -> Option<T> {
        let flow = self.flows.get_mut(&id)?;
        let class = &mut self.classes[flow.client.class as usize];
        if class.waiting.is_empty() {
            class.virtual_time = class.virtual_time.max(self.floor);
        }
        if flow.len() == 0 {
            flow.virtual_time = flow.virtual_time.max(class.floor);
        } else {
            class.waiting.remove(&(flow.virtual_time, id));
        }
        let result = change(flow, class, &mut self.floor);
        if flow.len() > 0 {
            class.waiting.insert((flow.virtual_time, id));
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests;
