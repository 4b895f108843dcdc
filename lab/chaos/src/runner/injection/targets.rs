//! Finds the nodes and Pods that a fault names, and waits until they are available.

use std::time::{Duration, Instant};

use trellis_proto::patience::stretched;

use super::{Batch, Phase, Runner, failure};
use crate::{
    Error, Result, admission,
    clock::Seconds,
    environment::host,
    faults, job,
    observer::leader_of,
    plan::{Answers, Selector, Step, Targets, View},
    scenario::{Fault, Target},
};

const TARGET_COMMAND_LIMIT: Duration = Duration::from_secs(10);
/// How long a fault may outlast its duration, so that it still overlaps with one that waits for its targets.
const OVERLAP_GRACE: Duration = Duration::from_secs(2);

impl Batch<'_> {
    /// The index and end of the next fault that the test must undo itself.
    fn next_to_expire(&self) -> Option<(usize, Seconds)> {
        let ends = self.running.iter().enumerate().filter_map(|(index, running)| match running.phase {
            Phase::InEffect { until } if !running.fault.action.is_repaired_by_cluster() => Some((index, until)),
            _ => None,
        });
        ends.min_by(|a, b| a.1.total_cmp(&b.1))
    }
}

impl<'a> Runner<'a> {
    /// Other faults end while it waits, or the application would be judged on a longer fault than was planned.
    pub(super) fn wait_for_targets(
        &mut self,
        step: &Step<'a>,
        batch: &mut Batch<'a>,
        selector: &mut Selector,
    ) -> Result<(Targets, Option<String>)> {
        let (start, grace) = (self.clock.now(), stretched(OVERLAP_GRACE).as_secs_f64());
        let deadline = start + self.scenario.converge_within.as_secs_f64();
        loop {
            let expiry = batch.next_to_expire().map(|(index, end)| (index, end.max(start) + grace));
            let until = expiry.map_or(deadline, |(_, at)| at.min(deadline));
            let limit = Duration::try_from_secs_f64(until - self.clock.now()).unwrap_or_default();
            match (self.select(step, batch, selector, limit), expiry) {
                (Err(_), Some((index, at))) if at <= self.clock.now() => self.end(batch, index)?,
                (selected, _) => return selected,
            }
        }
    }

    /// Refuses, before the first fault, one whose target matches nothing, such as a misspelled Pod.
    pub(in crate::runner) fn check_targets(&self, planned: &'a [Fault]) -> Result<()> {
        let since = Instant::now();
        if !self.members.is_empty() {
            self.wait("a leader", || {
                self.observed.lock().status(since).and_then(leader_of).map(drop).ok_or("no leader".into())
            })?;
        }
        for (entry, fault) in planned.iter().enumerate() {
            let step = Step { fault, entry, at: None, duration: fault.duration.min, choice: self.seed, only: None };
            // The application may still be electing the primary that a command asks for.
            let has_command = fault.targets().any(|target| matches!(target, Target::Command(_)));
            let limit = if has_command { self.scenario.converge_within } else { Duration::ZERO };
            let batch = Batch::default();
            let (targets, _) = self.select(&step, &batch, &mut Selector::default(), limit)?;
            let cx = self.context(&batch, 0);
            let watcher = fault.trigger.as_ref().map(|on| faults::trigger::watcher(&on.event, targets.watched.clone()));
            let found = admission::guard::check_fault(&cx, fault, &targets);
            let found = found.and_then(|()| faults::injector(fault, targets).check_target(&cx));
            let found = found.and_then(|()| watcher.map_or(Ok(()), |watcher| watcher.check(&cx)));
            found.map_err(|error| failure(fault, error.to_string()))?;
        }
        Ok(())
    }

    /// Runs the fault's target commands.
    fn ask_target_commands(&self, fault: &Fault) -> Result<Answers> {
        let mut answers = Answers::new();
        for target in fault.targets() {
            if let Target::Command(target) = target {
                let command = host::command(self.lab, target.command.words(), &fault.directory);
                answers.insert(target.clone(), job::run(command, stretched(TARGET_COMMAND_LIMIT))?);
            }
        }
        Ok(answers)
    }

    /// Waits up to `limit` until every target matches. Also returns the leader.
    fn select(
        &self,
        step: &Step<'a>,
        batch: &Batch<'a>,
        selector: &mut Selector,
        limit: Duration,
    ) -> Result<(Targets, Option<String>)> {
        let (fault, topology) = (step.fault, self.lab.topology());
        let (mut busy, mut stopped) = (Vec::new(), Vec::new());
        for other in batch.active() {
            let record = &self.faults[other.record];
            if other.fault.action.excludes(&fault.action) {
                busy.extend(record.nodes.iter().chain(&record.pods).cloned());
            }
            if other.fault.action.stops_nodes() {
                stopped.extend(record.nodes.iter().cloned());
            }
        }
        // While another fault is in effect, a status from before it may name a leader that is gone.
        let by_role = fault.groups.iter().flatten().any(|target| matches!(target, Target::Leader | Target::Follower));
        let since = (by_role && batch.active().next().is_some()).then(Instant::now);
        let mut attempt = || {
            let answers = match self.ask_target_commands(fault) {
                Ok(answers) => answers,
                // Waiting does not help a program that cannot be started.
                Err(error @ Error::Io { .. }) => return Ok(Err(error.to_string())),
                Err(error) => return Err(error.to_string()),
            };
            let observed = self.observed.lock();
            let leader = match since {
                Some(since) => observed.status(since).and_then(leader_of),
                None => observed.history.leaders.last().map(|leadership| leadership.node.as_str()),
            };
            let (objects, application) = (&observed.history.objects, &self.scope.application);
            let view =
                View { topology, objects, leader, busy: &busy, stopped: &stopped, answers: &answers, application };
            let targets = selector.select(step, &view).map_err(|error| error.to_string())?;
            Ok(Ok((targets, leader.map(str::to_owned))))
        };
        let selected = self.poll(limit, || attempt().inspect_err(|why: &String| self.announce_wait(why)))?;
        selected.and_then(|selected| selected).map_err(|why| failure(fault, why))
    }
}
