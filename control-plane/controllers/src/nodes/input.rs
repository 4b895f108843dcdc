//! Leases, gossip and route reports as an input to the node controller.

use std::any::Any;
use std::sync::Arc;

use futures::stream::{self, BoxStream};
use k8s_openapi::api::core::v1::Node;

use super::health::Signals;
use super::leases::Observation;
use super::reach::Reports;
use super::{GossipView, NodeRegistry, SharedGossip};
use crate::reconcile::{Cache, InputSource};

/// What the leader knows about the nodes beyond their objects.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeInput {
    /// Leases and gossip.
    pub signals: Signals,
    /// The peers that each netd has no route to.
    pub reach: Reports,
    /// When the leases were read, and those that were only granted.
    pub observation: Observation,
}

/// Provides [`NodeInput`], and starts and ends the lease table with the term.
pub(crate) struct NodeInputSource {
    /// The agents' leases.
    pub registry: NodeRegistry,
    /// The local netd's membership view.
    pub gossip: SharedGossip,
}

impl InputSource for NodeInputSource {
    fn read(&self, cache: &Cache) -> Box<dyn Any + Send> {
        let names: Vec<Arc<str>> = cache.all::<Node>().map(|node| Arc::from(node.name())).collect();
        self.registry.adopt(names.iter());
        let (observation, renewed) = self.registry.observe();
        let signals = Signals { gossip: self.gossip.current().view, renewed };
        Box::new(NodeInput { signals, reach: self.registry.reach(), observation })
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        let leases = stream::unfold(self.registry.clone(), |registry| async move {
            registry.news().await;
            Some(((), registry))
        });
        let state = (self.gossip.subscribe(), self.registry.clone(), None::<Arc<GossipView>>);
        let gossip = stream::unfold(state, |(mut views, registry, announced)| async move {
            loop {
                views.changed().await.ok()?;
                let view = views.borrow_and_update().view.clone();
                let is_routine = matches!((&announced, &view), (Some(old), Some(new)) if old.has_same_verdicts(new));
                if !is_routine || !registry.postpone() {
                    return Some(((), (views, registry, view)));
                }
            }
        });
        Box::pin(stream::select(leases, gossip))
    }

    fn begin(&self, term: u64) {
        self.registry.begin(term);
    }

    fn end(&self) {
        self.registry.end();
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _};

    use super::*;

    #[test]
    fn only_a_large_cluster_postpones_a_view_and_never_one_with_a_new_verdict() {
        for (count, is_large) in [(5, false), (500, true)] {
            let source = NodeInputSource { registry: NodeRegistry::new(), gossip: SharedGossip::new() };
            let names: Vec<Arc<str>> = (0..count).map(|number| format!("n{number}").into()).collect();
            source.begin(1);
            source.registry.adopt(names.iter());
            let mut changes = source.changes();
            let mut wakes = |dead: &[bool], healthy| {
                let dead = names.iter().cloned().zip(dead.iter().copied()).collect();
                source.gossip.publish(GossipView { dead, healthy });
                changes.next().now_or_never().is_some()
            };
            assert!(wakes(&[false], true), "the first view");
            assert_eq!(wakes(&[false, false], true), !is_large, "a join");
            assert!(wakes(&[false, true], true), "a death");
            assert!(wakes(&[false, false], true), "a return");
            assert!(wakes(&[false, false], false), "the observer doubts itself");
        }
    }
}
