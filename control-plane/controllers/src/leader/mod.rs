//! What only the leader runs: the controllers and the scheduler, on the [`reconcile`](crate::reconcile) framework.

#[cfg(test)]
mod cache_tests;
#[cfg(test)]
mod counter_tests;
#[cfg(test)]
mod framework_tests;
#[cfg(test)]
mod pause_tests;
#[cfg(test)]
mod refusal_tests;
#[cfg(test)]
mod sim_tests;
#[cfg(test)]
mod stored_workload_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trellis_store::Store;
use trellis_store::raft::Leadership;

use crate::controllers::{self, Config, ConfigReader};
use crate::nodes::{NodeInputSource, NodeRegistry, SharedGossip};
use crate::reconcile::driver::Driver;
use crate::reconcile::{ClusterWriter, Controller, InputSource};
use crate::scheduler::SchedulerController;

/// What the controllers depend on.
#[derive(Clone)]
pub struct Controllers {
    /// This member's store.
    pub store: Store,
    /// Commits transactions.
    pub writer: Arc<dyn ClusterWriter>,
    /// Who the leader is.
    pub leadership: watch::Receiver<Leadership>,
    /// The agents' leases.
    pub registry: NodeRegistry,
    /// The local netd's membership view.
    pub gossip: SharedGossip,
}

/// Fresh instances of the scheduler and of every controller.
pub(crate) fn all_controllers(config: &Config) -> Vec<Box<dyn Controller>> {
    let mut all = controllers::all(config);
    all.push(Box::new(SchedulerController::default()));
    all
}

/// Runs the controllers whenever this member is the leader, until `stop`. `config` is called repeatedly, because the
/// configuration is kept in the store.
pub async fn run(
    dependencies: Controllers,
    config: impl Fn(&Store) -> Config + Send + Sync + 'static,
    stop: CancellationToken,
) {
    run_with_inputs(dependencies, Vec::new(), config, stop).await;
}

/// Like [`run`], with inputs that need the network.
pub async fn run_with_inputs(
    dependencies: Controllers,
    mut inputs: Vec<Box<dyn InputSource>>,
    config: impl Fn(&Store) -> Config + Send + Sync + 'static,
    stop: CancellationToken,
) {
    let Controllers { store, writer, leadership, registry, gossip } = dependencies;
    let config: ConfigReader = Arc::new(config);
    inputs.extend(controllers::inputs(&store, config.clone()));
    inputs.push(Box::new(NodeInputSource { registry, gossip }));
    let replica = store.clone();
    let controllers = Box::new(move || all_controllers(&config(&replica)));
    Driver { store, writer, leadership, controllers, inputs }.run(stop).await;
}
