//! The Pod lifecycle, decided without I/O or clock: [`Machine::on_event`] is told what happened
//! and answers what to do; the worker beside it does it and tells the outcome.
//!
//! ```text
//!            volumes -> sandbox -> network -> init containers in order -> containers
//!               |  each step: Idle -> Busy -> Done, or Waiting(until) -> Busy  |
//!               v                                                              v
//!   (deleted, deadline, all ended, sandbox lost)  ->  ending: stop what runs, await its exit
//!               -> detach network -> clean up -> Keep    finished Pod: stays in the API
//!                                             -> Remove  delete from API -> over
//!                                             -> Recreate  back to volumes; with Never and
//!                                                          something that ran: Keep
//!
//!   a container:  Waiting -> (image) -> Starting -> Running -> Ended -> Waiting (back-off) …
//! ```
//!
//! Invariants, each a property test: nothing starts before volumes, sandbox and network are done
//! ("policy before process"); an exit is never lost; one start of a container at a time; nothing
//! starts once the Pod is ending; a phase that says the end stays; the API object goes last, after
//! cleanup.
//!
//! The machine is level-based: every event is recorded, then [`Machine::advance`] derives from
//! the recorded state which effects are due.
mod advance;
#[cfg(test)]
mod away;
mod containers;
mod ephemeral;
#[cfg(test)]
mod kubelet_tests;
#[cfg(test)]
mod order;
mod phase;
#[cfg(test)]
mod properties;
mod record;
mod recover;
mod restart_all;
#[cfg(test)]
mod restart_tests;
mod suspend;
#[cfg(test)]
mod tests;

pub use containers::START_FAILED_CODE;
pub use phase::{ALL_RESTARTING, DISRUPTION_TARGET, EVICTED_BY_NODE};
pub use phase::{Condition, Phase};
use record::Drain;
pub(crate) use record::{CONFIG_ERROR, DownStep, Ending, Step, StepAt, Stopping, Then, waiting};
pub use record::{Ended, Record, State};
pub use recover::{Persisted, ShimContainer, ShimReport};

use super::{
    backoff::{Backoff, RECHECK},
    event::{Effect, Event, Note, Now, Retry},
    plan::{PodPlan, Role},
    terminations::Termination,
};
use jiff::Timestamp;
use std::{collections::BTreeMap, time::Duration};

/// What a Pod gets between SIGTERM and SIGKILL if its grace period ended while the agent was away, or its shim
/// cannot be used (Kubernetes: `minimumGracePeriodInSeconds`).
pub const GONE_GRACE: Duration = Duration::from_secs(2);

/// A shorter grace period counts as this one, so that preStop hooks still run.
const MIN_GRACE: Duration = Duration::from_secs(1);

/// What an evicted Pod gets: it goes on writing until its end (kubelet, past a hard threshold: 1 s).
const EVICTION_GRACE: Duration = Duration::from_secs(1);

/// The lifecycle of one Pod.
#[derive(Clone, Debug)]
pub struct Machine {
    /// What the Pod's spec asks for.
    pub plan: PodPlan,
    /// The Pod has `trellis.dev/fence-after`, so its shim may kill its containers.
    pub fenceable: bool,
    /// An agent of 0.5.0 or earlier started the Pod, and ignored `hostUsers`.
    pub predates_level_6: bool,
    /// One record for each container of the plan.
    pub containers: Vec<Record>,
    restart_all: Option<restart_all::RestartAll>,
    /// How long a running container continues after its image was edited. The driver sets it.
    pub image_change_delay: Duration,
    /// When the containers with an outdated image are stopped.
    replace_at: Duration,
    /// Exits that the driver has not counted yet.
    pub terminations: Vec<Termination>,
    /// The Pod's IP addresses, while it has a network.
    pub addresses: Vec<String>,
    /// Those of them that the Pod has taken off its interfaces. Its status leaves them out.
    pub removed_addresses: Vec<String>,
    /// What a finished Pod had: status goes on showing it, as in Kubernetes.
    pub(crate) released: Vec<String>,
    pub(crate) start_time: Timestamp,
    /// The Pod has outlived its `activeDeadlineSeconds`.
    pub deadline_exceeded: bool,
    /// Why it was evicted.
    pub evicted: Option<String>,
    /// The reason in place of `Evicted`, if the Pod was never admitted.
    pub(crate) rejected: Option<String>,
    /// Why the Pod waits for a runtime handler, until it has a sandbox.
    pub missing_handler: Option<String>,
    /// The eviction was for the node's sake, which makes the Pod a `DisruptionTarget`.
    pub disrupted: bool,
    /// The eviction was a shutdown of the machine.
    pub(crate) shut_down: bool,
    pub(crate) conditions: BTreeMap<&'static str, Condition>,
    /// Why the readiness gates keep the Pod unready. The driver sets it from the object, before an event.
    pub unmet_gates: Option<String>,
    /// How long the Pod had been active when this agent took it, at `started_mono`: the monotonic
    /// clock may begin with the agent.
    active_before: Duration,
    started_mono: Duration,
    /// When the last event was looked at.
    seen: Duration,
    volumes: Step,
    sandbox: Step,
    network: Step,
    /// When a sandbox was last lost, and the delay before the next one; the first is replaced at once.
    sandbox_lost_at: Option<Duration>,
    sandbox_backoff: Backoff,
    /// Attach was tried: netd must be told at the end.
    network_touched: bool,
    /// netd has acknowledged this sandbox's network once. It stands while it is handed over again, to
    /// an agent or a netd that was started anew: readiness goes by this, starts by `network`.
    attached: bool,
    initialized: bool,
    ending: Option<Ending>,
    /// The object is out of the API already.
    gone: bool,
    /// The Pod's files are being removed, or are: nothing is written any more, or they would come back.
    cleared: bool,
    last_persisted: Option<recover::Persisted>,
    /// [`Self::final_exits`] as of `last_persisted`.
    persisted_final_exits: usize,
}

