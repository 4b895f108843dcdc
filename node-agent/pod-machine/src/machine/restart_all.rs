//! The restart rule `RestartAllContainers`. The sandbox, its address and the volumes stay.
//!
//! ```text
//! an exit matches -> stop every container -> back-off, if it keeps happening -> init containers -> containers
//! ```
//!
//! The containers are marked as replaced. Their exits then match no rule and end no Pod, also for an earlier agent.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use trellis_model::restart::Action;

use super::{GONE_GRACE, Machine, Record, State, note, stop, warn};
use crate::backoff::{Backoff, RESET_AFTER};
use crate::event::{Effect, Now};
use crate::plan::Role;

/// The reason of the Event, and in the status of the containers that were stopped.
pub(super) const REASON: &str = "RestartingAllContainers";

/// The current or most recent restart of all containers. It is part of the Pod's saved state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct RestartAll {
    /// The container whose exit matched.
    pub source: String,
    pub is_stopping: bool,
    /// The `Initialized` condition stays true while the init containers run again.
    pub was_initialized: bool,
    backoff: Duration,
    /// The monotonic time before which no container starts.
    pub resume_at: Duration,
}

impl Record {
    /// The exit code, if the container has ended in a way that restarts all containers.
    pub(super) fn exit_that_restarts_all(&self) -> Option<i32> {
        let State::Ended(ended) = &self.state else { return None };
        let matches = self.plan.restart_rules.action_for(ended.exit.code) == Some(Action::RestartAllContainers);
        (matches && !self.replaced).then_some(ended.exit.code)
    }
}

impl Machine {
    pub(super) fn may_restart_all(&self) -> bool {
        self.containers.iter().any(|c| c.plan.restart_rules.contains(Action::RestartAllContainers))
    }

    pub(super) fn restart_blocks_starts(&self, now: Now) -> bool {
        self.restart_all.as_ref().is_some_and(|restart| restart.is_stopping || now.mono < restart.resume_at)
    }

    pub(super) fn skip_restart_backoff(&mut self) {
        if let Some(restart) = &mut self.restart_all {
            restart.resume_at = restart.resume_at.min(self.seen);
            restart.backoff = Duration::ZERO;
        }
    }

    pub(super) fn advance_restart_all(&mut self, now: Now, out: &mut Vec<Effect>) {
        let matched = self.containers.iter().find_map(|c| c.exit_that_restarts_all().map(|code| (c, code)));
        if let Some((source, code)) = matched {
            self.begin_restart_all(source.plan.name.clone(), code, now, out);
        }
        let Some(restart) = self.restart_all.as_mut().filter(|restart| restart.is_stopping) else { return };
        let mut alive = affected(&mut self.containers).filter(|c| c.alive()).peekable();
        restart.is_stopping = alive.peek().is_some();
        // One that is being started is stopped when the runtime has answered.
        for c in alive.filter(|c| c.state != State::Starting) {
            if let Some(stopping) = &mut c.stopping {
                stopping.hasten(now.mono + GONE_GRACE);
                continue;
            }
            // Without a grace period there is no preStop hook, and only the minimum time until SIGKILL.
            stop(c, now.mono, now, out);
            out.push(note("Killing", format!("Stopping container {}", c.plan.name), Some(c.plan.name.clone())));
        }
        if !restart.is_stopping {
            self.initialized &= self.containers.iter().all(|c| !c.plan.role.is_init());
            self.await_restart();
        }
    }

    fn begin_restart_all(&mut self, source: String, code: i32, now: Now, out: &mut Vec<Effect>) {
        let message = format!("Container {source} exited with code {code}; restarting all containers");
        out.push(note(REASON, message, Some(source.clone())));
        let previous = self.restart_all.take();
        let mut delay = Backoff::standard();
        if let Some(recent) = previous.as_ref().filter(|previous| now.mono < previous.resume_at + RESET_AFTER) {
            delay.resume(recent.backoff);
            delay.advance();
            out.push(warn("BackOff", "Back-off restarting all containers".to_owned(), Some(source.clone())));
        }
        self.restart_all = Some(RestartAll {
            source,
            is_stopping: true,
            was_initialized: self.initialized || previous.is_some_and(|previous| previous.was_initialized),
            backoff: delay.current(),
            resume_at: now.mono + delay.current(),
        });
        for c in affected(&mut self.containers).filter(|c| c.next > 0) {
            c.replaced = true;
            c.crashed = false;
            c.crash_backoff.reset();
        }
    }

    /// Puts the stopped containers back in line. One that cannot get its image keeps that reason and its retry.
    fn await_restart(&mut self) {
        let Some(restart) = &self.restart_all else { return };
        let is_delayed = self.seen < restart.resume_at;
        for c in affected(&mut self.containers).filter(|c| c.replaced && !c.alive() && c.image.deadline().is_none()) {
            let (reason, message) = if is_delayed && c.plan.name == restart.source {
                ("CrashLoopBackOff", format!("back-off {}s restarting all containers", restart.backoff.as_secs()))
            } else {
                (REASON, format!("container {} matched a restart rule", restart.source))
            };
            let waiting = State::Waiting { reason: reason.to_owned(), message, until: None };
            if let State::Ended(ended) = std::mem::replace(&mut c.state, waiting) {
                c.last = Some(ended);
            }
        }
    }

    pub(super) fn recover_restart_all(&mut self, saved: &RestartAll, now: Now) {
        // A reboot resets the monotonic clock.
        let resume_at = saved.resume_at.min(now.mono + saved.backoff);
        self.restart_all = Some(RestartAll { resume_at, ..saved.clone() });
        if !saved.is_stopping && now.mono < resume_at {
            self.await_restart();
        }
    }
}

fn affected(containers: &mut [Record]) -> impl Iterator<Item = &mut Record> {
    containers.iter_mut().filter(|c| c.plan.role != Role::Ephemeral)
}
