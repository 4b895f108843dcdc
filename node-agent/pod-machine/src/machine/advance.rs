//! What is due: derived from the recorded state after every event.
use super::{
    super::{
        backoff::RESET_AFTER,
        event::{Effect, Event, Now, StopKind},
        plan::{RestartPolicy, Role},
    },
    DownStep, Drain, Ended, Ending, MIN_GRACE, Machine, Record, State, Step, StepAt, Then, note, stop, waiting, warn,
};
use jiff::Timestamp;
use std::time::Duration;
use trellis_model::restart::Action;

/// Would this container be started again after that end? `policy` is the Pod's.
pub(super) fn restarts(c: &Record, ended: &Ended, policy: RestartPolicy) -> bool {
    let failed = ended.exit.code != 0 || c.unhealthy;
    let action = c.plan.restart_rules.action_for(ended.exit.code);
    match (c.plan.role, c.plan.restart.unwrap_or(policy)) {
        (Role::Ephemeral, _) => false,
        _ if c.replaced || action == Some(Action::RestartAllContainers) => true,
        (Role::Sidecar, _) => true,
        (Role::Init, policy) => failed && (action.is_some() || policy != RestartPolicy::Never),
        (Role::Main, _) if action.is_some() => true,
        (Role::Main, RestartPolicy::Always) => true,
        (Role::Main, RestartPolicy::OnFailure) => failed,
        (Role::Main, RestartPolicy::Never) => false,
    }
}

impl Machine {
    /// The next monotonic time at which [`Event::Tick`] may change something.
    pub fn next_deadline(&self) -> Option<Duration> {
        let mut all: Vec<Duration> = Vec::new();
        if let Some(e) = &self.ending {
            all.extend(e.step.deadline());
            if e.down == DownStep::Stop {
                all.extend(self.containers.iter().filter_map(kill_deadline));
                let awaits_signal = self.containers.iter().any(|c| c.alive() && !c.is_stopping());
                all.extend(awaits_signal.then_some(e.kill_at));
            }
        } else {
            all.extend([&self.volumes, &self.sandbox, &self.network].iter().filter_map(|s| s.deadline()));
            all.extend(self.active_deadline());
            all.push(self.replace_at);
            all.extend(self.restart_all.as_ref().map(|restart| restart.resume_at));
            for c in &self.containers {
                all.extend(kill_deadline(c));
                if let State::Waiting { until: Some(t), .. } = c.state {
                    all.push(t);
                }
                all.extend(pull_backoff_shown_at(c));
            }
        }
        // What was due when the last event was looked at and is still here waits for something
        // else (an init container, say): it is no reason to look again.
        all.into_iter().filter(|t| *t > self.seen).min()
    }

    fn active_deadline(&self) -> Option<Duration> {
        let limit = self.plan.active_deadline.filter(|_| !self.deadline_exceeded)?;
        Some(self.started_mono + limit.saturating_sub(self.active_before))
    }

    /// Emits everything that is due now.
    pub(super) fn advance(&mut self, now: Now, out: &mut Vec<Effect>) {
        self.kill_overdue(now, out);
        if self.ending.is_none() {
            self.advance_restart_all(now, out);
            if self.active_deadline().is_some_and(|t| t <= now.mono) {
                self.deadline_exceeded = true;
                let text = "Pod was active on the node longer than the specified deadline".to_owned();
                out.push(note("DeadlineExceeded", text, None));
                self.end(Then::Keep, self.plan.grace, now);
            } else if self.is_finished() {
                self.end(Then::Keep, self.plan.grace, now);
            }
        }
        if self.ending.is_some() {
            self.advance_ending(now, out);
        }
        if self.ending.is_none() {
            self.stop_condemned(now, out);
            self.advance_running(now, out);
        }
    }

    fn advance_running(&mut self, now: Now, out: &mut Vec<Effect>) {
        if self.volumes.begin(now) {
            out.push(Effect::PrepareVolumes);
        }
        if self.volumes.is_done() && self.sandbox.begin(now) {
            out.push(Effect::CreateSandbox);
        }
        if self.sandbox.is_done() && !self.plan.host_network && self.network.begin(now) {
            self.network_touched = true;
            out.push(Effect::AttachNetwork);
        }
        let network = self.plan.host_network || self.network.is_done();
        if !(self.volumes.is_done() && self.sandbox.is_done() && network) {
            return;
        }
        self.advance_containers(now, out);
    }

