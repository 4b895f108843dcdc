//! Finds the shortest cycle of each class.
//!
//! Whether an isolation level is violated follows from strongly connected components, in linear time. Only the search
//! for shorter examples, and for further classes, has a budget.

use std::collections::{BTreeMap, HashMap, VecDeque, hash_map::Entry};

use super::graph::{Edge, Graph, Reason, components};
use crate::{
    history::{Completion, Operation},
    result::Anomaly,
};

/// Short cycles are cheap to find, so the whole history is searched for them first.
const LENGTH_LIMITS: [usize; 4] = [2, 4, 16, usize::MAX];
/// For one class and length limit. A search that has begun is finished.
const MAX_EDGE_VISITS: usize = 2_000_000;

/// The edges that a path may use.
#[derive(Clone, Copy, PartialEq)]
enum Allowed {
    Writes,
    WritesAndReads,
    /// Snapshot isolation forbids exactly these cycles (Cerone and Gotsman, "Analysing Snapshot Isolation").
    NoAdjacentAntiDependencies,
    All,
}

/// A node, and whether the next edge must not be an anti-dependency.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State(usize);

impl State {
    fn new(node: usize, is_restricted: bool) -> Self {
        Self(2 * node + usize::from(is_restricted))
    }

    fn node(self) -> usize {
        self.0 / 2
    }

    fn follow(self, edge: &Edge, allowed: Allowed) -> Option<Self> {
        let is_allowed = match allowed {
            Allowed::Writes => matches!(edge.reason, Reason::WriteWrite { .. }),
            Allowed::WritesAndReads => !edge.is_anti_dependency(),
            Allowed::NoAdjacentAntiDependencies => !edge.is_anti_dependency() || self.0.is_multiple_of(2),
            Allowed::All => true,
        };
        let restricts = allowed == Allowed::NoAdjacentAntiDependencies && edge.is_anti_dependency();
        is_allowed.then(|| Self::new(edge.to, restricts))
    }
}

pub(super) struct Search<'a> {
    graph: &'a Graph,
    visits: usize,
    pub shortest: BTreeMap<Anomaly, Vec<Edge>>,
}

impl<'a> Search<'a> {
    pub fn new(graph: &'a Graph) -> Self {
        Self { graph, visits: 0, shortest: BTreeMap::new() }
    }

    pub(crate) fn find_dependency_cycles(&mut self) {
        use Allowed::{All, NoAdjacentAntiDependencies, Writes, WritesAndReads};
        self.find_class(Anomaly::G0, Writes, Writes);
        self.find_class(Anomaly::G1c, WritesAndReads, WritesAndReads);
        self.find_class(Anomaly::GSingle, NoAdjacentAntiDependencies, WritesAndReads);
        // Such a cycle has at least four edges.
        if self.shortest.get(&Anomaly::GSingle).is_none_or(|cycle| cycle.len() > 4) {
            self.find_class(Anomaly::GNonadjacent, NoAdjacentAntiDependencies, NoAdjacentAntiDependencies);
        }
        self.find_class(Anomaly::G2, All, All);
    }

    /// Takes each edge that is typical of the class and lies on a cycle `within`, and looks for a way `back`.
    fn find_class(&mut self, class: Anomaly, within: Allowed, back: Allowed) {
        let graph = self.graph;
        let component = components(2 * graph.nodes(), |index| {
            let state = State(index);
            graph.outgoing(state.node()).iter().filter_map(move |edge| Some(state.follow(edge, within)?.0))
        });
        let is_typical = |edge: &&Edge| match class {
            Anomaly::G0 => true,
            Anomaly::G1c => matches!(edge.reason, Reason::WriteRead { .. } | Reason::Session),
            _ => edge.is_anti_dependency(),
        };
        self.minimize(class, graph.edges.iter().filter(is_typical), |search, edge, limit| {
            let goal = State::new(edge.from, false);
            let is_inside = |state: &State| component[state.0] == component[goal.0];
            let start = goal.follow(edge, within).filter(is_inside)?;
            let step = |state: State, edge: &Edge| state.follow(edge, back).filter(is_inside);
            let path = search.path(start, limit - 1, step, |state| state == goal)?;
            Some(inner_loop(&path).unwrap_or_else(|| [&[*edge], &path[..]].concat()))
        });
    }