impl Machine {
    /// A Pod that this node sees for the first time.
    pub fn new(plan: PodPlan, now: Now) -> Self {
        let mut containers: Vec<Record> = plan.containers.iter().cloned().map(Record::new).collect();
        if containers.iter().any(|c| c.plan.role.is_init()) {
            for c in containers.iter_mut() {
                c.state = waiting("PodInitializing");
            }
        }
        Self {
            plan,
            fenceable: false,
            predates_level_6: false,
            containers,
            restart_all: None,
            image_change_delay: Duration::ZERO,
            replace_at: Duration::ZERO,
            terminations: Vec::new(),
            addresses: Vec::new(),
            removed_addresses: Vec::new(),
            released: Vec::new(),
            start_time: now.wall,
            deadline_exceeded: false,
            evicted: None,
            rejected: None,
            missing_handler: None,
            disrupted: false,
            shut_down: false,
            conditions: BTreeMap::new(),
            unmet_gates: None,
            active_before: Duration::ZERO,
            started_mono: now.mono,
            seen: now.mono,
            volumes: Step::new(),
            sandbox: Step::new(),
            network: Step::new(),
            sandbox_lost_at: None,
            sandbox_backoff: Backoff::standard(),
            network_touched: false,
            attached: false,
            initialized: false,
            ending: None,
            gone: false,
            cleared: false,
            last_persisted: None,
            persisted_final_exits: 0,
        }
    }

    /// Records `event` and answers everything that is due at `now`, in order.
    pub fn on_event(&mut self, event: Event, now: Now) -> Vec<Effect> {
        let mut out = Vec::new();
        self.seen = now.mono;
        let (tick, cleared) = (matches!(event, Event::Tick), self.cleared);
        self.record(event, now, &mut out);
        self.advance(now, &mut out);
        self.update_conditions(now.wall);
        let snapshot = self.persisted();
        if self.last_persisted.as_ref() != Some(&snapshot) && !cleared {
            // Before the effects: a start must be on disk before it happens, or its exit code
            // would belong to nobody after a crash of the agent.
            out.insert(0, Effect::Persist { sync: self.needs_sync() });
            self.last_persisted = Some(snapshot);
            self.persisted_final_exits = self.final_exits();
        }
        if !tick || !out.is_empty() {
            out.push(Effect::ReportStatus);
        }
        out
    }

    fn needs_sync(&self) -> bool {
        let has_finished = matches!(self.phase(), Phase::Succeeded | Phase::Failed);
        let has_new_final_exit = self.final_exits() > self.persisted_final_exits;
        // The files of a deleted Pod are about to be removed, which would have to wait for the sync.
        (has_finished || has_new_final_exit) && !self.is_removing()
    }