    /// Each init container runs to its end; the others start in order, each after the postStart hook before it.
    fn advance_containers(&mut self, now: Now, out: &mut Vec<Effect>) {
        let policy = self.plan.restart;
        let initialized = self.initialized;
        // These wait for no init container: a stuck one may be what is being debugged.
        for c in self.containers.iter_mut().filter(|c| c.plan.role == Role::Ephemeral) {
            due(c, policy, false, now, out);
        }
        if self.restart_blocks_starts(now) {
            return;
        }
        // A sidecar that exits after its successor has started does not hold up the initialization again.
        let reached = self.containers.iter().rposition(|c| match c.plan.role {
            Role::Init => c.alive() || matches!(c.state, State::Ended(_)),
            Role::Sidecar => c.alive(),
            Role::Main | Role::Ephemeral => false,
        });
        let mut is_queued = false;
        for (index, c) in self.containers.iter_mut().enumerate().filter(|(_, c)| c.plan.role.is_init()) {
            match c.plan.role {
                Role::Init if initialized => continue,
                Role::Init if matches!(&c.state, State::Ended(e) if e.exit.code == 0) => continue,
                Role::Init => {
                    due(c, policy, is_queued, now, out);
                    return;
                }
                _ => {
                    due(c, policy, is_queued, now, out);
                    if !initialized && !c.started && Some(index) >= reached {
                        return;
                    }
                    is_queued |= c.delays_later_starts();
                }
            }
        }
        if !self.initialized {
            self.initialized = true;
            for c in self.containers.iter_mut().filter(|c| c.plan.role == Role::Main) {
                if matches!(&c.state, State::Waiting { reason, .. } if reason == "PodInitializing") {
                    c.state = waiting("ContainerCreating");
                }
            }
        }
        for c in self.containers.iter_mut().filter(|c| c.plan.role == Role::Main) {
            due(c, policy, is_queued, now, out);
            is_queued |= c.delays_later_starts();
        }
    }

    /// Begins to end the Pod, or hastens and widens an ending under way.
    pub(super) fn end(&mut self, then: Then, grace: Duration, now: Now) {
        let kill_at = now.mono + grace.max(MIN_GRACE);
        match &mut self.ending {
            None => {
                let (down, step) = (DownStep::Stop, Step::new());
                self.ending = Some(Ending { then, kill_at, down, kept_logs: false, known: false, step });
            }
            Some(e) => {
                e.then = e.then.max(then);
                e.kill_at = e.kill_at.min(kill_at);
                if e.down == DownStep::Kept && e.then == Then::Remove {
                    // What ran is gone long since; the logs and the object remain.
                    e.down = DownStep::Cleanup;
                    e.step = Step::new();
                }
                for s in self.containers.iter_mut().filter_map(|c| c.stopping.as_mut()) {
                    s.hasten(kill_at);
                }
            }
        }
    }

    pub(super) fn sandbox_lost(&mut self, now: Now, out: &mut Vec<Effect>) {
        if !self.sandbox.is_done() {
            return;
        }
        self.sandbox.at = StepAt::Idle;
        self.attached = false;
        if !self.network.is_busy() {
            // One under way is awaited before the teardown: netd must not attach after detaching.
            self.network.at = StepAt::Idle;
        }
        let text = "Pod sandbox changed, it will be killed and re-created.".to_owned();
        out.push(note("SandboxChanged", text, None));
        let ready_since = self.sandbox_lost_at.replace(now.mono).map(|lost| lost + self.sandbox_backoff.current());
        if ready_since.is_some_and(|since| now.mono < since + RESET_AFTER) {
            let text = format!("Back-off {}s re-creating the Pod sandbox", self.sandbox_backoff.advance().as_secs());
            out.push(warn("BackOff", text, None));
        } else {
            self.sandbox_backoff.reset();
        }
        // Everything in it died with it, unseen. What is still being started is awaited: its start
        // must not come to pass in the next sandbox.
        for c in self.containers.iter_mut().filter(|c| c.running_since().is_some()) {
            out.push(Effect::StopProbes { container: c.plan.name.clone(), readiness: true });
            c.lose_run(now);
        }
        self.end(Then::Recreate, Duration::ZERO, now);
    }

    fn advance_ending(&mut self, now: Now, out: &mut Vec<Effect>) {
        let Some(mut e) = self.ending.take() else { return };
        if e.down == DownStep::Stop {
            self.stop_all(e.kill_at, now, out);
            let busy = self.volumes.is_busy() || self.sandbox.is_busy() || self.network.is_busy();
            if busy || self.containers.iter().any(Record::alive) {
                self.ending = Some(e);
                return;
            }
            if e.then == Then::Recreate && self.stays_down() {
                e.then = Then::Keep;
            }
            e.step = Step::new();
            e.down = if self.network_touched { DownStep::Detach } else { DownStep::Cleanup };
        }
        match e.down {
            DownStep::Detach if e.step.begin(now) => out.push(Effect::DetachNetwork),
            DownStep::Cleanup if e.step.begin(now) => {
                e.kept_logs = e.then != Then::Remove;
                self.cleared |= !e.kept_logs;
                // As in Kubernetes, emptyDirs last as long as the Pod is to run here.
                let keep_volumes = e.then == Then::Recreate;
                out.push(Effect::Cleanup { keep_logs: e.kept_logs, keep_volumes });
            }
            DownStep::Delete if e.step.begin(now) => out.push(Effect::DeleteFromApi),
            DownStep::Over => out.push(Effect::Finished),
            _ => {}
        }
        self.ending = Some(e);
    }

