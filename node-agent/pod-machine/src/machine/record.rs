//! What the machine remembers: steps, containers, the way down.
use super::super::{
    backoff::Backoff,
    event::{Exit, Now},
    plan::{ContainerPlan, Role},
};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A step that is done once, and again after a wait when it failed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Step {
    pub(crate) at: StepAt,
    pub(super) backoff: Backoff,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum StepAt {
    Idle,
    Busy,
    Done,
    Until(Duration),
}

impl Step {
    pub(super) fn new() -> Self {
        Self { at: StepAt::Idle, backoff: Backoff::step() }
    }

    pub(super) fn done(&mut self) {
        self.at = StepAt::Done;
        self.backoff.reset();
    }

    pub(super) fn failed(&mut self, now: Now) {
        self.at = StepAt::Until(now.mono + self.backoff.advance());
    }

    /// True when the step must be begun now; it is Busy from then on.
    pub(super) fn begin(&mut self, now: Now) -> bool {
        let due = match self.at {
            StepAt::Idle => true,
            StepAt::Until(t) => t <= now.mono,
            StepAt::Busy | StepAt::Done => false,
        };
        if due {
            self.at = StepAt::Busy;
        }
        due
    }

    pub(super) fn is_done(&self) -> bool {
        self.at == StepAt::Done
    }

    pub(super) fn is_busy(&self) -> bool {
        self.at == StepAt::Busy
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        match self.at {
            StepAt::Until(t) => Some(t),
            _ => None,
        }
    }
}

/// One ended run of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// How.
    pub exit: Exit,
    /// Completed, Error, OOMKilled, StartError, ContainerStatusUnknown.
    pub reason: String,
    /// The runtime's id of that run.
    pub id: String,
}

/// Where a container is.
#[derive(Clone, Debug, PartialEq)]
pub enum State {
    /// Not running, for the reason that status shows.
    Waiting {
        /// ContainerCreating, PodInitializing, CrashLoopBackOff, ErrImagePull …
        reason: String,
        /// For people.
        message: String,
        /// Not before this monotonic time.
        until: Option<Duration>,
    },
    /// Handed to the runtime, which has not answered yet.
    Starting,
    /// Its process runs.
    Running {
        /// Wall time of the start.
        since: Timestamp,
    },
    /// Its process ended, for good or to be started again at once.
    Ended(Ended),
}

/// The minimum time from the stop signal to SIGKILL (Kubernetes: `minimumGracePeriodInSeconds`).
const MOMENT: Duration = Duration::from_secs(2);

/// SIGTERM was sent, or is when the preStop hook is over; SIGKILL follows.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Stopping {
    kill_at: Duration,
    /// SIGKILL is not sent before: a program that gets its signal when all the time is over has a moment
    /// to act on it.
    not_before: Duration,
    /// The hook is over and the signal sent, or tried.
    asked: bool,
    pub(super) killed: bool,
    /// A SIGKILL that could not be sent is tried again then; hastening the ending does not move it.
    retry_at: Duration,
    backoff: Backoff,
}

impl Stopping {
    /// `signal_by` is the latest time at which the stop signal is sent.
    pub(super) fn until(kill_at: Duration, signal_by: Duration) -> Self {
        let not_before = signal_by + MOMENT;
        let (retry_at, backoff) = (Duration::ZERO, Backoff::step());
        Self { kill_at, not_before, asked: false, killed: false, retry_at, backoff }
    }

    /// When SIGKILL follows, of one that has its signal: what the next agent needs to know of it.
    pub(super) fn asked_until(&self) -> Option<Duration> {
        self.asked.then(|| self.kill_at.max(self.not_before))
    }

    /// One that an agent before this one asked.
    pub(super) fn resume(kill_at: Duration) -> Self {
        Self { asked: true, not_before: Duration::ZERO, ..Self::until(kill_at, kill_at) }
    }

    /// When SIGKILL is to be sent; `None` when it is on its way.
    pub(super) fn kill_due(&self) -> Option<Duration> {
        (!self.killed).then(|| self.kill_at.max(self.not_before).max(self.retry_at))
    }