    fn record(&mut self, event: Event, now: Now, out: &mut Vec<Effect>) {
        match event {
            Event::Updated(plan) => self.updated(plan),
            Event::Delete { grace } => self.end(Then::Remove, grace, now),
            Event::Gone => {
                self.gone = true;
                self.end(Then::Remove, MIN_GRACE, now);
            }
            Event::VolumesReady => self.volumes.done(),
            Event::VolumesFailed { message, retry } => {
                match retry {
                    Retry::Soon | Retry::WithBackoff => self.volumes.failed(now),
                    Retry::OnChange => self.volumes.at = StepAt::Until(now.mono + RECHECK),
                }
                out.push(warn("FailedMount", message, None));
            }
            Event::SandboxCreated => {
                self.sandbox.done();
                self.missing_handler = None;
            }
            Event::SandboxFailed { message } => {
                self.sandbox.failed(now);
                out.push(sandbox_failure(&message));
            }
            Event::HandlerUnavailable { message } => {
                self.sandbox.failed(now);
                out.push(sandbox_failure(&message));
                self.missing_handler = Some(message);
            }
            Event::SandboxLost => self.sandbox_lost(now, out),
            Event::Suspend => self.suspend(now, out),
            Event::VolumesReleased => self.retry_volumes(),
            Event::NetworkAttached { addresses } => {
                self.network.done();
                self.attached = true;
                self.addresses = addresses;
            }
            Event::AddressesRemoved { addresses } => self.removed_addresses = addresses,
            Event::NetworkFailed { message } => {
                self.network.failed(now);
                out.push(sandbox_failure(&format!("cannot attach the Pod to the network: {message}")));
            }
            Event::NetworkDetached | Event::CleanedUp | Event::ApiDeleted => self.step_down(&event),
            Event::TeardownFailed { message } => {
                if let Some(ending) = &mut self.ending {
                    ending.step.failed(now);
                    out.push(warn("FailedKillPod", message, None));
                }
            }
            Event::Evicted { message } => self.evict(message, EVICTION_GRACE, false, now, out),
            Event::Rejected { reason, message } => {
                out.push(warn(reason, message.clone(), None));
                let message = format!("Pod was rejected: {message}");
                (self.evicted, self.rejected) = (Some(message), Some(reason.to_owned()));
                self.end(Then::Keep, Duration::ZERO, now);
            }
            Event::EvictedForPressure { message, grace } => self.evict(message, grace, true, now, out),
            Event::Tick => {}
            event => self.record_container(event, now, out),
        }
    }

    /// A Pod that is already stopping for good is only hurried.
    fn evict(&mut self, message: String, grace: Duration, for_pressure: bool, now: Now, out: &mut Vec<Effect>) {
        let is_over = self.is_finished() || self.ending.as_ref().is_some_and(|ending| ending.then >= Then::Keep);
        if !is_over {
            out.push(warn("Evicted", message.clone(), None));
            self.evicted = Some(message);
            self.disrupted = for_pressure;
        }
        if !is_over || for_pressure {
            self.end(Then::Keep, grace.min(self.plan.grace), now);
        }
    }

    /// What runs on with another image than it should is stopped by [`Machine::stop_condemned`].
    fn updated(&mut self, plan: PodPlan) {
        self.add_ephemeral(&plan);
        for new in &plan.containers {
            let Some(c) = self.find(&new.name) else { continue };
            let image_changed = c.plan.image != new.image;
            c.replaced |= c.alive() && c.plan.fixed_resources != new.fixed_resources;
            c.plan = new.clone();
            if !image_changed {
                continue;
            }
            c.replaced |= c.alive() && c.plan.role != Role::Init;
            if !c.image.is_busy() {
                // One under way is begun again by the driver, which knows what it asked for.
                c.image.at = StepAt::Idle;
            }
            // What went wrong with the old image says nothing about this one.
            c.image.backoff.reset();
            c.crashed = false;
            c.crash_backoff.reset();
            if let State::Waiting { until, .. } = &mut c.state {
                *until = None;
            }
            self.skip_restart_backoff();
            if self.replace_at <= self.seen {
                self.replace_at = self.seen + self.image_change_delay;
            }
        }
        self.plan = plan;
    }

    /// Whether the Pod has ended and none of its containers runs any more.
    pub fn has_stopped(&self) -> bool {
        matches!(self.phase(), Phase::Succeeded | Phase::Failed) && !self.containers.iter().any(Record::alive)
    }

    /// Whether any container has been handed to the runtime.
    pub fn has_run(&self) -> bool {
        self.containers.iter().any(|c| c.next > 0)
    }

    fn find(&mut self, name: &str) -> Option<&mut Record> {
        self.containers.iter_mut().find(|c| c.plan.name == name)
    }
}

/// Asks a running container to stop, with SIGKILL due at `kill_at`.
pub(crate) fn stop(c: &mut Record, kill_at: Duration, now: Now, out: &mut Vec<Effect>) {
    use super::event::StopKind;
    let has_run_hook = c.plan.pre_stop && c.drain != Drain::NotStarted;
    let grace = if has_run_hook { Duration::ZERO } else { kill_at.saturating_sub(now.mono) };
    let signal_by = if c.plan.pre_stop { now.mono + grace } else { now.mono };
    c.stopping = Some(Stopping::until(kill_at, signal_by));
    // It has its verdict; whether it is alive while it goes is of no interest.
    out.push(Effect::StopProbes { container: c.plan.name.clone(), readiness: false });
    out.push(Effect::Stop { container: c.plan.name.clone(), attempt: c.attempt(), kind: StopKind::Ask { grace } });
}

fn sandbox_failure(cause: &str) -> Effect {
    warn("FailedCreatePodSandBox", format!("Failed to create pod sandbox: {cause}"), None)
}

pub(crate) fn note(reason: &'static str, message: String, container: Option<String>) -> Effect {
    Effect::Note(Note { warning: false, reason, message, container })
}

pub(crate) fn warn(reason: &'static str, message: String, container: Option<String>) -> Effect {
    Effect::Note(Note { warning: true, reason, message, container })
}
