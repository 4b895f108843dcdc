//! Phase and conditions, derived from the containers' states as the kubelet derives them.
use super::{super::plan::Role, DownStep, Machine, Record, State, Then, advance::restarts};
use jiff::Timestamp;

/// The condition that lets a Job tell an eviction from a failure. The control plane sets it too, with other reasons.
pub const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// Its reason after an eviction for node pressure.
pub const EVICTED_BY_NODE: &str = "TerminationByKubelet";

/// The condition that is true while a restart rule has all containers stopped.
pub const ALL_RESTARTING: &str = "AllContainersRestarting";

/// `status.phase`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Something has not been started yet.
    Pending,
    /// All have been started; at least one runs or will run again.
    Running,
    /// All ended well, for good.
    Succeeded,
    /// All ended, at least one badly.
    Failed,
}

impl Phase {
    /// As Kubernetes writes it.
    pub fn word(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Running => "Running",
            Self::Succeeded => "Succeeded",
            Self::Failed => "Failed",
        }
    }
}

/// One of `status.conditions`, without its type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// "True" or "False".
    pub status: bool,
    /// Why it is not True; empty otherwise.
    pub reason: String,
    /// For people.
    pub message: String,
    /// When `status` last changed.
    pub since: Timestamp,
}

impl Machine {
    /// The Pod's phase.
    pub fn phase(&self) -> Phase {
        let going = self.ending.as_ref().is_some_and(|e| e.then >= Then::Keep);
        if self.is_given_up() || self.init_failed() {
            return Phase::Failed;
        }
        let mains: Vec<&Record> = self.containers.iter().filter(|c| c.plan.role == Role::Main).collect();
        let stopped = self.ending.as_ref().is_some_and(|e| e.down != DownStep::Stop);
        let policy = self.plan.restart;
        let ended_for_good = mains.iter().all(|c| match &c.state {
            State::Ended(e) => going || !restarts(c, e, policy),
            State::Waiting { .. } => going && stopped && c.last.is_some(),
            _ => false,
        });
        // An init container that runs again can still fail the Pod.
        let is_initializing = self.containers.iter().any(|c| c.plan.role == Role::Init && c.alive());
        if ended_for_good && !is_initializing {
            let failed = mains.iter().any(|c| match &c.state {
                State::Ended(e) => e.exit.code != 0,
                _ => c.last.as_ref().is_some_and(|e| e.exit.code != 0),
            });
            return if failed { Phase::Failed } else { Phase::Succeeded };
        }
        let started = mains.iter().all(|c| match &c.state {
            State::Running { .. } => !c.awaits_post_start() || c.last.is_some(),
            State::Ended(_) => true,
            State::Waiting { .. } | State::Starting => c.last.is_some(),
        });
        match (started && self.initialized, going && stopped) {
            (true, _) => Phase::Running,
            // Deleted before it ever ran.
            (false, true) => Phase::Failed,
            (false, false) => Phase::Pending,
        }
    }

    /// Nothing of the Pod will run again, by its restart policy or its deadline.
    pub(super) fn is_finished(&self) -> bool {
        let policy = self.plan.restart;
        if self.is_given_up() || self.init_failed() {
            return true;
        }
        let mut mains = self.containers.iter().filter(|c| c.plan.role == Role::Main).peekable();
        mains.peek().is_some() && mains.all(|c| matches!(&c.state, State::Ended(e) if !restarts(c, e, policy)))
    }

    /// The init and main containers that have ended, and that their restart policy does not start again.
    pub fn final_exits(&self) -> usize {
        let is_final = |c: &&Record| matches!(&c.state, State::Ended(e) if !restarts(c, e, self.plan.restart));
        self.containers.iter().filter(|c| matches!(c.plan.role, Role::Init | Role::Main)).filter(is_final).count()
    }

    /// It failed by what it took of time or disk, whatever its containers did.
    fn is_given_up(&self) -> bool {
        self.deadline_exceeded || self.evicted.is_some()
    }

    /// Whether a failed Pod has only failed because one of its containers never got to run.
    fn was_deleted_before_start(&self) -> bool {
        !self.is_finished() && self.containers.iter().any(|c| c.plan.role == Role::Main && c.next == 0)
    }

    fn init_failed(&self) -> bool {
        let policy = self.plan.restart;
        !self.initialized
            && self
                .containers
                .iter()
                .filter(|c| c.plan.role == Role::Init)
                .any(|c| matches!(&c.state, State::Ended(e) if e.exit.code != 0 && !restarts(c, e, policy)))
    }

