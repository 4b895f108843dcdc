//! The scheduler's state machine; see the module above for its diagram.
//!
//! Costs, N nodes, W waiting Pods: a changed Pod or Node O(log n); a class of equivalent Pods O(N), and each of its
//! Pods O(log N); any other Pod O(N), of which at most [`feasible_limit`] are scored; a node that changed in favour of
//! Pods O(W).

mod budget;
mod choice;
mod preemption;
mod spares;
mod vacancies;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};

use self::budget::ConditionBudget;
pub(crate) use self::vacancies::Vacancies;
use super::explain::explain;
use super::filter;
use super::images::NodeImages;
use super::node::{NodeInfo, Offer};
use super::pod::{PodInfo, PodKey};
use super::ranking::Rankings;
use super::rules::Labels;
use super::score::score;
use super::topology::{Nodes, Placement, Topology};
use crate::reconcile::Item;
use crate::storage::Rival;

/// After nodes changed, how long until the conditions of waiting Pods are brought up to date:
/// long enough for a burst of changes to count once.
const REFRESH_AFTER: Duration = Duration::from_secs(1);
/// Waiting Pods whose conditions are brought up to date at a time.
const REFRESH_BATCH: usize = 200;

/// What the machine wants written.
#[derive(Debug, Clone)]
pub enum Decision {
    /// Bind it. The machine counts it as bound until [`Scheduler::bind_failed`].
    Bind {
        /// The Pod.
        pod: Arc<PodInfo>,
        /// The node.
        node: Arc<str>,
    },
    /// Delete Pods to make room for it.
    Preempt {
        /// The Pod.
        pod: Arc<PodInfo>,
        /// The node that is nominated for it.
        node: Arc<str>,
        /// The Pods to delete; none if enough are terminating already.
        victims: Vec<Arc<PodInfo>>,
    },
    /// Say why it waits.
    Unschedulable {
        /// The Pod.
        pod: Arc<PodInfo>,
        /// The message of its PodScheduled condition.
        message: String,
    },
}

/// Orders Pods that want a node: the more important first, then the one that came first.
type Turn = (Reverse<i32>, u64, PodKey);

#[derive(Debug, Clone, PartialEq)]
enum State {
    /// Not this scheduler's business.
    Idle,
    /// In `active`.
    Active(u64),
    /// In `waiting`; the message that was decided last.
    Waiting(u64, Arc<str>),
    /// Counted on a node, not yet seen there.
    Assumed(u64, Arc<str>),
    /// Seen bound, counted on the node.
    Placed(Arc<str>),
}

/// Which waiting Pods must be tried on every node, because a change on one node can admit them to another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Retry {
    #[default]
    None,
    WithRules,
    All,
}

#[derive(Debug)]
struct Entry {
    info: Arc<PodInfo>,
    state: State,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Scheduler {
    nodes: Vec<NodeInfo>,
    by_name: HashMap<Arc<str>, usize>,
    pods: HashMap<PodKey, Entry>,
    active: BTreeSet<Turn>,
    waiting: BTreeSet<Turn>,
    /// Nodes that changed in favour of waiting Pods.
    better: BTreeSet<Arc<str>>,
    retry: Retry,
    /// The waiting Pods that have affinity or spread rules.
    waiting_with_rules: BTreeSet<PodKey>,
    topology: Topology,
    /// How many Pods of each priority are on a node.
    priorities: BTreeMap<i32, usize>,
    /// Preemptors, and the node on which room is reserved for each.
    nominations: HashMap<PodKey, (Arc<PodInfo>, Arc<str>)>,
    refresh_at: Option<Instant>,
    refresh: VecDeque<PodKey>,
    budget: ConditionBudget,
    sequence: u64,
    /// Where the search for nodes begins: equal nodes take turns.
    rotation: usize,
    rankings: Rankings,
    /// How often a node was evaluated for a Pod.
    scored: u64,
    /// Some Node has listed images.
    knows_images: bool,
}

impl Scheduler {
    /// Nothing known yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// A Pod changed; `None`: it is gone.
    pub fn pod_changed(&mut self, key: &PodKey, item: Option<&Arc<Item<Pod>>>, now: Instant) {
        self.pod_info_changed(key, item.map(PodInfo::new), now);
    }