    /// One step of the teardown succeeded.
    pub(super) fn step_down(&mut self, event: &Event) {
        let gone = self.gone;
        let Some(e) = &mut self.ending else { return };
        let next = match (event, e.down) {
            (Event::NetworkDetached, DownStep::Detach) => {
                self.network_touched = false;
                self.attached = false;
                self.network = Step::new();
                self.removed_addresses.clear();
                let had = std::mem::take(&mut self.addresses);
                // Nothing was had when an agent before this one had let go already.
                if e.then == Then::Keep && !had.is_empty() {
                    // Only of a Pod whose phase says that it has ended: nobody takes the address for
                    // its own then, and netd may give it to another.
                    self.released = had;
                }
                DownStep::Cleanup
            }
            (Event::CleanedUp, DownStep::Cleanup) => match e.then {
                Then::Recreate => {
                    self.reset_for_new_sandbox();
                    return;
                }
                Then::Keep => DownStep::Kept,
                // Deleted while it was cleaned up to be kept: the rest goes, too.
                Then::Remove if e.kept_logs => DownStep::Cleanup,
                Then::Remove if gone => DownStep::Over,
                Then::Remove => DownStep::Delete,
            },
            (Event::ApiDeleted, DownStep::Delete) => DownStep::Over,
            _ => return,
        };
        e.down = next;
        e.step = Step::new();
        if next == DownStep::Kept {
            e.step.done();
        }
    }

    /// With `Never` no sandbox follows one that something ran in, as in Kubernetes: an init container
    /// would run a second time, in a Pod that has failed. That does not apply to containers that the agent itself
    /// stopped in order to start them again, or whose own policy restarts them.
    fn stays_down(&self) -> bool {
        let policy = self.plan.restart;
        let resumes = |c: &Record| match (c.plan.role, &c.state) {
            (role, _) if c.replaced => role == Role::Main || self.restart_all.is_some(),
            (Role::Sidecar | Role::Ephemeral, _) => false,
            (_, State::Ended(ended)) => restarts(c, ended, policy),
            _ => c.last.as_ref().is_some_and(|last| restarts(c, last, policy)),
        };
        let has_run = self.containers.iter().any(|c| c.next > 0 && c.plan.role != Role::Ephemeral);
        self.is_finished() || (policy == RestartPolicy::Never && has_run && !self.containers.iter().any(resumes))
    }

    fn reset_for_new_sandbox(&mut self) {
        self.ending = None;
        self.volumes = Step::new();
        self.sandbox = Step::new();
        self.network = Step::new();
        self.attached = false;
        self.initialized &= self.containers.iter().all(|c| !c.plan.role.is_init());
        self.delay_new_sandbox();
        for c in self.containers.iter_mut().filter(|c| c.plan.role == Role::Init) {
            // A new sandbox is initialised anew, as Kubernetes does it.
            if !c.image.is_busy() {
                c.image.at = StepAt::Idle;
            }
            if let State::Ended(e) = std::mem::replace(&mut c.state, waiting("PodInitializing")) {
                c.last = Some(e);
            }
        }
    }

    /// Applies the back-off of a sandbox that keeps dying, and shows it on the containers that wait for it.
    fn delay_new_sandbox(&mut self) {
        let wait = self.sandbox_backoff.current();
        let Some(until) = self.sandbox_lost_at.map(|lost| lost + wait).filter(|until| *until > self.seen) else {
            return;
        };
        self.sandbox.at = StepAt::Until(until);
        for c in self.containers.iter_mut().filter(|c| c.plan.role != Role::Init) {
            if let State::Ended(ended) = &c.state
                && restarts(c, ended, self.plan.restart)
            {
                c.last = Some(ended.clone());
                let message = format!("back-off {}s re-creating the Pod sandbox", wait.as_secs());
                c.state = State::Waiting { reason: "CrashLoopBackOff".into(), message, until: Some(until) };
            }
        }
    }

