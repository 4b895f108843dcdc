//! Leases, gossip and route reports as an input to the node controller.

use std::any::Any;
use std::sync::Arc;

use futures::stream::{self, BoxStream};
use k8s_openapi::api::core::v1::Node;

use super::health::Signals;
use super::leases::Observation;
use super::reach::Reports;
use super::{NodeRegistry, SharedGossip};
use crate::reconcile::{Cache, InputSource};

/// What the leader knows about the nodes beyond their objects.
#[derive(Debug, Clone, Default)]
pub struct NodeInput {
    /// Leases and gossip.
    pub signals: Signals,
    /// The peers that each netd has no route to.
    pub reach: Reports,
    /// When the leases were read, and those that were only granted.
    pub observation: Observation,
}

/// Provides [`NodeInput`], and starts and ends the lease table with the term.
pub struct NodeInputSource {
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
        let gossip = stream::unfold(self.gossip.subscribe(), |mut views| async move {
            views.changed().await.ok()?;
            Some(((), views))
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
