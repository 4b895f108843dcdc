//! What survives the agent: the part of the machine's state that is kept on disk, and the
//! machine's rebirth from it and from what the Pod's shim reports.
use super::{
    super::{
        event::{Exit, Now},
        plan::{PodPlan, Role},
    },
    Condition, DownStep, Ended, Ending, GONE_GRACE, Machine, State, Step, Stopping, Then,
    containers::{crash_loop_message, pod_label},
    restart_all::RestartAll,
    waiting,
};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The format this build writes.
const VERSION: u32 = 1;

/// The machine's state on disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Persisted {
    version: u32,
    uid: String,
    start_time: Timestamp,
    deadline_exceeded: bool,
    /// Why it was evicted.
    #[serde(default)]
    evicted: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rejected: Option<String>,
    /// The Pod only waits for a runtime handler, and `evicted` says which. A release that ignores this field then fails
    /// the Pod, instead of running it without the isolation that it asks for.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    awaits_handler: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    disrupted: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    shut_down: bool,
    initialized: bool,
    /// The Pod ran to its end; nothing of it is to be started again.
    finished: bool,
    /// A sandbox was made, or about to be.
    sandbox: bool,
    /// netd had acknowledged the sandbox's network.
    #[serde(default)]
    attached: bool,
    /// What netd gave: probes go on by them before netd has answered again.
    #[serde(default)]
    addresses: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    removed_addresses: Vec<String>,
    /// What it had when it finished.
    #[serde(default)]
    released: Vec<String>,
    /// It is on its way down for good.
    #[serde(default)]
    ending: Option<PersistedEnding>,
    /// Always written as true. Without it, an agent of 0.9 would treat the Pod as one of an early release.
    #[serde(default)]
    level_4_rules: bool,
    /// Likewise.
    #[serde(default)]
    level_5_rules: bool,
    /// The opposite of [`Machine::predates_level_6`], because those releases did not write it.
    #[serde(default)]
    level_6_rules: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restart_all: Option<RestartAll>,
    containers: Vec<PersistedContainer>,
}

/// Without it an agent that comes back while a Pod is being deleted would give it all its time once
/// more, and while no control plane answers it would even start what had ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct PersistedEnding {
    /// Deleted; otherwise finished.
    remove: bool,
    /// SIGKILL is due then, by the machine's monotonic clock: whoever is to get it does not outlive a
    /// boot either.
    kill_at: Duration,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct PersistedContainer {
    name: String,
    next: u32,
    alive: bool,
    since: Option<Timestamp>,
    ended: Option<Ended>,
    last: Option<Ended>,
    crashed: bool,
    backoff_secs: u64,
    image_id: String,
    /// Of the image: the agent that stops it may not be the one that started it.
    #[serde(default)]
    stop_signal: Option<String>,
    id: String,
    /// Had passed its startup probe, or has none.
    #[serde(default)]
    started: bool,
    /// Its readiness probe's last verdict.
    #[serde(default)]
    probe_ready: bool,
    /// The image in the spec when the present run began.
    #[serde(default)]
    begun_with: Option<String>,
    /// It has had its signal, after the hook, which is not run again; SIGKILL is due then, by the clock
    /// of [`PersistedEnding::kill_at`].
    #[serde(default)]
    asked_until: Option<Duration>,
    /// Stopped because its image was changed.
    #[serde(default)]
    replaced: bool,
    /// Stopped because a probe failed.
    #[serde(default)]
    unhealthy: bool,
}

/// One container as a shim reports it after the agent's restart.
#[derive(Clone, Debug)]
pub struct ShimContainer {
    /// Its name in the Pod.
    pub name: String,
    /// Which start of it.
    pub attempt: u32,
    /// The runtime's id.
    pub id: String,
    /// When its program was let go.
    pub started: Option<Timestamp>,
    /// How it ended, if it did.
    pub exit: Option<Exit>,
}

/// What a shim holds, or had written down. Containers that were made but never started are not in
/// it: the driver deletes those first.
#[derive(Clone, Debug, Default)]
pub struct ShimReport {
    /// Containers, running and ended; of a dead shim only those whose end it had seen.
    pub containers: Vec<ShimContainer>,
    /// The shim is dead, and everything that ran in the sandbox with it.
    pub dead: bool,
}

impl Persisted {
    /// True for a text this build can read and that belongs to `uid`.
    pub fn fits(&self, uid: &str) -> bool {
        self.version == VERSION && self.uid == uid
    }

