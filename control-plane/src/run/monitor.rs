//! Connects a running member to its metrics and health port.

use std::sync::Arc;
use std::time::Duration;

use trellis_proto::monitoring::{Metrics, Monitored};
use trellis_proto::thread::Lag;
use trellis_proto::tls::Credentials;
use trellis_store::raft::Consensus;
use trellis_transport::monitoring;

use super::Running;
use super::apart::Pulse;

struct Monitor {
    consensus: Consensus,
    controllers: Pulse,
    heartbeats: tokio::runtime::Handle,
    credentials: Arc<Credentials>,
    lags: Vec<Lag>,
}

impl Running {
    /// The health and metrics of this member, which uses `credentials`. Call it on the API's runtime.
    pub(crate) fn monitor(&self, credentials: Arc<Credentials>) -> impl Monitored + use<> {
        let api = Lag::measure("api", &tokio::runtime::Handle::current());
        let mut lags = vec![api, self.controllers.lag(), self.heartbeats.lag()];
        lags.extend(self.consensus.lags());
        let heartbeats = self.heartbeats.runtime().clone();
        Monitor {
            consensus: self.consensus.clone(),
            controllers: self.controllers.clone(),
            heartbeats,
            credentials,
            lags,
        }
    }
}

impl Monitored for Monitor {
    async fn live(&self) -> Result<(), String> {
        // A request that passes through Raft's main loop.
        self.consensus.responsive().await;
        self.heartbeats.spawn(async {}).await.map_err(|_| "the heartbeat thread has ended".to_owned())?;
        if self.controllers.beats().await { Ok(()) } else { Err("the controller thread has ended".to_owned()) }
    }

    async fn ready(&self) -> Result<(), String> {
        monitoring::ready(&self.consensus).await
    }

    fn ready_allowance(&self) -> Duration {
        self.consensus.distance_allowance()
    }

    async fn collect(&self, metrics: &mut Metrics) {
        metrics.certificate(&self.credentials);
        Lag::export(&self.lags, metrics);
        let depths = self.consensus.queue_depths();
        let queues = [
            ("proposals", depths.proposals),
            ("reads", depths.reads),
            ("uncommitted", depths.uncommitted),
            ("unapplied", depths.unapplied),
        ];
        metrics.gauges("trellis_raft_queue_depth", "What is waiting inside Raft", "queue", queues);
        monitoring::collect(&self.consensus, metrics).await;
    }
}
