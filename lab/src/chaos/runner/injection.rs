//! Injects the faults at their times, and waits for the cluster to converge after them.

use std::{
    thread,
    time::{Duration, Instant},
};

use trellis_proto::patience::stretched;

use super::{POLL_PERIOD, Runner};
use crate::{
    Error, Result,
    chaos::{
        checks::convergence,
        clock::Seconds,
        faults::{self, FaultRecord},
        impact,
        observer::leader_of,
        plan::{self, Selector, Step, View},
        report::printable,
        scenario::{Action, Target},
    },
};

/// Undisturbed traffic before the first random fault.
const LEAD_IN: Duration = Duration::from_secs(1);

/// A fault that is in effect.
struct Active<'a> {
    action: &'a Action,
    /// Its index in the runner's records.
    record: usize,
    until: Seconds,
}

impl<'a> Runner<'a> {
    pub(super) fn inject_all(&mut self) -> Result<()> {
        let scenario = self.scenario;
        let steps = plan::steps(&scenario.faults, self.seed);
        let (timed, random) = steps.split_at(steps.iter().filter(|step| step.at.is_some()).count());
        let mut selector = Selector::default();
        self.clock.start();
        self.data.mark_first_fault();
        if timed.is_empty() {
            self.sleep_until(stretched(LEAD_IN).as_secs_f64())?;
        }
        for batch in [timed].into_iter().filter(|timed| !timed.is_empty()).chain(random.chunks(1)) {
            self.run_batch(batch, &mut selector, steps.len())?;
            self.converge()?;
            if !self.unconverged.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Starts and ends faults in the order of their times, until none is left.
    fn run_batch(&mut self, steps: &[Step<'a>], selector: &mut Selector, total: usize) -> Result<()> {
        let (mut pending, mut active) = (steps.iter().peekable(), Vec::<Active<'a>>::new());
        // The planned times decide the order, so that a slow restart cannot make two faults overlap.
        let start_of = |step: &Step<'_>| step.at.map_or(0.0, |at| at.as_secs_f64());
        let mut planned_ends: Vec<Seconds> = Vec::new();
        loop {
            let first_end = planned_ends.iter().copied().enumerate().min_by(|a, b| a.1.total_cmp(&b.1));
            if let Some(step) = pending.next_if(|step| first_end.is_none_or(|(_, end)| start_of(step) < end)) {
                self.sleep_until(start_of(step))?;
                active.push(self.begin(step, &active, selector, total)?);
                planned_ends.push(start_of(step) + step.duration.as_secs_f64());
            } else if let Some((index, _)) = first_end {
                planned_ends.remove(index);
                let fault = active.remove(index);
                self.sleep_until(fault.until)?;
                self.end(&fault)?;
            } else {
                return Ok(());
            }
        }
    }

    fn begin(
        &mut self,
        step: &Step<'a>,
        active: &[Active<'a>],
        selector: &mut Selector,
        total: usize,
    ) -> Result<Active<'a>> {
        let (action, topology) = (&step.fault.action, self.lab.topology());
        let conflicting = active.iter().filter(|other| other.action.excludes(action));
        let busy: Vec<String> = conflicting.flat_map(|other| self.faults[other.record].nodes.clone()).collect();
        // While another fault is in effect, a status from before it may name a leader that is gone.
        let by_role = step.fault.groups.iter().flatten().any(|t| matches!(t, Target::Leader | Target::Follower));
        let since = if by_role && !active.is_empty() { Some(Instant::now()) } else { None };
        let selected = self.poll(self.scenario.converge_within, || {
            let observed = self.observed.lock();
            let leader = match since {
                Some(since) => observed.status(since).and_then(leader_of),
                None => observed.history.leaders.last().map(|leadership| leadership.node.as_str()),
            };
            let objects = &observed.history.objects;
            let groups = selector.select(step, &View { topology, objects, leader, busy: &busy })?;
            let mut record = FaultRecord::new(action, &groups, topology, leader);
            if record.removes_nodes() {
                record.impacts = impact::assess(objects, &record.impaired);
            }
            Ok((groups, record))
        })?;
        let (groups, mut record) = selected.map_err(|why| Error::Format { what: step.fault.origin.clone(), why })?;
        let overlapping = active.iter().map(|other| &self.faults[other.record]).chain([&record]);
        let removed: Vec<&String> = overlapping.filter(|f| f.removes_nodes()).flat_map(|f| &f.impaired).collect();
        let members_left = topology.control_planes().filter(|node| !removed.contains(&&node.name)).count();
        record.lost_quorum = members_left * 2 <= topology.control_planes().count();
        let line =
            format!("[{}/{total}] {} for {:.1} s", self.faults.len() + 1, record.label, step.duration.as_secs_f64());
        self.progress.done(&line);
        self.progress.now(&record.label);
        record.start = self.clock.now();
        self.faults.push(record);
        faults::inject(self.lab, action, &groups)?;
        if matches!(action, Action::Kill | Action::Wipe) {
            groups.iter().flatten().for_each(|node| self.traffic.stop_client(node));
            groups.iter().flatten().for_each(|node| self.data.stop_relay(node));
        }
        Ok(Active { action, record: self.faults.len() - 1, until: self.clock.now() + step.duration.as_secs_f64() })
    }

    fn end(&mut self, fault: &Active<'_>) -> Result<()> {
        let nodes = self.faults[fault.record].nodes.clone();
        self.progress.now(&format!("undoing {}", self.faults[fault.record].label));
        if *fault.action == Action::Wipe {
            // Joining needs a leader, which the wipe may have removed.
            let rejoin = || faults::undo(self.lab, fault.action, &nodes).map_err(|error| error.to_string());
            self.wait("the wiped nodes to join", rejoin)?;
        } else {
            faults::undo(self.lab, fault.action, &nodes)?;
        }
        self.faults[fault.record].end = Some(self.clock.now());
        if matches!(fault.action, Action::Kill | Action::Wipe) {
            nodes.iter().try_for_each(|node| self.traffic.start_client(node))?;
            nodes.iter().try_for_each(|node| self.data.start_relay(node))?;
        }
        if *fault.action == Action::Wipe {
            for node in &nodes {
                self.wait("the import of images", || self.application.import_to(node).map_err(|e| e.to_string()))?;
            }
        }
        Ok(())
    }

    /// Waits until the cluster has converged and stayed so for the settle time, or fills in `unconverged`.
    fn converge(&mut self) -> Result<()> {
        let (since, settle) = (Instant::now(), self.scenario.settle.as_secs_f64());
        let (mut stable_since, mut last) = (None, Vec::new());
        let converged = self.poll(self.scenario.converge_within + self.scenario.settle, || {
            let (problems, now) = (self.problems(since), self.clock.now());
            if let Some(problem) = problems.first() {
                self.progress.now(&format!("waiting: {}", printable(problem)));
                (stable_since, last) = (None, problems);
                return Err(());
            }
            let at = *stable_since.get_or_insert(now);
            if now - at >= settle { Ok(at) } else { Err(()) }
        })?;
        let Some(at) = converged.ok().or(stable_since) else {
            self.progress.done("the cluster did not converge");
            self.unconverged = last;
            return Ok(());
        };
        // The application may recover later than the cluster, and the next fault must not be blamed for that.
        let _ = self
            .poll(self.scenario.checks.iter().map(|check| check.max_outage).max().unwrap_or_default(), || {
                self.traffic.all_pass()
            })?;
        self.wait_for_writes()?;
        let first = self.faults.iter().find(|fault| fault.converged.is_none()).map_or(at, |fault| fault.start);
        let end = self.faults.iter().filter_map(|fault| fault.end).fold(0.0, f64::max);
        self.faults.iter_mut().for_each(|fault| fault.converged = fault.converged.or(Some(at)));
        let failed = {
            let recorded = self.traffic.recorded.lock();
            let recent = recorded.samples.iter().rev().take_while(|sample| sample.start + sample.latency >= first);
            let impaired: Vec<&String> =
                self.faults.iter().filter(|f| f.start >= first).flat_map(|f| &f.impaired).collect();
            let healthy = |node: usize| !impaired.contains(&&self.lab.topology().nodes[node].name);
            recent.filter(|sample| sample.error.is_some() && sample.node.is_none_or(healthy)).count()
        };
        self.progress.done(&format!("    converged {:.1} s after healing; failed requests: {failed}", at - end));
        Ok(())
    }

    /// Adds what the nodes still hold of deleted Pods to `unconverged`.
    pub(super) fn find_leaks(&mut self) -> Result<()> {
        if !self.unconverged.is_empty() {
            return Ok(());
        }
        self.progress.now("looking for leaks");
        let mut leaked = Vec::new();
        let deadline = Instant::now() + self.scenario.converge_within;
        for node in &self.lab.topology().nodes {
            let leaks = self.poll(deadline.saturating_duration_since(Instant::now()), || {
                let listing = faults::shell(self.lab, &node.name, convergence::LIST_RESOURCES).map_err(Err)?;
                let leaks = convergence::leaks(&node.name, &listing, &self.observed.lock().history.objects);
                if leaks.is_empty() { Ok(()) } else { Err(Ok(leaks)) }
            })?;
            if let Err(leaks) = leaks {
                leaked.extend(leaks?);
            }
        }
        self.unconverged = leaked;
        Ok(())
    }

    fn sleep_until(&self, at: Seconds) -> Result<()> {
        loop {
            self.check_interrupt()?;
            match Duration::try_from_secs_f64(at - self.clock.now()) {
                Ok(left) if !left.is_zero() => thread::sleep(left.min(POLL_PERIOD)),
                _ => return Ok(()),
            }
        }
    }
}