    /// Starts all preStop hooks at once. A sidecar gets its signal only when the regular containers and the later
    /// sidecars have ended, or the grace period has.
    fn stop_all(&mut self, kill_at: Duration, now: Now, out: &mut Vec<Effect>) {
        let last = self.containers.iter().rposition(|c| c.alive() && matches!(c.plan.role, Role::Main | Role::Sidecar));
        let has_time = now.mono < kill_at;
        for (index, c) in self.containers.iter_mut().enumerate() {
            // One that is still being started is stopped when the runtime has answered.
            if !matches!(c.state, State::Running { .. }) {
                continue;
            }
            if let Some(stopping) = &mut c.stopping {
                stopping.hasten(kill_at);
                continue;
            }
            let is_needed = c.plan.role == Role::Sidecar && Some(index) < last;
            if c.drain == Drain::NotStarted {
                out.push(note("Killing", format!("Stopping container {}", c.plan.name), Some(c.plan.name.clone())));
            }
            if !has_time || !(is_needed || c.drain == Drain::InHook) {
                stop(c, kill_at, now, out);
            } else if c.drain == Drain::NotStarted {
                begin_drain(c, kill_at.saturating_sub(now.mono), out);
            }
        }
        self.kill_overdue(now, out);
    }

    fn kill_overdue(&mut self, now: Now, out: &mut Vec<Effect>) {
        for c in &mut self.containers {
            let due = c.stopping.and_then(|s| s.kill_due()).is_some_and(|t| t <= now.mono);
            if !due || !matches!(c.state, State::Running { .. }) {
                continue;
            }
            let attempt = c.attempt();
            if let Some(s) = &mut c.stopping {
                s.killed = true;
            }
            out.push(Effect::Stop { container: c.plan.name.clone(), attempt, kind: StopKind::Kill });
        }
    }
}

fn begin_drain(sidecar: &mut Record, grace: Duration, out: &mut Vec<Effect>) {
    let container = sidecar.plan.name.clone();
    out.push(Effect::StopProbes { container: container.clone(), readiness: false });
    if sidecar.plan.pre_stop {
        sidecar.drain = Drain::InHook;
        out.push(Effect::PreStop { container, attempt: sidecar.attempt(), grace });
    } else {
        sidecar.drain = Drain::AwaitingTurn;
    }
}

/// The end of a run that nobody saw.
pub(super) fn unknown_end(id: String, since: Option<Timestamp>, now: Timestamp) -> Ended {
    use super::super::event::Exit;
    Ended {
        exit: Exit {
            code: 137,
            signal: Some(9),
            oom_killed: false,
            started: since,
            finished: now,
            message: "The container could not be located when the pod was terminated".into(),
        },
        reason: "ContainerStatusUnknown".into(),
        id,
    }
}

fn kill_deadline(c: &Record) -> Option<Duration> {
    c.stopping.filter(|_| c.alive()).and_then(|s| s.kill_due())
}

/// How long the error itself is shown before the status says that its repetition is awaited.
const ERROR_SHOWN: Duration = Duration::from_secs(1);

fn pull_backoff_shown_at(c: &Record) -> Option<Duration> {
    match &c.state {
        State::Waiting { reason, until: Some(t), .. } if reason == "ErrImagePull" => {
            Some((*t + ERROR_SHOWN).saturating_sub(c.image.backoff.current()))
        }
        _ => None,
    }
}

fn show_pull_backoff(c: &mut Record, until: Duration, why: &str, out: &mut Vec<Effect>) {
    let text = format!("Back-off pulling image \"{}\"", c.plan.image);
    out.push(note("BackOff", text.clone(), Some(c.plan.name.clone())));
    out.push(warn("Failed", "Error: ImagePullBackOff".to_owned(), Some(c.plan.name.clone())));
    let message = format!("{text}: ErrImagePull: {why}");
    c.state = State::Waiting { reason: "ImagePullBackOff".into(), message, until: Some(until) };
}

/// Starts the container if its time has come: first its image, then itself. While it `is_queued` behind another
/// container, only its image is fetched.
fn due(c: &mut Record, policy: RestartPolicy, is_queued: bool, now: Now, out: &mut Vec<Effect>) {
    match &c.state {
        State::Starting | State::Running { .. } => return,
        State::Waiting { until: Some(t), message, .. } if *t > now.mono => {
            let (until, message) = (*t, message.clone());
            if pull_backoff_shown_at(c).is_some_and(|at| at <= now.mono) {
                show_pull_backoff(c, until, &message, out);
            }
            return;
        }
        State::Ended(e) if !restarts(c, e, policy) => return,
        State::Waiting { .. } | State::Ended(_) => {}
    }
    let container = c.plan.name.clone();
    if c.image.begin(now) {
        out.push(Effect::EnsureImage { container });
        return;
    }
    if !c.image.is_done() || is_queued {
        return;
    }
    // The next start looks at the image again: its policy may be Always.
    c.image.at = StepAt::Idle;
    let attempt = c.next;
    c.next += 1;
    c.begun_with = Some(c.plan.image.clone());
    c.replaced = false;
    c.unhealthy = false;
    c.drain = Drain::NotStarted;
    if let State::Ended(e) = std::mem::replace(&mut c.state, State::Starting) {
        c.last = Some(e);
    }
    out.push(Effect::Start { container, attempt });
}