    /// The hook is over, the signal sent.
    pub(super) fn asked(&mut self, now: Now) {
        self.asked = true;
        self.not_before = now.mono + MOMENT;
    }

    /// Less time than before, never more.
    pub(super) fn hasten(&mut self, kill_at: Duration) {
        if kill_at < self.kill_at {
            self.kill_at = kill_at;
            self.not_before = self.not_before.min(kill_at + MOMENT);
        }
    }

    pub(super) fn kill_failed(&mut self, now: Now) {
        self.killed = false;
        self.retry_at = now.mono + self.backoff.advance();
    }
}

/// A sidecar's progress between the start of its Pod's termination and its own stop signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Drain {
    NotStarted,
    InHook,
    AwaitingTurn,
}

/// All the machine knows of one container.
#[derive(Clone, Debug)]
pub struct Record {
    /// Its plan.
    pub plan: ContainerPlan,
    /// Where it is.
    pub state: State,
    /// The run before the present one.
    pub last: Option<Ended>,
    /// `imageID`.
    pub image_id: String,
    /// Its image's STOPSIGNAL.
    pub stop_signal: Option<String>,
    /// The runtime's id of the present run.
    pub id: String,
    /// Its postStart hook is over and its startup probe passed, as far as it has them.
    pub started: bool,
    /// Its readiness probe's verdict; true without one.
    pub probe_ready: bool,
    /// The number the next start gets.
    pub(crate) next: u32,
    pub(super) image: Step,
    /// How far its image is that is being fetched; only where that takes its time.
    pub(crate) pulling: Option<String>,
    /// When its image was last found to be here, and the one that is wanted.
    pub(super) image_seen: Duration,
    /// The first crash restarts at once, later ones wait.
    pub(super) crashed: bool,
    pub(super) crash_backoff: Backoff,
    pub(super) stopping: Option<Stopping>,
    pub(super) drain: Drain,
    /// The current run has a postStart hook that has not succeeded yet.
    pub(super) post_start_pending: bool,
    /// The image that the present run was begun with, as the spec named it then. `None`: not known,
    /// of a run that another release began.
    pub(super) begun_with: Option<String>,
    /// Its image was changed in the spec, or its volumes are restored: start again whatever the policy says.
    pub replaced: bool,
    /// It was stopped because a probe found it so: a failure, whatever code it ends with.
    pub(super) unhealthy: bool,
    /// What the last try found missing: shown until a try gets further.
    pub config_error: Option<String>,
    pub(super) config_backoff: Backoff,
}

impl Record {
    /// One that waits because its image could not be had waits no longer.
    pub(super) fn look_for_image(&mut self, now: Now) {
        if self.image.deadline().is_some()
            && let State::Waiting { until, .. } = &mut self.state
        {
            self.image.at = StepAt::Until(now.mono);
            *until = Some(now.mono);
        }
    }

    pub(super) fn new(plan: ContainerPlan) -> Self {
        Self {
            plan,
            state: waiting("ContainerCreating"),
            last: None,
            image_id: String::new(),
            stop_signal: None,
            id: String::new(),
            started: false,
            probe_ready: false,
            next: 0,
            image: Step { at: StepAt::Idle, backoff: Backoff::standard() },
            pulling: None,
            image_seen: Duration::ZERO,
            crashed: false,
            crash_backoff: Backoff::standard(),
            stopping: None,
            drain: Drain::NotStarted,
            post_start_pending: false,
            begun_with: None,
            replaced: false,
            unhealthy: false,
            config_error: None,
            config_backoff: Backoff::step(),
        }
    }

    /// `restartCount`: starts beyond the first.
    pub fn restart_count(&self) -> u32 {
        self.next.saturating_sub(1)
    }

    /// Where it is, for messages: "running", "waiting (CrashLoopBackOff)", "terminated (Error, exit code 3)".
    /// `settled`: its Pod is, so it will not be started again.
    pub fn describe(&self, settled: bool) -> String {
        let ended = |e: &Ended| format!("terminated ({}, exit code {})", e.reason, e.exit.code);
        match &self.state {
            State::Waiting { .. } if settled && self.last.is_some() => {
                self.last.as_ref().map(ended).unwrap_or_default()
            }
            State::Waiting { reason, .. } => format!("waiting ({reason})"),
            // What the last try missed, this one may miss too: as in status.
            State::Starting if self.config_error.is_some() => format!("waiting ({CONFIG_ERROR})"),
            State::Starting => "being started".to_owned(),
            State::Running { .. } => "running".to_owned(),
            State::Ended(e) => ended(e),
        }
    }

