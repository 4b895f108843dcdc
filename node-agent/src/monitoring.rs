//! The agent's health checks and metrics.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::sync::{Notify, watch};
use trellis_proto::heartbeat::LeaseStatus;
use trellis_proto::monitoring::{Metrics, Monitored};
use trellis_proto::patience::stretched;
use trellis_proto::tls::Credentials;

use crate::context::Context;
use crate::pressure::Pressure;
use crate::pressure::thresholds::Condition;

/// Outlasts a leader election.
const READY_WITHOUT_LEASE: Duration = Duration::from_secs(3);

static PING: Notify = Notify::const_new();
static PONG: Notify = Notify::const_new();

/// Answers one liveness check. The Pod manager's loop awaits it, so that a stuck loop fails the check. Cancel safe.
pub(crate) async fn answer_liveness_check() {
    PING.notified().await;
    PONG.notify_waiters();
}

fn holds_lease(status: &LeaseStatus) -> bool {
    status.renewal.as_ref().is_some_and(|last| last.at.elapsed() < last.ttl.max(stretched(READY_WITHOUT_LEASE)))
}

#[derive(Clone)]
pub(crate) struct Monitor {
    pub ctx: Arc<Context>,
    pub credentials: Arc<Credentials>,
    /// Whether netd works, or why not.
    pub network: watch::Receiver<Result<(), String>>,
}

impl Monitored for Monitor {
    async fn live(&self) -> Result<(), String> {
        let answer = PONG.notified();
        PING.notify_one();
        answer.await;
        Ok(())
    }

    async fn ready(&self) -> Result<(), String> {
        if !holds_lease(&self.ctx.heartbeat.status().borrow()) {
            return Err("cannot renew the node's lease with the control plane".to_owned());
        }
        self.network.borrow().clone()
    }

    async fn collect(&self, metrics: &mut Metrics) {
        metrics.certificate(&self.credentials);
        let lease = self.ctx.heartbeat.status().borrow().clone();
        metrics.gauge("trellis_agent_lease_held", "Whether the node's lease was renewed recently", holds_lease(&lease));
        metrics.counter("trellis_agent_lease_failures", "Lease renewals that failed", lease.failures);
        let pods = self.ctx.registry.all();
        let containers = || pods.iter().flat_map(|pod| &pod.containers);
        metrics.gauge("trellis_agent_pods", "Pods on this node, including finished ones", pods.len());
        let states = [
            ("running", containers().filter(|c| c.running).count()),
            ("starting", containers().filter(|c| c.starting).count()),
            ("waiting", containers().filter(|c| c.between_runs).count()),
        ];
        metrics.gauges("trellis_agent_containers", "Containers by state", "state", states);
        let restarts: u64 = containers().map(|c| u64::from(c.attempts.saturating_sub(1))).sum();
        metrics.gauge("trellis_agent_container_restarts", "Restarts of the containers of this node's Pods", restarts);
        collect_pressure(&self.ctx.pressure, metrics);
        let data_dir = self.ctx.data_dir.clone();
        if let Ok(Ok(disk)) = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&data_dir)).await {
            let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
            metrics.gauge(
                "trellis_agent_disk_size_bytes",
                "The size of the data directory's disk",
                bytes(disk.f_blocks),
            );
            metrics.gauge("trellis_agent_disk_free_bytes", "Free space on that disk", bytes(disk.f_bavail));
        }
    }
}

fn collect_pressure(pressure: &Pressure, metrics: &mut Metrics) {
    let conditions = pressure.status().conditions;
    let states = Condition::ALL.map(|condition| (condition.name(), conditions.contains_key(&condition)));
    metrics.gauges("trellis_agent_pressure", "Whether the node has a pressure condition", "condition", states);
    let available = pressure.observations().into_iter().map(|(signal, observed)| (signal.name(), observed.available));
    metrics.gauges("trellis_agent_signal_available", "What is left of each eviction signal", "signal", available);
    let evictions = Family::<[(&'static str, &'static str); 1], Counter>::default();
    for (signal, count) in pressure.evictions() {
        evictions.get_or_create(&[("signal", signal)]).inc_by(count);
    }
    metrics.add("trellis_agent_evictions", "Pods that the agent has evicted", evictions);
}
