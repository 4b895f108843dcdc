//! The dependencies between committed transactions. A node is the index of an operation.

use std::collections::HashMap;

use crate::history::{Completion, Operation};

/// From the strongest to the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    /// The second transaction appended `value` after the first's `previous`: directly, or no read has `value`.
    WriteWrite { key: u64, previous: u64, value: u64 },
    /// The second read a list that ends with the first's `value`.
    WriteRead { key: u64, value: u64 },
    /// One session ran the first, and then the second.
    Session,
    /// The first read a list to which the second appended `value`: next, or no read has `value`.
    ReadWrite { key: u64, value: u64 },
    /// The first was acknowledged before the second began. The graph does not store these.
    RealTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Edge {
    pub from: usize,
    pub to: usize,
    pub reason: Reason,
}

impl Edge {
    pub(crate) fn is_anti_dependency(&self) -> bool {
        matches!(self.reason, Reason::ReadWrite { .. })
    }
}

pub(super) struct Graph {
    pub edges: Vec<Edge>,
    /// Where each node's edges begin, and then their total.
    offsets: Vec<usize>,
}

impl Graph {
    /// Keeps the strongest edge between two nodes.
    pub fn new(nodes: usize, mut edges: Vec<Edge>) -> Self {
        edges.retain(|edge| edge.from != edge.to);
        edges.sort_unstable();
        edges.dedup_by_key(|edge| (edge.from, edge.to));
        let offsets = (0..=nodes).map(|node| edges.partition_point(|edge| edge.from < node)).collect();
        Self { edges, offsets }
    }

    /// The same graph with the order of each session, which an unanswered transaction ends.
    pub(crate) fn with_sessions(&self, operations: &[Operation]) -> Self {
        let mut edges = self.edges.clone();
        let mut latest: HashMap<(u32, u32), usize> = HashMap::new();
        for (to, operation) in operations.iter().enumerate() {
            let session = (operation.client, operation.session);
            let previous = match operation.result {
                Completion::Ok => latest.insert(session, to),
                Completion::Unknown => latest.remove(&session),
                Completion::Failed | Completion::NotStarted => None,
            };
            edges.extend(previous.map(|from| Edge { from, to, reason: Reason::Session }));
        }
        Self::new(self.nodes(), edges)
    }

    pub fn nodes(&self) -> usize {
        self.offsets.len() - 1
    }

    pub(crate) fn outgoing(&self, node: usize) -> &[Edge] {
        &self.edges[self.offsets[node]..self.offsets[node + 1]]
    }
}

/// The strongly connected component of each node. No edge leads to a component with a higher number.
///
/// This is Tarjan's algorithm without recursion, because a path can be as long as the history.
pub(super) fn components<I: Iterator<Item = usize>>(nodes: usize, successors: impl Fn(usize) -> I) -> Vec<usize> {
    const NONE: usize = usize::MAX;
    let (mut component, mut lowest) = (vec![NONE; nodes], vec![NONE; nodes]);
    let (mut unassigned, mut path, mut count) = (Vec::new(), Vec::new(), 0);
    for root in 0..nodes {
        let mut entering = (lowest[root] == NONE).then_some(root);
        loop {
            if let Some(node) = entering.take() {
                lowest[node] = unassigned.len();
                path.push((node, unassigned.len(), successors(node).peekable()));
                unassigned.push(node);
            }
            let Some((node, position, remaining)) = path.last_mut() else { break };
            match remaining.peek().copied() {
                Some(next) if lowest[next] == NONE => entering = Some(next),
                Some(next) => {
                    remaining.next();
                    if component[next] == NONE {
                        lowest[*node] = lowest[*node].min(lowest[next]);
                    }
                }
                None => {
                    if lowest[*node] == *position {
                        unassigned.drain(*position..).for_each(|member| component[member] = count);
                        count += 1;
                    }
                    path.pop();
                }
            }
        }
    }
    component
}