    /// Whether the saved state records an eviction.
    pub fn is_evicted(&self) -> bool {
        self.evicted.is_some() && !self.awaits_handler
    }

    /// Makes the next agent report the Pod as failed by a disruption, unless it has failed for another reason.
    pub fn fail_by_shutdown(&mut self) {
        if self.evicted.is_none() && !self.deadline_exceeded {
            self.evicted = Some("Pod was terminated in response to imminent node shutdown.".to_owned());
            (self.disrupted, self.shut_down) = (true, true);
        }
        self.ending.get_or_insert(PersistedEnding { remove: false, kill_at: Duration::ZERO });
    }

    /// As releases wrote it that did not keep the image a run was begun with.
    #[cfg(test)]
    pub(super) fn forget_begun_with(&mut self) {
        self.containers.iter_mut().for_each(|c| c.begun_with = None);
    }

    /// `imageID` of every container that has had an image.
    pub fn image_ids(&self) -> impl Iterator<Item = &str> {
        self.containers.iter().map(|c| c.image_id.as_str()).filter(|id| !id.is_empty())
    }
}

impl Machine {
    pub(super) fn persisted(&self) -> Persisted {
        let finished = self.ending.as_ref().is_some_and(|e| e.then == Then::Keep && e.down != DownStep::Stop);
        let ending = self.ending.as_ref().filter(|e| e.then >= Then::Keep && !finished);
        let containers = self.containers.iter().map(|c| PersistedContainer {
            name: c.plan.name.clone(),
            next: c.next,
            alive: c.alive(),
            since: c.running_since(),
            ended: match &c.state {
                State::Ended(e) => Some(e.clone()),
                _ => None,
            },
            last: c.last.clone(),
            crashed: c.crashed,
            backoff_secs: c.crash_backoff.current().as_secs(),
            image_id: c.image_id.clone(),
            stop_signal: c.stop_signal.clone(),
            id: c.id.clone(),
            started: c.started,
            probe_ready: c.probe_ready,
            begun_with: c.begun_with.clone(),
            asked_until: c.stopping.as_ref().and_then(Stopping::asked_until),
            replaced: c.replaced,
            unhealthy: c.unhealthy,
        });
        Persisted {
            version: VERSION,
            uid: self.plan.uid.clone(),
            start_time: self.start_time,
            deadline_exceeded: self.deadline_exceeded,
            evicted: self.evicted.clone().or_else(|| self.missing_handler.clone()),
            awaits_handler: self.evicted.is_none() && self.missing_handler.is_some(),
            rejected: self.rejected.clone(),
            disrupted: self.disrupted,
            shut_down: self.shut_down,
            initialized: self.initialized,
            finished,
            // One that was lost is there until it is cleaned up: an agent that comes back before must do
            // that, and begin with the init containers.
            sandbox: self.sandbox.is_done()
                || self.sandbox.is_busy()
                || self.ending.as_ref().is_some_and(|e| e.then == Then::Recreate),
            attached: self.attached,
            addresses: self.addresses.clone(),
            removed_addresses: self.removed_addresses.clone(),
            released: self.released.clone(),
            ending: ending.map(|e| PersistedEnding { remove: e.then == Then::Remove, kill_at: e.kill_at }),
            level_4_rules: true,
            level_5_rules: true,
            level_6_rules: !self.predates_level_6,
            restart_all: self.restart_all.clone(),
            containers: containers.collect(),
        }
    }

    /// The snapshot could not be written: the next event asks for it again, or what a full disk kept out would be
    /// missing for good, and a Pod that has finished would run once more.
    pub fn not_saved(&mut self) {
        self.last_persisted = None;
        self.persisted_final_exits = 0;
    }

    /// The snapshot that `Effect::Persist` asks to be written.
    pub fn snapshot(&self) -> Option<&Persisted> {
        self.last_persisted.as_ref()
    }

    /// Transition times of conditions that the API object already carries.
    pub fn seed_condition(&mut self, kind: &'static str, condition: Condition) {
        self.conditions.insert(kind, condition);
    }

    /// A Pod whose object says that it has ended, of which this node knows nothing more: there is
    /// nothing to run, and its status stays as it is.
    pub fn finished_elsewhere(plan: PodPlan, now: Now) -> Self {
        let mut machine = Self::new(plan, now);
        machine.keep(DownStep::Kept);
        machine
    }