    /// Like [`Scheduler::pod_changed`], for a Pod whose requirements also depend on other objects.
    pub(crate) fn pod_info_changed(&mut self, key: &PodKey, info: Option<PodInfo>, now: Instant) {
        let info = info.map(Arc::new);
        let old = self.pods.remove(key);
        let Some(info) = info else {
            if let Some(entry) = old {
                self.leave(&entry);
            }
            return;
        };
        let state = match old {
            // The same Pod, still without node: keep its turn, its message, its assumed node.
            Some(entry) if entry.info.uid == info.uid && info.pending => self.still_pending(entry, &info),
            // It is counted there already, and only its status changed, as a rule: whoever waits need not try that node
            // again.
            Some(Entry { info: before, state: State::Assumed(_, node) | State::Placed(node) })
                if info.counts && info.node.as_ref() == Some(&node) && before.same_needs(&info) =>
            {
                State::Placed(node)
            }
            old => {
                if let Some(entry) = &old {
                    self.leave(entry);
                }
                self.enter(&info)
            }
        };
        if matches!(state, State::Active(_)) && self.nodes.is_empty() {
            self.refresh_at.get_or_insert(now + REFRESH_AFTER);
        }
        self.pods.insert(key.clone(), Entry { info, state });
    }

    pub(super) fn knows_images(&self) -> bool {
        self.knows_images
    }

    pub(super) fn pod_count(&self) -> usize {
        self.pods.len()
    }

    /// A Node changed; `None`: it is gone.
    pub fn node_changed(&mut self, name: &Arc<str>, node: Option<&Node>, now: Instant) {
        let offer = node.map(Offer::read);
        let index = match self.by_name.get(name) {
            Some(i) => *i,
            None if offer.is_none() => return,
            None => self.new_node(name),
        };
        let images = node.map(NodeImages::read).unwrap_or_default();
        if *self.nodes[index].images != images {
            self.nodes[index].images = Arc::new(images);
            self.rankings.images_changed(index);
            self.knows_images = true;
        }
        if self.nodes[index].offer == offer {
            return;
        }
        if offer.is_some() {
            self.better.insert(name.clone());
        }
        // Its labels define domains, and a lost node's Pods no longer count.
        let topology = |offer: &Option<Offer>| offer.as_ref().map(|offer| (offer.labels.clone(), offer.lost));
        let moved = topology(&self.nodes[index].offer) != topology(&offer);
        self.widen_retry(if moved { Retry::All } else { Retry::WithRules });
        self.nodes[index].offer = offer;
        self.rankings.clear();
        self.forget_if_empty(name);
        if !self.waiting.is_empty() {
            self.refresh_at.get_or_insert(now + REFRESH_AFTER);
        }
    }

    /// A Namespace's labels changed; `None`: it is gone.
    pub fn namespace_changed(&mut self, name: &Arc<str>, labels: Option<Labels>) {
        let old = match labels.clone() {
            Some(labels) => self.topology.namespaces.insert(name.clone(), labels),
            None => self.topology.namespaces.remove(name),
        };
        if old != labels {
            self.rankings.clear();
        }
        if old.is_some() && old != labels {
            self.widen_retry(Retry::All);
        }
    }

    /// Decides about at most `max` Pods.
    pub fn schedule(&mut self, max: usize, now: Instant) -> Vec<Decision> {
        let mut out = Vec::new();
        self.retry_waiting(max, &mut out, now);
        let mut looked = 0;
        while out.len() < max
            && looked < max
            && let Some((priority, seq, key)) = self.active.pop_first()
        {
            looked += 1;
            let Some(info) = self.pods.get(&key).map(|e| e.info.clone()) else { continue };
            if let Some(index) = self.choose(&info) {
                out.push(self.assume(info, seq, index, now));
                continue;
            }
            self.waiting.insert((priority, seq, key.clone()));
            self.waiting_with_rules.extend((!info.rules.is_empty()).then(|| key.clone()));
            if let Some(preemption) = self.preempt(&info) {
                out.push(preemption);
                self.set_state(&key, State::Waiting(seq, Arc::from("")));
                self.refresh_at.get_or_insert(now + REFRESH_AFTER);
                continue;
            }
            if !self.budget.take(now) {
                self.set_state(&key, State::Waiting(seq, Arc::from("")));
                self.refresh.push_back(key);
                continue;
            }
            let message = self.explain(&info);
            self.set_state(&key, State::Waiting(seq, Arc::from(message.as_str())));
            out.push(Decision::Unschedulable { pod: info, message });
        }
        self.refresh_conditions(max, now, &mut out);
        out
    }

    /// Whether [`Scheduler::schedule`] has something to decide now.
    pub(crate) fn has_work(&self, now: Instant) -> bool {
        !self.active.is_empty()
            || ((!self.better.is_empty() || self.retry != Retry::None) && !self.waiting.is_empty())
            || (!self.refresh.is_empty() && self.budget.left(now) > 0)
            || (self.refresh_at.is_some_and(|t| t <= now) && !self.waiting.is_empty())
    }

