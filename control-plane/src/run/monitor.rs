//! Connects a running member to its metrics and health port.

use std::sync::Arc;

use trellis_proto::monitoring::{Metrics, Monitored};
use trellis_proto::tls::Credentials;
use trellis_store::raft::Consensus;
use trellis_transport::monitoring;

use super::Running;
use super::apart::Pulse;

struct Monitor {
    consensus: Consensus,
    controllers: Pulse,
    credentials: Arc<Credentials>,
}

impl Running {
    /// The health and metrics of this member, which uses `credentials`.
    pub fn monitor(&self, credentials: Arc<Credentials>) -> impl Monitored + use<> {
        Monitor { consensus: self.consensus.clone(), controllers: self.controllers.clone(), credentials }
    }
}

impl Monitored for Monitor {
    async fn live(&self) -> Result<(), String> {
        // A request that passes through Raft's main loop.
        self.consensus.responsive().await;
        if self.controllers.beats().await { Ok(()) } else { Err("the controller thread has ended".to_owned()) }
    }

    async fn ready(&self) -> Result<(), String> {
        monitoring::ready(&self.consensus).await
    }

    async fn collect(&self, metrics: &mut Metrics) {
        metrics.certificate(&self.credentials);
        monitoring::collect(&self.consensus, metrics).await;
    }
}
