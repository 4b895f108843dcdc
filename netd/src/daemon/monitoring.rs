//! netd's health checks and metrics.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use trellis_gossip::{Liveness, View};
use trellis_proto::monitoring::{Metrics, Monitored};
use trellis_proto::tls::Credentials;

use crate::engine::{Event, Status};

/// Reads the state of a running netd.
#[derive(Debug)]
pub(crate) struct Monitor {
    /// The engine's queue.
    pub events: mpsc::Sender<Event>,
    /// The gossip view.
    pub view: watch::Receiver<Arc<View>>,
    /// The directory with netd's certificate.
    pub pki: PathBuf,
}

impl Monitor {
    /// The engine answers from the end of its queue.
    async fn status(&self) -> Result<Status, String> {
        let (reply, answer) = oneshot::channel();
        // If the engine is gone, this drops `reply`.
        drop(self.events.send(Event::Status { reply }).await);
        answer.await.map_err(|_| "the engine has stopped".to_owned())
    }
}

impl Monitored for Monitor {
    async fn live(&self) -> Result<(), String> {
        self.status().await.map(drop)
    }

    /// Needs no control plane, since netd keeps serving without one.
    async fn ready(&self) -> Result<(), String> {
        self.status().await?.pod_cidr.map(drop).ok_or_else(|| "this node has no pod CIDR yet".to_owned())
    }

    async fn collect(&self, metrics: &mut Metrics) {
        if let Ok(credentials) = Credentials::load(&self.pki, "netd") {
            metrics.certificate(&credentials);
        }
        let view = Arc::clone(&self.view.borrow());
        let members = [("alive", Liveness::Alive), ("suspect", Liveness::Suspect), ("dead", Liveness::Dead)]
            .map(|(state, liveness)| (state, view.members.iter().filter(|member| member.liveness == liveness).count()));
        metrics.gauges("trellis_netd_gossip_members", "Nodes by their state in gossip", "state", members);
        metrics.gauge(
            "trellis_netd_gossip_healthy",
            "Whether this node trusts its own failure detection",
            view.healthy,
        );
        let Ok(status) = self.status().await else { return };
        metrics.gauge("trellis_netd_attached_pods", "Pods that have an address on this node", status.attached.len());
        metrics.gauge(
            "trellis_netd_applied_revision",
            "The last revision that is in the kernel",
            status.applied_revision,
        );
        metrics.counter(
            "trellis_netd_repairs",
            "Repairs of routes, links and rules that others changed",
            status.repairs,
        );
    }
}