    /// When it will have something to decide by time alone.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let refill = if self.refresh.is_empty() { None } else { self.budget.refill_at };
        let refresh = if self.waiting.is_empty() { None } else { self.refresh_at };
        refill.into_iter().chain(refresh).min()
    }

    /// A binding was not written: the Pod's turn comes again. `stale`: the version that turned
    /// out to be old; the Pod then waits for the newer one, which the cache is about to bring.
    pub(crate) fn bind_failed(&mut self, key: &PodKey, stale: Option<u64>) {
        let Some(entry) = self.pods.get(key) else { return };
        let State::Assumed(seq, node) = entry.state.clone() else { return };
        let info = entry.info.clone();
        self.unaccount(&node, &info);
        if stale == Some(info.item.revision) {
            self.set_state(key, State::Idle);
        } else {
            self.active.insert((Reverse(info.priority), seq, key.clone()));
            self.set_state(key, State::Active(seq));
        }
    }

    /// The condition of a waiting Pod was not written: decide it again.
    pub(crate) fn condition_failed(&mut self, key: &PodKey) {
        if let Some(entry) = self.pods.get_mut(key)
            && let State::Waiting(_, told) = &mut entry.state
        {
            *told = Arc::from("");
            self.refresh.push_back(key.clone());
        }
    }

    /// Pods without a node that fits.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Whether this Pod is waiting.
    #[cfg(test)]
    pub(super) fn is_waiting(&self, key: &PodKey) -> bool {
        self.pods.get(key).is_some_and(|e| matches!(e.state, State::Waiting(..)))
    }

