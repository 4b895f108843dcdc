//! The loop that measures all signals, and evicts for memory and PIDs.

use std::time::Duration;

use trellis_sandbox::cgroup::Resource;
use trellis_shim_protocol::launch::cgroup_path;

use super::evictor::Evictor;
use super::ranking::{self, Candidate};
use crate::pressure::Signal;
use crate::pressure::thresholds::{Breach, Condition, Conditions};

const IDLE_PERIOD: Duration = Duration::from_secs(5);
/// While memory or PIDs are within twice their hard threshold, or below a soft one.
const ALERT_PERIOD: Duration = Duration::from_secs(1);

pub(super) async fn run(mut evictor: Evictor) {
    let mut reported = Conditions::new();
    loop {
        tokio::time::sleep(period(&evictor)).await;
        // Checked first, so that the measurement shows what the victim has freed.
        let is_waiting = evictor.is_waiting();
        let ctx = evictor.ctx.clone();
        if let Err(error) = tokio::task::spawn_blocking(move || ctx.pressure.measure(&ctx.data_dir)).await {
            tracing::warn!(%error, "cannot measure the node's pressure");
            continue;
        }
        record_transitions(&evictor, &mut reported);
        let breach = evictor.ctx.pressure.latest().breaches.iter().copied().find(|breach| !breach.signal.is_disk());
        if let Some(breach) = breach.filter(|_| !is_waiting) {
            relieve(&mut evictor, &breach).await;
        }
    }
}

fn period(evictor: &Evictor) -> Duration {
    let pressure = &evictor.ctx.pressure;
    let latest = pressure.latest();
    let is_close = |signal: Signal| {
        latest.observations.get(&signal).is_some_and(|observed| {
            let hard = pressure.config.hard_threshold(signal, observed.capacity);
            let soft = pressure.config.soft_threshold(signal, observed.capacity).map_or(0, |(soft, _)| soft);
            observed.available < hard.saturating_mul(2).max(soft)
        })
    };
    if is_close(Signal::Memory) || is_close(Signal::Pids) { ALERT_PERIOD } else { IDLE_PERIOD }
}

fn record_transitions(evictor: &Evictor, reported: &mut Conditions) {
    let conditions = evictor.ctx.pressure.status().conditions;
    for condition in Condition::ALL {
        let is_true = conditions.contains_key(&condition);
        if is_true != reported.contains_key(&condition) {
            let reason = condition.reason(is_true);
            evictor.node_event(false, reason, format!("Node {} status is now: {reason}", evictor.ctx.node_name));
        }
    }
    *reported = conditions;
}

async fn relieve(evictor: &mut Evictor, breach: &Breach) {
    evictor.announce(breach);
    let Some(cgroups) = &evictor.ctx.pressure.cgroups else { return };
    let mut candidates = Vec::new();
    for view in evictor.active_pods() {
        let group = cgroups.group(&cgroup_path(view.uid()));
        let used = if breach.signal == Signal::Memory { group.working_set_bytes() } else { group.used(Resource::Pids) };
        candidates.extend(used.map(|used| Candidate::new(view.pod.clone(), used)));
    }
    if let Some(victim) = ranking::victim(breach, &candidates, 0) {
        evictor.evict(victim, breach).await;
    }
}
