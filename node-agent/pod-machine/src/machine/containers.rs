//! What happens to containers: recorded, and answered where the answer depends on the event itself.
use super::{
    super::{
        backoff::{self, LONGEST, RECHECK, RESET_AFTER},
        event::{Effect, Event, Exit, Now, ProbeKind, Retry},
        plan::{PodPlan, RestartPolicy, Role},
        terminations::Termination,
    },
    CONFIG_ERROR, Drain, Ended, Machine, Record, State, Then, advance, note, restart_all, stop, warn,
};
use jiff::Timestamp;
use std::time::Duration;

/// The runtime's code for "could not be started" (Kubernetes, as shells: 128).
pub const START_FAILED_CODE: i32 = 128;
/// The shortest wait of a container that could not be configured.
const CONFIG_RETRY: Duration = Duration::from_secs(2);

/// It runs, and its postStart hook is over, if it has one.
fn begin_probes(c: &mut Record, out: &mut Vec<Effect>) {
    c.post_start_pending = false;
    c.started = !c.plan.startup_probe;
    if c.started {
        return start_probes(c, out);
    }
    let (container, attempt) = (c.plan.name.clone(), c.attempt());
    out.push(Effect::StartProbe { container, attempt, kind: ProbeKind::Startup });
}

fn start_probes(c: &Record, out: &mut Vec<Effect>) {
    let wanted = [(c.plan.readiness_probe, ProbeKind::Readiness), (c.plan.liveness_probe, ProbeKind::Liveness)];
    for (_, kind) in wanted.into_iter().filter(|(want, _)| *want) {
        let container = c.plan.name.clone();
        out.push(Effect::StartProbe { container, attempt: c.attempt(), kind });
    }
}

pub(super) fn pod_label(plan: &PodPlan) -> String {
    format!("{}_{}({})", plan.name, plan.namespace, plan.uid)
}

pub(super) fn crash_loop_message(wait: Duration, container: &str, pod_label: &str) -> String {
    format!("back-off {} restarting failed container={container} pod={pod_label}", backoff::in_message(wait))
}

fn created(name: &str) -> Effect {
    note("Created", "Container created".to_owned(), Some(name.to_owned()))
}

/// The Event for a container that is stopped while its Pod continues.
fn killing(c: &Record, cause: &str, restarts: bool) -> Effect {
    let name = &c.plan.name;
    let text = match (c.plan.role, restarts) {
        (Role::Sidecar, _) => format!("Init container {name} {cause}"),
        (_, true) => format!("Container {name} {cause}, will be restarted"),
        (_, false) => format!("Container {name} {cause}"),
    };
    note("Killing", text, Some(name.clone()))
}

fn tell_start(name: &str, out: &mut Vec<Effect>) {
    out.push(created(name));
    out.push(note("Started", "Container started".to_owned(), Some(name.to_owned())));
}

impl Machine {
    /// Whether a `RestartAllContainers` rule is stopping the containers.
    pub fn is_stopping_all(&self) -> bool {
        self.restart_all.as_ref().is_some_and(|restart| restart.is_stopping)
    }

    pub(super) fn record_container(&mut self, event: Event, now: Now, out: &mut Vec<Effect>) {
        match event {
            Event::Pulling { container, message } => {
                // What is left of a pull that failed may still be told.
                if let Some(c) = self.find(&container).filter(|c| c.image.is_busy()) {
                    c.pulling = Some(message);
                }
            }
            Event::ImageReady { container, image_id, stop_signal } => {
                if let Some(c) = self.find(&container) {
                    c.image.done();
                    c.pulling = None;
                    c.image_seen = now.mono;
                    c.image_id = image_id;
                    c.stop_signal = stop_signal;
                }
            }
            Event::ImageFailed { container, reason, message } => {
                self.image_failed(&container, &reason, message, now, out);
            }
            Event::ImagesImported => self.containers.iter_mut().for_each(|c| c.look_for_image(now)),
            Event::Started { container, attempt, id, at } => {
                self.container_started(&container, attempt, id, at, out);
            }
            Event::Hooked { container, attempt, ok } => self.hooked(&container, attempt, ok, now, out),
            Event::ConfigChanged { container } => {
                if let Some(State::Waiting { reason, until, .. }) = self.find(&container).map(|c| &mut c.state)
                    && reason == CONFIG_ERROR
                {
                    *until = None;
                }
            }
            Event::ConfigFailed { container, attempt, message, retry } => {
                if let Some(c) = self.find(&container).filter(|c| c.is_current(attempt)) {
                    // It never reached the runtime: its number is used again.
                    c.next -= 1;
                    // Nor need its image be looked for at each try: registries count how often they are asked.
                    if c.begun_with.as_ref() == Some(&c.plan.image) && now.mono < c.image_seen + LONGEST {
                        c.image.done();
                    }
                    let wait = match retry {
                        Retry::Soon => CONFIG_RETRY,
                        Retry::WithBackoff => c.config_backoff.advance().max(CONFIG_RETRY),
                        Retry::OnChange => RECHECK,
                    };
                    let until = Some(now.mono + wait);
                    let reason = CONFIG_ERROR.to_owned();
                    c.config_error = Some(message.clone());
                    c.state = State::Waiting { reason, message: message.clone(), until };
                    out.push(warn("Failed", format!("Error: {message}"), Some(container)));
                }
            }
            Event::StartFailed { container, attempt, message } => {
                out.push(created(&container));
                out.push(warn("Failed", format!("Error: {message}"), Some(container.clone())));
                let exit = Exit {
                    code: START_FAILED_CODE,
                    signal: None,
                    oom_killed: false,
                    started: None,
                    finished: now.wall,
                    message,
                };
                self.exited(&container, attempt, "", exit, Some("StartError"), now, out);
            }
            Event::Exited { container, attempt, id, exit } => {
                self.exited(&container, attempt, &id, exit, None, now, out);
            }
            Event::PreStopEnded { container, attempt } => {
                if let Some(c) = self.find(&container).filter(|c| c.is_current(attempt)) {
                    c.drain = Drain::AwaitingTurn;
                }
            }
            Event::Asked { container, attempt } => {
                if let Some(c) = self.find(&container).filter(|c| c.is_current(attempt))
                    && let Some(stopping) = &mut c.stopping
                {
                    stopping.asked(now);
                }
            }
            Event::KillFailed { container, attempt, message } => {
                if let Some(c) = self.find(&container).filter(|c| c.is_current(attempt) && c.alive())
                    && let Some(stopping) = &mut c.stopping
                {
                    stopping.kill_failed(now);
                    let text = format!("error killing container {container}, will be tried again: {message}");
                    out.push(warn("FailedKillPod", text, Some(container)));
                }
            }
            Event::Probe { container, attempt, kind, healthy, message } => {
                self.probed(&container, attempt, kind, healthy, &message, now, out);
            }
            _ => {}
        }
    }