    /// Real time is an interval order, so a cycle with several such edges implies one with a single one.
    pub(crate) fn find_real_time_cycle(&mut self, operations: &[Operation]) {
        let graph = self.graph;
        let acknowledged = |node: usize| match operations[node].result {
            Completion::Ok => operations[node].returned,
            _ => u64::MAX,
        };
        let component = components(graph.nodes(), |node| graph.outgoing(node).iter().map(|edge| edge.to));
        let mut nodes: Vec<usize> = (0..graph.nodes()).collect();
        nodes.sort_by_key(|node| component[*node]);
        // The earliest acknowledgement that each component reaches.
        let mut earliest = vec![u64::MAX; graph.nodes()];
        for node in nodes {
            let reached = graph.outgoing(node).iter().map(|edge| earliest[component[edge.to]]);
            earliest[component[node]] = reached.fold(acknowledged(node), u64::min).min(earliest[component[node]]);
        }
        self.minimize(Anomaly::GRealtime, 0..graph.nodes(), |search, later, limit| {
            let called = operations[later].called;
            let leads_back = |state: &State| earliest[component[state.node()]] < called;
            let start = Some(State::new(later, false)).filter(leads_back)?;
            let step = |state: State, edge: &Edge| state.follow(edge, Allowed::All).filter(leads_back);
            let mut cycle = search.path(start, limit - 1, step, |state| acknowledged(state.node()) < called)?;
            cycle.insert(0, Edge { from: cycle.last()?.to, to: later, reason: Reason::RealTime });
            Some(cycle)
        });
    }

    /// `cycle_from` gets a starting point and the greatest length that is still of interest.
    fn minimize<T>(
        &mut self,
        class: Anomaly,
        starts: impl Iterator<Item = T> + Clone,
        cycle_from: impl Fn(&mut Self, T, usize) -> Option<Vec<Edge>>,
    ) {
        for limit in LENGTH_LIMITS {
            self.visits = 0;
            for start in starts.clone() {
                let limit = self.shortest.get(&class).map_or(limit, |best| limit.min(best.len() - 1));
                if limit < 2 || self.visits > MAX_EDGE_VISITS {
                    break;
                }
                let Some(cycle) = cycle_from(self, start, limit) else { continue };
                let found = classify(&cycle);
                if self.shortest.get(&found).is_none_or(|best| cycle.len() < best.len()) {
                    self.shortest.insert(found, cycle);
                }
            }
            if self.shortest.get(&class).is_some_and(|best| best.len() <= limit) {
                return;
            }
        }
    }

    /// A shortest path of 1 to `limit` edges.
    fn path(
        &mut self,
        start: State,
        limit: usize,
        step: impl Fn(State, &Edge) -> Option<State>,
        is_goal: impl Fn(State) -> bool,
    ) -> Option<Vec<Edge>> {
        let mut parents: HashMap<State, (State, &Edge)> = HashMap::new();
        let mut queue = VecDeque::from([(start, 1)]);
        while let Some((state, length)) = queue.pop_front() {
            for edge in self.graph.outgoing(state.node()) {
                self.visits += 1;
                let Some(next) = step(state, edge).filter(|next| *next != start) else { continue };
                if is_goal(next) {
                    let backwards =
                        std::iter::successors(Some((state, edge)), |(state, _)| parents.get(state).copied());
                    let mut path: Vec<Edge> = backwards.map(|(_, edge)| *edge).collect();
                    path.reverse();
                    return Some(path);
                }
                if length < limit
                    && let Entry::Vacant(unvisited) = parents.entry(next)
                {
                    unvisited.insert((state, edge));
                    queue.push_back((next, length + 1));
                }
            }
        }
        None
    }
}

/// A path may pass a node twice in order to separate two anti-dependencies. That detour is a forbidden cycle itself.
fn inner_loop(path: &[Edge]) -> Option<Vec<Edge>> {
    let mut left_at = HashMap::new();
    for (index, edge) in path.iter().enumerate() {
        left_at.insert(edge.from, index);
        if let Some(&first) = left_at.get(&edge.to) {
            return Some(path[first..=index].to_vec());
        }
    }
    None
}

fn classify(cycle: &[Edge]) -> Anomaly {
    if cycle.iter().any(|edge| edge.reason == Reason::RealTime) {
        return Anomaly::GRealtime;
    }
    class_by_dependencies(cycle)
}

/// The class of a cycle, whatever real-time and session edges it has.
pub(super) fn class_by_dependencies(cycle: &[Edge]) -> Anomaly {
    let mut pairs = cycle.iter().zip(cycle.iter().cycle().skip(1));
    let has_adjacent = pairs.any(|(edge, next)| edge.is_anti_dependency() && next.is_anti_dependency());
    match cycle.iter().filter(|edge| edge.is_anti_dependency()).count() {
        0 if cycle.iter().any(|edge| matches!(edge.reason, Reason::WriteRead { .. })) => Anomaly::G1c,
        0 => Anomaly::G0,
        1 => Anomaly::GSingle,
        _ if has_adjacent => Anomaly::G2,
        _ => Anomaly::GNonadjacent,
    }
}