    /// A node's account, for tests and metrics.
    pub fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.by_name.get(name).and_then(|i| self.nodes.get(*i))
    }

    fn still_pending(&mut self, entry: Entry, info: &Arc<PodInfo>) -> State {
        let same = entry.info.same_needs(info);
        match entry.state {
            // Its binding was made from an older version and will be refused; until then the
            // account holds what was assumed.
            State::Assumed(seq, node) => {
                if !same {
                    self.unaccount(&node, &entry.info);
                    self.account(&node, info);
                }
                State::Assumed(seq, node)
            }
            state @ State::Active(_) if entry.info.priority == info.priority => state,
            state @ State::Waiting(..) if same => state,
            _ => {
                self.leave(&entry);
                self.enter(info)
            }
        }
    }

    fn enter(&mut self, info: &Arc<PodInfo>) -> State {
        if info.pending {
            self.sequence += 1;
            self.active.insert((Reverse(info.priority), self.sequence, info.key.clone()));
            return State::Active(self.sequence);
        }
        match &info.node {
            Some(node) if info.counts => {
                self.account(node, info);
                State::Placed(node.clone())
            }
            _ => State::Idle,
        }
    }

    fn leave(&mut self, entry: &Entry) {
        let turn = |seq: u64| (Reverse(entry.info.priority), seq, entry.info.key.clone());
        match &entry.state {
            State::Idle => {}
            State::Active(seq) => {
                self.active.remove(&turn(*seq));
            }
            State::Waiting(seq, _) => {
                self.waiting.remove(&turn(*seq));
                self.waiting_with_rules.remove(&entry.info.key);
                self.withdraw_nomination(&entry.info.key);
            }
            State::Assumed(_, node) | State::Placed(node) => {
                let node = node.clone();
                self.unaccount(&node, &entry.info);
            }
        }
    }

    fn retry_waiting(&mut self, max: usize, out: &mut Vec<Decision>, now: Instant) {
        let (better, retry) = (std::mem::take(&mut self.better), std::mem::take(&mut self.retry));
        if (better.is_empty() && retry == Retry::None) || self.waiting.is_empty() {
            return;
        }
        let candidates: Vec<usize> = better.iter().filter_map(|n| self.by_name.get(n).copied()).collect();
        let turns: Vec<Turn> = self.waiting.iter().cloned().collect();
        // The last Pod that fitted nowhere since the last binding.
        let mut refused: Option<Arc<PodInfo>> = None;
        for turn in turns {
            if out.len() >= max {
                // The rest is tried in the next call.
                self.better.extend(better);
                self.retry = self.retry.max(retry);
                return;
            }
            let Some(info) = self.pods.get(&turn.2).map(|e| e.info.clone()) else { continue };
            if refused.as_ref().is_some_and(|other| self.same_outcome(&info, other)) {
                continue;
            }
            let best = if retry == Retry::All || !info.rules.is_empty() {
                self.choose(&info)
            } else {
                let placement = self.placement(&info);
                let fitting = candidates.iter().copied().filter(|i| self.fits(&info, &placement, *i));
                fitting.min_by_key(|i| score(&info, &placement, &self.nodes[*i]))
            };
            refused = best.is_none().then(|| info.clone());
            if let Some(index) = best {
                self.waiting.remove(&turn);
                self.waiting_with_rules.remove(&turn.2);
                out.push(self.assume(info, turn.1, index, now));
            }
        }
        if !self.waiting.is_empty() {
            self.refresh_at.get_or_insert(now + REFRESH_AFTER);
        }
    }

    /// Whether the filters' results for one Pod hold for the other. A nomination treats its own Pod differently.
    fn same_outcome(&self, pod: &PodInfo, other: &PodInfo) -> bool {
        self.nominations.is_empty() && pod.is_equivalent(other)
    }

    fn widen_retry(&mut self, scope: Retry) {
        let concerned =
            if scope == Retry::All { !self.waiting.is_empty() } else { !self.waiting_with_rules.is_empty() };
        if concerned {
            self.retry = self.retry.max(scope);
        }
    }

    fn placement(&self, pod: &PodInfo) -> Placement {
        Placement::new(pod, &self.topology, Nodes { list: &self.nodes, by_name: &self.by_name })
    }

    /// A node with the room that is reserved on it for other Pods that are at least as important.
    fn seen_by(&self, pod: &PodInfo, index: usize) -> Cow<'_, NodeInfo> {
        let mut node = Cow::Borrowed(&self.nodes[index]);
        for (other, nominated) in self.nominations.values() {
            if *nominated == node.name && other.key != pod.key && other.priority >= pod.priority {
                node.to_mut().add(other);
            }
        }
        node
    }

    fn fits(&self, pod: &PodInfo, placement: &Placement, index: usize) -> bool {
        if self.claim_holder(pod).is_some() {
            return false;
        }
        let node = self.seen_by(pod, index);
        if self.volume_host(pod).is_some_and(|host| *host != node.name) {
            return false;
        }
        filter::fits(pod, &node) && node.offer.as_ref().is_some_and(|offer| placement.refusal(&offer.labels).is_none())
    }

    /// The Pod that has one of this Pod's ReadWriteOncePod claims. A candidate for preemption is not in its node's
    /// account while it is being considered.
    fn claim_holder<'a>(&self, pod: &'a PodInfo) -> Option<&'a Rival> {
        pod.volumes.rivals().iter().find(|rival| match self.pods.get(&rival.pod).map(|entry| &entry.state) {
            Some(State::Assumed(_, node) | State::Placed(node)) => {
                self.node(node).is_some_and(|node| node.names.contains(&rival.pod))
            }
            _ => false,
        })
    }

    /// For a replacement, the node to which another Pod has already taken a single-node volume that they share.
    fn volume_host(&self, pod: &PodInfo) -> Option<&Arc<str>> {
        if !pod.is_replacement {
            return None;
        }
        let mut hosts = pod.volumes.companions().iter().filter_map(|key| match &self.pods.get(key)?.state {
            State::Assumed(_, node) | State::Placed(node) => Some(node),
            _ => None,
        });
        hosts.find(|name| self.node(name).and_then(|node| node.offer.as_ref()).is_some_and(|offer| !offer.lost))
    }

    fn explain(&self, pod: &PodInfo) -> String {
        if let Some(host) = self.volume_host(pod) {
            let total = self.nodes.iter().filter(|node| node.offer.is_some()).count();
            return format!(
                "0/{total} nodes are available: the Pod shares a single-node volume with a Pod on node {host}, which \
                 cannot run it too."
            );
        }
        if let Some(Rival { pod: (_, holder), claim }) = self.claim_holder(pod) {
            let total = self.nodes.iter().filter(|node| node.offer.is_some()).count();
            return format!(
                "0/{total} nodes are available: persistentvolumeclaim {claim:?} has access mode ReadWriteOncePod and \
                 is used by Pod {holder:?}."
            );
        }
        explain(pod, &self.placement(pod), (0..self.nodes.len()).map(|index| self.seen_by(pod, index)))
    }

    fn refresh_conditions(&mut self, max: usize, now: Instant, out: &mut Vec<Decision>) {
        if self.refresh_at.is_some_and(|t| t <= now) {
            self.refresh_at = None;
            self.refresh = self.waiting.iter().map(|(_, _, k)| k.clone()).collect();
        }
        let room = max.saturating_sub(out.len()).min(REFRESH_BATCH);
        let mut explained: Option<(Arc<PodInfo>, String)> = None;
        for _ in 0..room {
            if self.budget.left(now) == 0 {
                return;
            }
            let Some(key) = self.refresh.pop_front() else { return };
            let Some(entry) = self.pods.get(&key) else { continue };
            let State::Waiting(seq, told) = &entry.state else { continue };
            let (seq, told, info) = (*seq, told.clone(), entry.info.clone());
            if let Some(preemption) = self.preempt(&info) {
                out.push(preemption);
                self.refresh_at.get_or_insert(now + REFRESH_AFTER);
                continue;
            }
            let known = explained.take().filter(|(other, _)| self.same_outcome(&info, other));
            let message = known.map_or_else(|| self.explain(&info), |(_, message)| message);
            explained = self.nominations.is_empty().then(|| (info.clone(), message.clone()));
            if *told != *message {
                self.budget.take(now);
                self.set_state(&key, State::Waiting(seq, Arc::from(message.as_str())));
                out.push(Decision::Unschedulable { pod: info, message });
            }
        }
    }

    fn assume(&mut self, pod: Arc<PodInfo>, seq: u64, index: usize, now: Instant) -> Decision {
        let node = self.nodes[index].name.clone();
        self.withdraw_nomination(&pod.key);
        self.account(&node, &pod);
        // A more important Pod may be able to preempt this one once it is bound.
        if self.waiting.first().is_some_and(|(Reverse(priority), ..)| *priority > pod.priority) {
            self.refresh_at.get_or_insert(now + REFRESH_AFTER);
        }
        self.set_state(&pod.key, State::Assumed(seq, node.clone()));
        Decision::Bind { pod, node }
    }

    fn account(&mut self, node: &Arc<str>, pod: &PodInfo) {
        let index = match self.by_name.get(node) {
            Some(i) => *i,
            None => self.new_node(node),
        };
        self.add_to(index, pod);
        self.widen_retry(Retry::WithRules);
    }

    fn add_to(&mut self, index: usize, pod: &PodInfo) {
        self.nodes[index].add(pod);
        self.topology.count(pod, &self.nodes[index].name, 1);
        self.rankings.pod_moved(pod, &self.nodes, index, 1, &self.topology);
        *self.priorities.entry(pod.priority).or_default() += 1;
    }

    fn remove_from(&mut self, index: usize, pod: &PodInfo) {
        self.nodes[index].remove(pod);
        self.topology.count(pod, &self.nodes[index].name, -1);
        self.rankings.pod_moved(pod, &self.nodes, index, -1, &self.topology);
        if let Some(count) = self.priorities.remove(&pod.priority).filter(|count| *count > 1) {
            self.priorities.insert(pod.priority, count - 1);
        }
    }

    fn unaccount(&mut self, node: &Arc<str>, pod: &PodInfo) {
        if let Some(i) = self.by_name.get(node).copied() {
            self.remove_from(i, pod);
            let frees_other_nodes = !pod.rules.anti_affinity.is_empty() || !pod.volumes.rivals().is_empty();
            self.widen_retry(if frees_other_nodes { Retry::All } else { Retry::WithRules });
            self.better.insert(node.clone());
            self.forget_if_empty(node);
        }
    }

    fn new_node(&mut self, name: &Arc<str>) -> usize {
        self.rankings.clear();
        self.nodes.push(NodeInfo::new(name.clone()));
        self.by_name.insert(name.clone(), self.nodes.len() - 1);
        self.nodes.len() - 1
    }

    fn forget_if_empty(&mut self, name: &str) {
        let Some(index) = self.by_name.get(name).copied() else { return };
        if self.nodes[index].offer.is_some() || self.nodes[index].pods > 0 {
            return;
        }
        self.by_name.remove(name);
        self.better.remove(name);
        self.rankings.clear();
        self.nodes.swap_remove(index);
        if let Some(moved) = self.nodes.get(index) {
            self.by_name.insert(moved.name.clone(), index);
        }
    }

    fn set_state(&mut self, key: &PodKey, state: State) {
        if let Some(entry) = self.pods.get_mut(key) {
            entry.state = state;
        }
    }
}

/// How many nodes that fit are enough: all of up to 100, of more a share that shrinks to 5 %
/// (Kubernetes' percentageOfNodesToScore).
pub(crate) fn feasible_limit(nodes: usize) -> usize {
    if nodes <= 100 {
        return nodes;
    }
    let percent = 50_usize.saturating_sub(nodes / 125).max(5);
    (nodes * percent / 100).max(100)
}