    /// It has finished; `down` is what comes next.
    fn keep(&mut self, down: DownStep) {
        let mut step = Step::new();
        if down == DownStep::Kept {
            step.done();
        }
        let (then, kill_at) = (Then::Keep, Duration::ZERO);
        self.ending = Some(Ending { then, kill_at, down, kept_logs: true, known: true, step });
    }

    /// The machine as it was before the agent ended. `shim` is what the Pod's shim says, or left
    /// behind when it was killed; `None` when there is nothing of it (the machine rebooted).
    pub fn recover(plan: PodPlan, saved: &Persisted, shim: Option<&ShimReport>, now: Now) -> Self {
        let mut m = Self::new(plan, now);
        m.predates_level_6 = !saved.level_6_rules;
        let (shim, last_words) = match shim {
            Some(report) if report.dead => (None, report.containers.as_slice()),
            living => (living, &[][..]),
        };
        m.active_since(saved.start_time, now);
        m.deadline_exceeded = saved.deadline_exceeded;
        if saved.awaits_handler {
            m.missing_handler.clone_from(&saved.evicted);
        } else {
            m.evicted.clone_from(&saved.evicted);
        }
        m.rejected.clone_from(&saved.rejected);
        m.disrupted = saved.disrupted;
        m.shut_down = saved.shut_down;
        m.initialized = saved.initialized;
        m.released.clone_from(&saved.released);
        if shim.is_some() {
            m.addresses.clone_from(&saved.addresses);
            m.removed_addresses.clone_from(&saved.removed_addresses);
            m.attached = saved.attached;
        }
        for p in &saved.containers {
            m.recover_container(p, now);
        }
        if let Some(restart) = &saved.restart_all {
            m.recover_restart_all(restart, now);
        }
        if saved.finished && shim.is_none() {
            // The last agent may have been killed before everything was cleaned up: that is done again. What
            // was released netd has taken back.
            m.addresses.clone_from(&saved.addresses);
            m.network_touched = !m.plan.host_network && saved.released.is_empty();
            m.keep(if m.network_touched { DownStep::Detach } else { DownStep::Cleanup });
            return m;
        }
        match shim {
            Some(report) => m.adopt(report, now),
            None if saved.sandbox || m.containers.iter().any(super::Record::alive) => {
                m.lost_while_away(last_words, now)
            }
            None => {}
        }
        if let Some(e) = &saved.ending {
            let then = if e.remove { Then::Remove } else { Then::Keep };
            // One that was not asked yet gets its signal, and a moment to act on it.
            m.end(then, e.kill_at.saturating_sub(now.mono).max(GONE_GRACE), now);
        } else if saved.finished {
            // The exit of a sidecar that was stopped at the end must not match a restart rule.
            m.end(Then::Keep, m.plan.grace, now);
        }
        m
    }

    /// activeDeadlineSeconds counts from startTime, on the wall clock by definition. A clock that was
    /// put back makes the Pod newborn, at most.
    fn active_since(&mut self, start: Timestamp, now: Now) {
        self.start_time = start;
        let active = now.wall.duration_since(start).max(jiff::SignedDuration::ZERO);
        (self.active_before, self.started_mono) = (active.unsigned_abs(), now.mono);
    }

    fn recover_container(&mut self, p: &PersistedContainer, now: Now) {
        let (initialized, label) = (self.initialized, pod_label(&self.plan));
        let Some(c) = self.find(&p.name) else { return };
        c.next = p.next;
        c.last = p.last.clone();
        c.crashed = p.crashed;
        c.crash_backoff.resume(Duration::from_secs(p.backoff_secs));
        c.image_id = p.image_id.clone();
        c.stop_signal = p.stop_signal.clone();
        c.id = p.id.clone();
        // A postStart hook that was under way is neither run again nor waited for, as in Kubernetes.
        c.started = p.alive && (p.started || !c.plan.startup_probe);
        // Until its probe says otherwise: that the agent was away changed nothing about it.
        c.probe_ready = p.alive && p.probe_ready;
        c.begun_with.clone_from(&p.begun_with);
        c.stopping = p.asked_until.filter(|_| p.alive).map(Stopping::resume);
        c.replaced = p.replaced;
        c.unhealthy = p.unhealthy;
        c.state = if p.alive {
            p.since.map_or(State::Starting, |since| State::Running { since })
        } else if let Some(e) = &p.ended {
            State::Ended(e.clone())
        } else if c.next > 0 && p.backoff_secs > 0 {
            // Only the wall clock spans a reboot. If it was set back, the whole delay applies.
            let waited =
                p.last.as_ref().and_then(|e| Duration::try_from(now.wall.duration_since(e.exit.finished)).ok());
            State::Waiting {
                reason: "CrashLoopBackOff".into(),
                message: crash_loop_message(c.crash_backoff.current(), &p.name, &label),
                until: Some(now.mono + c.crash_backoff.current().saturating_sub(waited.unwrap_or_default())),
            }
        } else if initialized || c.plan.role != Role::Main {
            waiting("ContainerCreating")
        } else {
            c.state.clone()
        };
    }