    fn image_failed(&mut self, container: &str, reason: &str, message: String, now: Now, out: &mut Vec<Effect>) {
        let ending = self.ending.as_ref().is_some_and(|e| e.then >= Then::Keep);
        let Some(c) = self.find(container) else { return };
        c.image.failed(now);
        c.pulling = None;
        if ending {
            // It is not needed any more, and how the container ended stays as it was told.
            return;
        }
        let until = c.image.deadline();
        let event_reason = match reason {
            "ErrImageNeverPull" => "ErrImageNeverPull",
            "InvalidImageName" => "InspectFailed",
            _ => "Failed",
        };
        out.push(warn(event_reason, message.clone(), Some(container.to_owned())));
        out.push(warn("Failed", format!("Error: {reason}"), Some(container.to_owned())));
        let state = State::Waiting { reason: reason.to_owned(), message, until };
        // A run that ended stays readable as the last one while its successor waits.
        if let State::Ended(e) = std::mem::replace(&mut c.state, state) {
            c.last = Some(e);
        }
    }

    fn container_started(&mut self, container: &str, attempt: u32, id: String, at: Timestamp, out: &mut Vec<Effect>) {
        let sandbox = self.sandbox.is_done();
        let Some(c) = self.find(container) else { return };
        if let Some(e) = c.ended_run(&id) {
            // Its exit was told before its start.
            if e.exit.started.is_none() {
                e.exit.started = Some(at.min(e.exit.finished));
                tell_start(container, out);
            }
            return;
        }
        if !c.is_current(attempt) || c.state != State::Starting {
            return;
        }
        // Whatever was missing, this try has found it.
        c.config_error = None;
        c.config_backoff.reset();
        if !sandbox {
            // Its sandbox died under it.
            c.state = State::Ended(advance::unknown_end(id, Some(at), at));
            return;
        }
        c.state = State::Running { since: at };
        c.id = id;
        c.started = false;
        c.probe_ready = false;
        tell_start(container, out);
        if c.plan.post_start {
            c.post_start_pending = true;
            out.push(Effect::PostStart { container: container.to_owned(), attempt });
        } else {
            begin_probes(c, out);
        }
    }

    /// What failed its hook is stopped. It is not `unhealthy`: the hook also fails where the container
    /// ends under it, and its own code says how that was, as in Kubernetes.
    fn hooked(&mut self, container: &str, attempt: u32, ok: bool, now: Now, out: &mut Vec<Effect>) {
        let kill_at = now.mono + self.plan.grace;
        let Some(c) = self.find(container).filter(|c| c.is_current(attempt) && c.stopping.is_none()) else { return };
        if !matches!(c.state, State::Running { .. }) {
            return;
        }
        if ok {
            return begin_probes(c, out);
        }
        stop(c, kill_at, now, out);
        out.push(note("Killing", "FailedPostStartHook".to_owned(), Some(container.to_owned())));
    }

