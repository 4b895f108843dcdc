//! Running one probe of one run of a container until it is aborted.
use super::{
    super::event::{Event, ProbeKind},
    Step,
};
use crate::{
    evidence::listeners,
    probe::{
        machine::{ProbeMachine, Timing},
        run as try_once,
    },
    runtime::spec::expand::expand,
    state::mailbox::Message,
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Probe};
use trellis_proto::evidence::ProbeResult;

/// The run of a container that is probed.
#[derive(Clone, Debug)]
pub struct Run {
    /// The runtime's id.
    pub id: String,
    /// Which start of the container.
    pub attempt: u32,
    /// When it was let go: the initial delay counts from there, also by an agent that came later.
    pub since: Option<Timestamp>,
    /// It was found ready before: by the agent that this one has succeeded.
    pub ready: bool,
}

/// Tries, counts, and tells the worker of every verdict.
pub async fn run(step: Step, c: Container, run: Run, kind: ProbeKind) {
    let Run { id, attempt, since, ready } = run;
    let Some(probe) = of(&c, kind) else { return };
    let now = step.ctx.now();
    // A wall clock that was put back makes it newborn, at most.
    let age = since.map_or(SignedDuration::ZERO, |since| now.wall.duration_since(since).max(SignedDuration::ZERO));
    let schedule = if kind == ProbeKind::Readiness && !ready { ProbeMachine::eager } else { ProbeMachine::new };
    let mut machine = schedule(Timing::from_probe(&probe), now.mono, age.unsigned_abs());
    let timeout = machine.timing().timeout;
    loop {
        tokio::time::sleep_until(step.ctx.instant(machine.next_deadline()).into()).await;
        let began = step.ctx.now().mono;
        // A Pod that is frozen for a volume export cannot answer, so such a try counts neither way.
        let start = std::time::Instant::now();
        let was_frozen = || step.ctx.registry.transfers.was_frozen_since(step.uid(), start);
        let tried = match try_once::action(&probe, &c) {
            Ok(_) if was_frozen() => Ok(Ok(None)),
            Ok(action) => try_once::attempt(&step.shim, &id, &action, &step.pod_ips(), timeout).await,
            Err(why) => Err(why),
        };
        if was_frozen() {
            machine.on_unknown((began, step.ctx.now().mono));
            continue;
        }
        let (result, code) = match &tried {
            Ok(Ok(_)) => (ProbeResult::Succeeded, 0),
            Ok(Err(failure)) => (failure.result, failure.code),
            Err(_) => (ProbeResult::NotRun, 0),
        };
        step.record(&c.name, |history| history.probed(attempt, kind, result, code));
        let tried = match tried {
            Ok(tried) => tried,
            // The node's trouble, or the probe's own: no reason to restart a container.
            Err(why) => {
                if !machine.is_eager() {
                    let text = format!("{} probe errored and resulted in unknown state: {why}", kind.word());
                    step.note(true, "Unhealthy", text, Some(&c.name));
                }
                machine.on_unknown((began, step.ctx.now().mono));
                continue;
            }
        };
        match &tried {
            Err(why) if !machine.is_eager() => {
                step.note(true, "Unhealthy", format!("{} probe failed: {why}", kind.word()), Some(&c.name));
            }
            Ok(Some(warning)) => {
                step.note(true, "ProbeWarning", format!("{} probe warning: {warning}", kind.word()), Some(&c.name));
            }
            _ => {}
        }
        let Some(healthy) = machine.on_result(tried.is_ok(), (began, step.ctx.now().mono)) else { continue };
        if !healthy && kind != ProbeKind::Readiness {
            // The container is about to be stopped, and its sockets go with it.
            let listeners = listeners::of_pod(&step.shim).await;
            step.record(&c.name, |history| history.listened(attempt, kind, listeners));
        }
        let message = tried.err().map(|failure| failure.message).unwrap_or_default();
        let event = Event::Probe { container: c.name.clone(), attempt, kind, healthy, message };
        if step.tx.send(Message::Event(event)).await.is_err() {
            return;
        }
        if kind == ProbeKind::Startup {
            return;
        }
    }
}

/// The probe, with each `$(VAR)` of its command replaced as the kubelet does it: by the value that stands in the
/// container's `env`; a variable whose value comes from elsewhere is empty.
fn of(c: &Container, kind: ProbeKind) -> Option<Probe> {
    let mut probe = match kind {
        ProbeKind::Startup => c.startup_probe.clone(),
        ProbeKind::Readiness => c.readiness_probe.clone(),
        ProbeKind::Liveness => c.liveness_probe.clone(),
    }?;
    let env = c.env.iter().flatten().map(|v| (v.name.clone(), v.value.clone().unwrap_or_default()));
    let env: Vec<_> = env.collect();
    for word in probe.exec.iter_mut().flat_map(|e| e.command.iter_mut().flatten()) {
        *word = expand(word, &env);
    }
    Some(probe)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_probes_command_knows_the_variables_that_the_spec_itself_sets() {
        let command = ["pg_isready", "-U$(USER)", "-p$(SECRET)", "$(NONE)", "$$(USER)"];
        let c: Container = serde_json::from_value(serde_json::json!({
            "name": "c", "readinessProbe": {"exec": {"command": command}},
            "env": [{"name": "USER", "value": "app"},
                {"name": "SECRET", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}]
        }))
        .unwrap();
        let probe = of(&c, ProbeKind::Readiness).unwrap();
        let wanted = ["pg_isready", "-Uapp", "-p", "$(NONE)", "$(USER)"].map(str::to_owned).to_vec();
        assert_eq!(probe.exec.unwrap().command, Some(wanted));
        assert_eq!(of(&c, ProbeKind::Liveness), None);
    }
}