    fn adopt(&mut self, report: &ShimReport, now: Now) {
        self.sandbox.done();
        self.network_touched = !self.plan.host_network;
        let mut replay = Vec::new();
        for c in &mut self.containers {
            let name = &c.plan.name;
            let newest = report.containers.iter().filter(|s| s.name == *name).max_by_key(|s| s.attempt);
            match newest {
                // Its end is written down already; only the shim has not been told to forget it.
                Some(s) if c.last.as_ref().is_some_and(|e| e.id == s.id) && !c.alive() => {}
                Some(s) if s.attempt + 1 >= c.next && !matches!(c.state, State::Ended(_)) => {
                    // Of a run that nothing was written down of, nothing is known either.
                    let known = s.attempt + 1 == c.next && s.id == c.id;
                    c.stopping = c.stopping.filter(|_| known);
                    if s.attempt + 1 > c.next {
                        (c.begun_with, c.replaced, c.unhealthy) = (None, false, false);
                    }
                    c.next = s.attempt + 1;
                    c.id = s.id.clone();
                    c.started = known && c.started || !c.plan.startup_probe;
                    c.probe_ready &= known;
                    c.state = State::Running { since: s.started.unwrap_or(now.wall) };
                    if let Some(exit) = &s.exit {
                        replay.push((name.clone(), s.attempt, s.id.clone(), exit.clone()));
                    }
                }
                // Written down, but the shim never heard of it: that start did not happen.
                _ if c.state == State::Starting => {
                    c.next = c.next.saturating_sub(1);
                    c.state = waiting("ContainerCreating");
                }
                _ if c.running_since().is_some() => c.lose_run(now),
                _ => {}
            }
        }
        for (name, attempt, id, exit) in replay {
            self.exited(&name, attempt, &id, exit, None, now, &mut Vec::new());
        }
    }

    /// The sandbox is gone with everything in it; what it left behind is cleaned up first. An end
    /// that its shim had seen is as good as told. None of them counts as a crash: what ended was the machine, or the
    /// shim.
    fn lost_while_away(&mut self, last_words: &[ShimContainer], now: Now) {
        self.network_touched = !self.plan.host_network;
        self.end(Then::Recreate, Duration::ZERO, now);
        for s in last_words {
            let Some(exit) = &s.exit else { continue };
            let Some(c) = self.find(&s.name).filter(|c| c.is_current(s.attempt) && c.alive()) else { continue };
            c.state = State::Running { since: s.started.unwrap_or(exit.finished) };
            self.exited(&s.name, s.attempt, &s.id, exit.clone(), None, now, &mut Vec::new());
        }
        for c in self.containers.iter_mut().filter(|c| c.alive()) {
            c.lose_run(now);
        }
    }

    /// Containers that run, for whoever starts their probes anew after an adoption.
    pub fn running(&self) -> impl Iterator<Item = (&super::Record, u32)> {
        self.containers.iter().filter(|c| matches!(c.state, State::Running { .. })).map(|c| (c, c.attempt()))
    }
}

impl Machine {
    /// A Pod of which only the shim is left: what it says is all there is.
    pub fn adopt_blind(plan: PodPlan, report: &ShimReport, now: Now) -> Self {
        let mut m = Self::new(plan, now);
        let earliest = report.containers.iter().filter_map(|c| c.started).min();
        m.active_since(earliest.unwrap_or(now.wall), now);
        m.initialized = report
            .containers
            .iter()
            .any(|s| m.containers.iter().any(|c| c.plan.name == s.name && c.plan.role == Role::Main));
        m.adopt(report, now);
        m
    }
}