    /// `id` is empty where the runtime never had the run.
    #[allow(clippy::too_many_arguments)]
    pub(super) fn exited(
        &mut self,
        container: &str,
        attempt: u32,
        id: &str,
        exit: Exit,
        reason: Option<&str>,
        now: Now,
        out: &mut Vec<Effect>,
    ) {
        let label = pod_label(&self.plan);
        let ending = self.ending.is_some();
        let policy = self.plan.restart;
        let fenceable = self.fenceable;
        let restarts_all = self.is_stopping_all();
        let named = self.containers.iter_mut().find(|c| c.plan.name == container);
        let Some(c) = named.filter(|c| c.is_current(attempt) && c.alive()) else {
            return;
        };
        out.push(Effect::StopProbes { container: container.to_owned(), readiness: true });
        let reason = match reason {
            Some(r) => r,
            None if exit.oom_killed => "OOMKilled",
            None if restarts_all && c.replaced => restart_all::REASON,
            None if exit.code == 0 => "Completed",
            None => "Error",
        };
        if exit.oom_killed {
            tracing::warn!(pod = %label, container, "a container was OOM-killed");
        }
        let ran = match (&c.state, exit.started) {
            (State::Running { since }, _) => exit.finished.duration_since(*since),
            (_, Some(started)) => exit.finished.duration_since(started),
            _ => jiff::SignedDuration::ZERO,
        };
        if ran.as_secs() >= RESET_AFTER.as_secs() as i64 {
            c.crashed = false;
            c.crash_backoff.reset();
        }
        // Fencing is not a crash. The minimum run time keeps a container that kills itself from restarting in a loop.
        let killed = exit.code == 128 + 9 && !exit.oom_killed && c.stopping.is_none();
        let fenced = fenceable && killed && ran.as_secs() >= 1;
        c.id.clear();
        let ended = Ended { exit, reason: reason.to_owned(), id: id.to_owned() };
        self.terminations.push(Termination::new(c.plan.role, &ended));
        c.config_error = None;
        c.stopping = None;
        c.started = false;
        c.probe_ready = false;
        // A container's own policy is for its own exits. Under it, a fenced Pod could stay half running for good.
        let overrides_pod = c.plan.role == Role::Main && policy != RestartPolicy::Never;
        c.replaced |= fenced && !ending && overrides_pod && !advance::restarts(c, &ended, policy);
        let again = !ending && advance::restarts(c, &ended, policy);
        c.state = State::Ended(ended.clone());
        if !again || c.replaced || fenced || c.exit_that_restarts_all().is_some() {
            return;
        }
        if !c.crashed {
            c.crashed = true;
            return;
        }
        let wait = c.crash_backoff.advance();
        c.last = Some(ended);
        c.state = State::Waiting {
            reason: "CrashLoopBackOff".into(),
            message: crash_loop_message(wait, container, &label),
            until: Some(now.mono + wait),
        };
        let text = format!("Back-off restarting failed container {container} in pod {label}");
        out.push(warn("BackOff", text, Some(container.to_owned())));
    }

    /// Asks to stop what must not go on as it is: another image is wanted, or a probe has given it up.
    /// Derived from what is recorded, so that an agent which was killed before the signal was sent, or
    /// was away when the spec changed, makes up for it.
    pub(super) fn stop_condemned(&mut self, now: Now, out: &mut Vec<Effect>) {
        let kill_at = now.mono + self.plan.grace;
        for c in self.containers.iter_mut().filter(|c| c.stopping.is_none()) {
            c.replaced |= c.is_outdated();
            let is_due = c.unhealthy || (c.replaced && self.replace_at <= now.mono);
            if !is_due || !matches!(c.state, State::Running { .. }) {
                continue;
            }
            stop(c, kill_at, now, out);
            if c.replaced {
                out.push(killing(c, "definition changed", true));
            }
        }
    }

    #[allow(clippy::too_many_arguments)]
    fn probed(
        &mut self,
        container: &str,
        attempt: u32,
        kind: ProbeKind,
        healthy: bool,
        message: &str,
        now: Now,
        out: &mut Vec<Effect>,
    ) {
        let grace = self.plan.grace;
        let ending = self.ending.is_some();
        let policy = self.plan.restart;
        let Some(c) = self.find(container).filter(|c| c.is_current(attempt)) else { return };
        if !matches!(c.state, State::Running { .. }) {
            return;
        }
        match (kind, healthy) {
            (ProbeKind::Readiness, healthy) => c.probe_ready = healthy,
            (ProbeKind::Liveness, true) => {}
            (ProbeKind::Startup, true) if !c.started => {
                c.started = true;
                start_probes(c, out);
            }
            (ProbeKind::Startup, true) => {}
            (ProbeKind::Startup | ProbeKind::Liveness, false) => {
                if ending || c.stopping.is_some() {
                    return;
                }
                let word = kind.word().to_lowercase();
                let again = c.plan.restart.unwrap_or(policy) != RestartPolicy::Never;
                tracing::debug!(container, message, "probe failed for good");
                c.unhealthy = true;
                let own_grace = if kind == ProbeKind::Startup { c.plan.startup_grace } else { c.plan.liveness_grace };
                stop(c, now.mono + own_grace.unwrap_or(grace), now, out);
                out.push(killing(c, &format!("failed {word} probe"), again));
            }
        }
    }
}