    /// Ready to serve, as far as this container goes.
    pub fn ready(&self) -> bool {
        matches!(self.state, State::Running { .. }) && self.started && (!self.plan.readiness_probe || self.probe_ready)
    }

    /// The run with that id, if it has ended and is still remembered.
    pub(super) fn ended_run(&mut self, id: &str) -> Option<&mut Ended> {
        let present = match &mut self.state {
            State::Ended(e) => Some(e),
            _ => None,
        };
        present.into_iter().chain(&mut self.last).find(|e| e.id == id)
    }

    /// Its process runs, but it counts as being created until its postStart hook has succeeded.
    pub(crate) fn awaits_post_start(&self) -> bool {
        self.post_start_pending && matches!(self.state, State::Running { .. })
    }

    /// Containers start one at a time, in the order of the spec. One that cannot start now is skipped.
    pub(super) fn delays_later_starts(&self) -> bool {
        self.image.is_busy() || self.state == State::Starting || self.awaits_post_start()
    }

    /// It has been asked to end.
    pub fn is_stopping(&self) -> bool {
        self.stopping.is_some()
    }

    /// When the current run began, if it is running.
    pub fn running_since(&self) -> Option<Timestamp> {
        match self.state {
            State::Running { since } => Some(since),
            _ => None,
        }
    }

    /// Ends the current run, whose exit nobody saw.
    pub(super) fn lose_run(&mut self, now: Now) {
        let id = std::mem::take(&mut self.id);
        self.state = State::Ended(super::advance::unknown_end(id, self.running_since(), now.wall));
        self.stopping = None;
        self.started = false;
        self.probe_ready = false;
    }

    /// Whether it is starting or running.
    pub fn alive(&self) -> bool {
        matches!(self.state, State::Starting | State::Running { .. })
    }

    /// The image of the running or ended instance, or else the one that the next will have.
    pub(crate) fn current_image(&self) -> &str {
        let is_waiting = matches!(self.state, State::Waiting { .. });
        self.begun_with.as_deref().filter(|_| !is_waiting).unwrap_or(&self.plan.image)
    }

    /// It runs, and its image is another one by now.
    pub(super) fn is_outdated(&self) -> bool {
        let other = self.begun_with.as_ref().is_some_and(|image| *image != self.plan.image);
        // An init container runs to its end with what it has.
        other && self.plan.role != Role::Init && matches!(self.state, State::Running { .. })
    }

    pub(super) fn attempt(&self) -> u32 {
        self.next.saturating_sub(1)
    }

    pub(super) fn is_current(&self, attempt: u32) -> bool {
        self.next > 0 && self.attempt() == attempt
    }
}

/// Why a container waits whose ConfigMap, Secret or user is missing.
pub(crate) const CONFIG_ERROR: &str = "CreateContainerConfigError";

pub(crate) fn waiting(reason: &str) -> State {
    State::Waiting { reason: reason.into(), message: String::new(), until: None }
}

/// What follows when everything has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Then {
    /// Make the sandbox anew and go on.
    Recreate,
    /// The Pod is finished: its object and logs stay.
    Keep,
    /// The Pod is deleted.
    Remove,
}

#[derive(Clone, Debug)]
pub(crate) struct Ending {
    pub(super) then: Then,
    /// When SIGKILL is due for whatever still runs.
    pub(super) kill_at: Duration,
    pub(super) down: DownStep,
    /// The cleanup under way, or the last one, leaves logs and state in place.
    pub(super) kept_logs: bool,
    /// It had finished before this agent came, and is shown so while what may be left is cleaned up.
    pub(super) known: bool,
    pub(super) step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum DownStep {
    Stop,
    Detach,
    Cleanup,
    Delete,
    /// Only with `Then::Keep`: waiting to be deleted.
    Kept,
    Over,
}