    /// All init containers have done their work.
    pub(crate) fn initialized(&self) -> bool {
        self.initialized
    }

    /// The sandbox stands and its network has been acknowledged.
    pub fn sandbox_ready(&self) -> bool {
        self.sandbox.is_done() && (self.plan.host_network || self.attached)
    }

    /// Everything local is over, the object may go (or stay, if finished).
    pub fn is_kept(&self) -> bool {
        self.ending.as_ref().is_some_and(|e| e.down == DownStep::Kept || e.known && e.then == Then::Keep)
    }

    /// Deleted or finished: of a container that was to be started again, its last run is what there is.
    pub fn is_settled(&self) -> bool {
        self.is_kept() || self.is_removing()
    }

    /// The Pod is on its way out of the API.
    pub fn is_removing(&self) -> bool {
        self.ending.as_ref().is_some_and(|e| e.then == Then::Remove)
    }

    /// It is being stopped, taken down, or has been.
    pub fn is_ending(&self) -> bool {
        self.ending.is_some()
    }

    pub(super) fn update_conditions(&mut self, now: Timestamp) {
        let phase = self.phase();
        let over = matches!(phase, Phase::Succeeded | Phase::Failed);
        let sandbox = self.sandbox_ready() && !self.is_kept();
        self.condition("PodReadyToStartContainers", sandbox, "", String::new(), now);
        if let Some(message) = self.evicted.clone().filter(|_| self.disrupted) {
            self.condition(DISRUPTION_TARGET, true, EVICTED_BY_NODE, message, now);
        }
        if self.may_restart_all() {
            self.update_restarting_condition(phase, now);
        }
        let completed = if phase == Phase::Succeeded { "PodCompleted" } else { "" };
        let uninit = self.unready(|c| {
            c.plan.role == Role::Init && !matches!(&c.state, State::Ended(e) if e.exit.code == 0)
                || c.plan.role == Role::Sidecar && !c.started
        });
        let was_initialized =
            self.initialized || self.restart_all.as_ref().is_some_and(|restart| restart.was_initialized);
        let (reason, message) = if was_initialized {
            (completed, String::new())
        } else {
            ("ContainersNotInitialized", format!("containers with incomplete status: [{}]", uninit.join(" ")))
        };
        let message = if uninit.is_empty() { String::new() } else { message };
        let initialized = was_initialized || uninit.is_empty();
        let reason = if initialized && !was_initialized { "" } else { reason };
        self.condition("Initialized", initialized, reason, message, now);
        let unready = self.unready(|c| matches!(c.plan.role, Role::Main | Role::Sidecar) && !c.ready());
        let ready = unready.is_empty() && !over && sandbox;
        let (reason, message) = match phase {
            _ if ready => ("", String::new()),
            Phase::Succeeded => ("PodCompleted", String::new()),
            Phase::Failed if !self.was_deleted_before_start() => ("PodFailed", String::new()),
            _ => ("ContainersNotReady", format!("containers with unready status: [{}]", unready.join(" "))),
        };
        self.condition("ContainersReady", ready, reason, message.clone(), now);
        match self.unmet_gates.clone().filter(|_| ready) {
            Some(why) => self.condition("Ready", false, "ReadinessGatesNotReady", why, now),
            None => self.condition("Ready", ready, reason, message, now),
        }
    }

    fn update_restarting_condition(&mut self, phase: Phase, now: Timestamp) {
        let (status, reason, message) = match (phase, &self.restart_all) {
            (Phase::Succeeded, _) => (false, "PodCompleted", String::new()),
            (Phase::Failed, _) => (false, "PodFailed", String::new()),
            (_, Some(restart)) if restart.is_stopping => {
                (true, "RestartAllContainersStarted", format!("container {} matched a restart rule", restart.source))
            }
            _ => (false, "", String::new()),
        };
        self.condition(ALL_RESTARTING, status, reason, message, now);
    }

    fn unready(&self, which: impl Fn(&Record) -> bool) -> Vec<String> {
        self.containers.iter().filter(|c| which(c)).map(|c| c.plan.name.clone()).collect()
    }

    fn condition(&mut self, kind: &'static str, status: bool, reason: &str, message: String, now: Timestamp) {
        let since = match self.conditions.get(kind) {
            Some(old) if old.status == status => old.since,
            _ => now,
        };
        self.conditions.insert(kind, Condition { status, reason: reason.to_owned(), message, since });
    }
}
