//! Injects the faults at their times, and waits for the cluster to converge after them.

mod callers;
mod dependents;
mod lost_volumes;
mod own_data;
mod targets;
mod triggers;

use std::{
    thread,
    time::{Duration, Instant},
};

use trellis_chaos_verdict::run::Moment;
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::patience::stretched;

use self::{lost_volumes::LostVolume, triggers::Armed};
use super::{POLL_PERIOD, Runner};
use crate::{
    Error, Result, admission,
    clock::Seconds,
    faults::{self, Context, Injector, Observation, Overlap},
    impact, interrupt,
    job::Progress,
    objects::{self, Metadata},
    outages::senders::Senders,
    plan::{self, Selector, Step, Targets},
    record::{FaultRecord, Proof},
    report::printable,
    scenario::{Action, Fault},
};

/// Undisturbed traffic before the first random fault.
const LEAD_IN: Duration = Duration::from_secs(1);
/// How long a fault may go on beyond its duration until its effect is seen.
const EFFECT_LIMIT: Duration = Duration::from_secs(10);
/// Twice the time for which a node's pressure condition outlasts its cause by default.
const PRESSURE_LIMIT: Duration = Duration::from_secs(60);

const ROLLOUT_EXTENSION: Duration = Duration::from_secs(10);

/// A fault from its start until its undoing is proven.
struct Running<'a> {
    fault: &'a Fault,
    injector: Box<dyn Injector>,
    /// Its index in the runner's records.
    record: usize,
    phase: Phase,
    /// It orders the ends and starts of a batch, so that a slow restart cannot make two faults overlap.
    planned_end: Seconds,
    /// Another fault masked part of the proof of its undoing, which therefore waits for the end of the batch.
    deferred: bool,
    /// When its injector last looked for lapses.
    maintained: Seconds,
    /// Those that it has erased. A volume that is created later is none of them.
    lost_volumes: Vec<LostVolume>,
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    Injecting,
    InEffect { until: Seconds },
    Undone,
}

/// Faults that may overlap. The cluster must converge between two batches.
#[derive(Default)]
struct Batch<'a> {
    running: Vec<Running<'a>>,
    /// The faults that wait for their events.
    armed: Vec<Armed<'a>>,
    /// The number of steps in the whole test.
    total: usize,
}

/// A fault that is about to start.
struct Prepared<'a> {
    step: Step<'a>,
    targets: Targets,
    leader: Option<String>,
    injector: Box<dyn Injector>,
}

impl<'a> Batch<'a> {
    fn active(&self) -> impl Iterator<Item = &Running<'a>> {
        self.running.iter().filter(|running| running.phase != Phase::Undone)
    }

    /// The index and planned end of the active fault that ends first.
    fn first_end(&self) -> Option<(usize, Seconds)> {
        let active = self.running.iter().enumerate().filter(|(_, running)| running.phase != Phase::Undone);
        active.map(|(index, running)| (index, running.planned_end)).min_by(|a, b| a.1.total_cmp(&b.1))
    }
}

fn failure(fault: &Fault, why: String) -> Error {
    Error::Format { what: fault.origin.clone(), why: printable(&why) }
}

impl<'a> Runner<'a> {
    pub(super) fn inject_all(&mut self) -> Result<()> {
        let scenario = self.scenario;
        let steps = plan::steps(&scenario.faults, self.seed, scenario.shuffle);
        let (timed, random) = steps.split_at(steps.iter().filter(|step| step.at.is_some()).count());
        let mut selector = Selector::default();
        self.clock.start();
        self.data.mark_first_fault();
        if timed.is_empty() {
            self.sleep_until(stretched(LEAD_IN).as_secs_f64(), &mut Batch::default())?;
        }
        for overlapping in [timed].into_iter().filter(|timed| !timed.is_empty()).chain(random.chunks(1)) {
            let departure = self.departure();
            let mut batch = self.run_batch(overlapping, &mut selector, steps.len())?;
            self.run_return_hooks(&departure)?;
            self.converge()?;
            // Proving only now keeps the proofs out of the measured time until convergence.
            (0..batch.running.len()).try_for_each(|index| self.require_proof(&mut batch, index))?;
            let callers_resumed = self.follow_dependents()?;
            // These tests would blame a later fault for a check that still fails.
            let is_broken = (scenario.resilience || scenario.survival.is_some()) && !self.unrecovered.is_empty();
            if !callers_resumed || !self.unconverged.is_empty() || is_broken || self.has_stopped_writing() {
                break;
            }
            self.wait_out_pressure()?;
        }
        self.callers.lock().prepare_for(&self.context(&Batch::default(), 0), None);
        Ok(())
    }

    /// Starts and ends faults in the order of their planned times, until none is left.
    fn run_batch(&mut self, steps: &[Step<'a>], selector: &mut Selector, total: usize) -> Result<Batch<'a>> {
        let (mut pending, mut batch) = (steps.iter().peekable(), Batch { total, ..Batch::default() });
        loop {
            let (first_end, next_start) = (batch.first_end(), pending.peek().map(|step| step.planned_start()));
            let due = next_start.into_iter().chain(first_end.map(|(_, end)| end)).fold(f64::INFINITY, f64::min);
            if !batch.armed.is_empty() && self.clock.now() < due {
                // An event may start a fault that ends before `due`.
                self.sleep_until(due.min(self.clock.now() + POLL_PERIOD.as_secs_f64()), &mut batch)?;
            } else if let Some(step) =
                pending.next_if(|step| first_end.is_none_or(|(_, end)| step.planned_start() < end))
            {
                self.sleep_until(step.planned_start(), &mut batch)?;
                let (targets, leader) = self.wait_for_targets(step, &mut batch, selector)?;
                if let Some(trigger) = &step.fault.trigger {
                    self.arm(*step, trigger, targets, leader, &mut batch)?;
                } else {
                    let injector = self.prepare(step.fault, &targets, &batch)?;
                    self.begin(Prepared { step: *step, targets, leader, injector }, &mut batch)?;
                }
            } else if let Some((index, _)) = first_end {
                self.end(&mut batch, index)?;
            } else {
                return Ok(batch);
            }
        }
    }

    /// The surroundings of the fault with this record.
    fn context(&self, batch: &Batch<'a>, record: usize) -> Context<'_> {
        let overlap = |other: &Running<'a>| Overlap {
            action: &other.fault.action,
            groups: self.faults[other.record].groups.clone(),
        };
        let others = batch.active().filter(|other| other.record != record).map(overlap).collect();
        Context {
            lab: self.lab,
            api: &self.api,
            observed: &self.observed,
            tracers: &self.tracers,
            callers: &self.callers,
            others,
        }
    }

    fn prepare(&self, fault: &Fault, targets: &Targets, batch: &Batch<'a>) -> Result<Box<dyn Injector>> {
        let mut injector = faults::injector(fault, targets.clone());
        let cx = self.context(batch, self.faults.len());
        if let Some(context) = self.lab.remote() {
            context.renew_lease()?;
            admission::guard::check_fault(&cx, fault, targets).map_err(|error| failure(fault, error.to_string()))?;
        }
        self.callers.lock().prepare_for(&cx, Some(&fault.action));
        injector.prepare(&cx).map_err(|error| failure(fault, error.to_string()))?;
        if self.wipes_only_own_data && fault.action == Action::Wipe {
            self.refuse_to_wipe_others_data(&targets.nodes())?;
        }
        Ok(injector)
    }

    fn begin(&mut self, prepared: Prepared<'a>, batch: &mut Batch<'a>) -> Result<()> {
        let Prepared { step, targets, leader, mut injector } = prepared;
        let (fault, index, total) = (step.fault, self.faults.len(), batch.total);
        let named = targets.describe(leader.as_deref());
        let mut record = FaultRecord {
            kind: fault.action.kind(),
            label: format!("{} {named}", fault.action.kind()),
            entry: step.entry,
            nodes: targets.nodes(),
            groups: targets.groups.clone(),
            pods: targets.pods.iter().map(ToString::to_string).collect(),
            hit_leader: leader.is_some_and(|leader| targets.nodes().contains(&leader)),
            planned: step.duration.as_secs_f64(),
            planned_start: step.at.filter(|_| fault.trigger.is_none()).map(|at| at.as_secs_f64()),
            ..FaultRecord::default()
        };
        injector.describe(&self.context(batch, index), &named, &mut record);
        {
            let objects = &self.observed.lock().history.objects;
            impact::assess_fault(objects, &mut record);
            record.impacts.iter_mut().for_each(|impact| self.scope.volumes.assess(impact, objects));
        }
        let lost_volumes = self.record_erased_data(&mut record)?;
        record.lost_quorum = self.loses_quorum(batch, &record);
        let label = printable(&record.label);
        let may_last = self.scenario.survival.as_ref().is_some_and(|survival| survival.wait);
        let at_least = if may_last { "at least " } else { "" };
        self.progress.done(&format!("[{}/{total}] {label} for {at_least}{:.1} s", index + 1, record.planned));
        self.progress.now(&label);
        record.start = self.clock.now();
        let planned_end = record.planned + if fault.trigger.is_some() { record.start } else { step.planned_start() };
        self.faults.push(record);
        let injected = injector.inject(&self.context(batch, index));
        injected.map_err(|error| self.fail_injection(fault, index, error.to_string()))?;
        batch.running.push(Running {
            fault,
            injector,
            record: index,
            phase: Phase::Injecting,
            planned_end,
            deferred: false,
            maintained: 0.0,
            lost_volumes,
        });
        self.advance(batch, batch.running.len() - 1)
    }

    fn loses_quorum(&self, batch: &Batch<'a>, record: &FaultRecord) -> bool {
        let topology = self.lab.topology();
        let overlapping = batch.active().map(|other| &self.faults[other.record]).chain([record]);
        let removed: Vec<&String> = overlapping.filter(|f| f.removes_nodes()).flat_map(|f| &f.impaired).collect();
        let members_left = topology.control_planes().filter(|node| !removed.contains(&&node.name)).count();
        !self.members.is_empty() && members_left * 2 <= topology.control_planes().count()
    }

    fn fail_injection(&mut self, fault: &Fault, record: usize, why: String) -> Error {
        let record = &mut self.faults[record];
        let error = failure(fault, format!("{} did not take effect: {why}", record.label));
        record.effect = Proof::Failed(why);
        error
    }

    /// Continues an injection. When it is complete, the fault's duration starts.
    fn advance(&mut self, batch: &mut Batch<'a>, index: usize) -> Result<()> {
        let Running { fault, record, .. } = batch.running[index];
        let overdue = self.clock.now() - self.faults[record].start > self.scenario.converge_within.as_secs_f64()
            && !self.is_rolling_out();
        let cx = self.context(batch, record);
        match batch.running[index].injector.advance(&cx) {
            Ok(Progress::Done) => {}
            Ok(Progress::Waiting(why)) if overdue => return Err(self.fail_injection(fault, record, why)),
            Ok(Progress::Waiting(why)) => {
                self.announce_wait(&why);
                return Ok(());
            }
            Err(error) => return Err(self.fail_injection(fault, record, error.to_string())),
        }
        if fault.action.cuts_power() {
            for node in self.faults[record].nodes.clone() {
                self.traffic.stop_client(&node);
                self.data.stop_relay(&node);
                self.callers.lock().forget(&node);
            }
        }
        self.faults[record].injected = Some(self.clock.now());
        batch.running[index].phase = Phase::InEffect { until: self.clock.now() + self.faults[record].planned };
        batch.running[index].maintained = self.clock.now();
        Ok(())
    }

    /// Lets a fault that is in effect follow its targets, and records its gaps.
    fn maintain(&mut self, batch: &mut Batch<'a>, index: usize) {
        let Running { record, maintained, phase: Phase::InEffect { .. }, .. } = batch.running[index] else { return };
        let cx = self.context(batch, record);
        let lapses = batch.running[index].injector.maintain(&cx);
        batch.running[index].maintained = self.clock.now();
        self.faults[record].add_lapses(lapses, maintained, batch.running[index].maintained);
    }

    /// Waits for the end of the fault's duration and for the proof of its effect, and undoes it.
    fn end(&mut self, batch: &mut Batch<'a>, index: usize) -> Result<()> {
        loop {
            match batch.running[index].phase {
                Phase::InEffect { until } => break self.sleep_until(until, batch)?,
                _ => self.sleep_until(self.clock.now() + POLL_PERIOD.as_secs_f64(), batch)?,
            }
        }
        self.require_proof(batch, index)?;
        if batch.running.len() == 1 {
            self.probe_dependents(batch.running[index].record);
            self.await_outcome(batch.running[index].record)?;
        }
        // The other faults too, so that they notice even the shortest power cut.
        (0..batch.running.len()).for_each(|index| self.maintain(batch, index));
        let Running { fault, record, .. } = batch.running[index];
        let (nodes, label) = (self.faults[record].nodes.clone(), printable(&self.faults[record].label));
        self.progress.now(&format!("undoing {label}"));
        self.faults[record].undo_started = Some(self.clock.now());
        let cx = self.context(batch, record);
        let injector = &mut batch.running[index].injector;
        let undone = if fault.action == Action::Wipe {
            // Joining needs a leader, which the wipe may have removed.
            self.wait("the wiped nodes to join", || injector.undo(&cx).map_err(|error| error.to_string()))
        } else {
            injector.undo(&cx)
        };
        if let Err(error) = undone {
            self.faults[record].undone = Proof::Failed(error.to_string());
            return Err(failure(fault, format!("cannot undo {label}: {error}")));
        }
        batch.running[index].phase = Phase::Undone;
        self.faults[record].end = Some(self.clock.now());
        batch.running[index].injector.conclude(&mut self.faults[record]);
        if fault.action.cuts_power() {
            for node in &nodes {
                self.traffic.start_client(node)?;
                self.data.start_relay(node)?;
            }
        }
        self.replace_lost_volumes(record, &batch.running[index].lost_volumes)
    }

    /// The proof that belongs to the fault's phase.
    fn proof_of(&mut self, running: &Running<'a>) -> &mut Proof {
        let record = &mut self.faults[running.record];
        if running.phase == Phase::Undone { &mut record.undone } else { &mut record.effect }
    }

    /// Looks once for the proof that belongs to the fault's phase, unless there is one. Only a proof is recorded.
    fn observe(&mut self, batch: &mut Batch<'a>, index: usize) -> Observation {
        if let Proof::Proven(evidence) = self.proof_of(&batch.running[index]) {
            return Observation::Seen(evidence.clone());
        }
        let cx = self.context(batch, batch.running[index].record);
        let running = &mut batch.running[index];
        let observed = match running.phase {
            Phase::Undone => running.injector.prove_undone(&cx),
            _ => running.injector.prove_effect(&cx),
        };
        let observed = observed.unwrap_or_else(|error| Observation::NotYet(error.to_string()));
        match &observed {
            Observation::Partly(_) if running.phase == Phase::Undone => running.deferred = true,
            Observation::Seen(evidence) | Observation::Partly(evidence) => {
                *self.proof_of(running) = Proof::Proven(evidence.clone());
            }
            Observation::NotYet(_) | Observation::Masked(_) => {}
        }
        observed
    }

    /// Waits for the proof that belongs to the fault's phase. The test cannot go on without it.
    fn require_proof(&mut self, batch: &mut Batch<'a>, index: usize) -> Result<()> {
        let Running { fault, record, phase, .. } = batch.running[index];
        let (limit, problem) = match phase {
            Phase::Undone if self.unconverged.is_empty() => (self.scenario.converge_within, "was not undone"),
            Phase::Undone => (Duration::ZERO, "was not undone"),
            _ => (stretched(EFFECT_LIMIT), "did not take effect"),
        };
        let deadline = Instant::now() + limit;
        self.begin_wait();
        let last = loop {
            interrupt::check()?;
            match self.observe(batch, index) {
                Observation::Seen(_) => return Ok(()),
                Observation::Partly(evidence) => {
                    *self.proof_of(&batch.running[index]) = Proof::Proven(evidence);
                    return Ok(());
                }
                Observation::Masked(why) => {
                    *self.proof_of(&batch.running[index]) = Proof::Masked(why);
                    return Ok(());
                }
                Observation::NotYet(last) if Instant::now() >= deadline => break last,
                Observation::NotYet(last) => {
                    self.announce_wait(&format!("{} {problem} yet: {last}", self.faults[record].label));
                    (0..batch.running.len()).for_each(|index| self.maintain(batch, index));
                    thread::sleep(POLL_PERIOD);
                }
            }
        };
        // That the cluster did not repair a fault is a result of the test, which the convergence check reports.
        if !self.unconverged.is_empty() && fault.action.is_repaired_by_cluster() {
            return Ok(());
        }
        let error = failure(fault, format!("{} {problem}: {last}", self.faults[record].label));
        *self.proof_of(&batch.running[index]) = Proof::Failed(last);
        Err(error)
    }

    /// Uses the time until `at` for injections that are under way and for missing proofs, so that those delay no fault.
    fn sleep_until(&mut self, at: Seconds, batch: &mut Batch<'a>) -> Result<()> {
        loop {
            for index in 0..batch.running.len() {
                if batch.running[index].phase == Phase::Injecting {
                    self.advance(batch, index)?;
                } else if self.clock.now() < at && !batch.running[index].deferred {
                    self.observe(batch, index);
                    self.maintain(batch, index);
                }
            }
            self.poll_triggers(batch)?;
            interrupt::check()?;
            let period = if batch.armed.is_empty() { POLL_PERIOD } else { triggers::POLL_PERIOD };
            match Duration::try_from_secs_f64(at - self.clock.now()) {
                Ok(left) if !left.is_zero() => thread::sleep(left.min(period)),
                _ => return Ok(()),
            }
        }
    }

    /// A node refuses new Pods for a while after a shortage. That is no violation, but it would distort the next fault.
    fn wait_out_pressure(&self) -> Result<()> {
        let relieved = || {
            let observed = self.observed.lock();
            for node in observed.history.objects.of::<Node>() {
                let mut kinds = ["MemoryPressure", "DiskPressure", "PIDPressure"].into_iter();
                if let Some(kind) = kinds.find(|kind| objects::has_condition(node, kind)) {
                    return Err(format!("node {} has {kind}", node.name()));
                }
            }
            Ok(())
        };
        self.poll(stretched(PRESSURE_LIMIT), || relieved().inspect_err(|why| self.announce_wait(why))).map(drop)
    }

    /// Whether a rollout still makes progress. That extends the default `converge_within`, but not a stated one.
    fn is_rolling_out(&self) -> bool {
        let is_stated =
            self.scenario.document.0.get("expect").is_some_and(|expect| expect.get("converge_within").is_some());
        let progresses = |fault: &FaultRecord| {
            let Some(workload) = admission::guard::workload_of(&self.scenario.faults[fault.entry]) else {
                return false;
            };
            let due = self.observed.lock().history.next_step_due(workload, fault);
            self.clock.now() < due + self.scenario.converge_within.as_secs_f64()
        };
        !is_stated && self.faults.iter().filter(|fault| fault.converged.is_none()).any(progresses)
    }

    /// Waits until the cluster has converged and stayed so for the settle time, or fills in `unconverged`.
    fn converge(&mut self) -> Result<()> {
        let (since, settle) = (Instant::now(), self.scenario.settle.as_secs_f64());
        let (mut stable_since, mut last) = (None, Vec::new());
        let mut attempt = || {
            let (problems, now) = (self.problems(since), self.clock.now());
            if !problems.is_empty() {
                self.announce_problems(&problems);
                (stable_since, last) = (None, problems);
                return Err(());
            }
            let at = *stable_since.get_or_insert(now);
            if now - at >= settle { Ok(at) } else { Err(()) }
        };
        let mut converged = self.poll(self.scenario.converge_within + self.scenario.settle, &mut attempt)?;
        while converged.is_err() && self.is_rolling_out() {
            converged = self.poll(ROLLOUT_EXTENSION, &mut attempt)?;
        }
        // A Pod in a crash loop may happen to be Ready at the deadline.
        let Some(at) = converged.ok().or(stable_since.filter(|_| last.is_empty())) else {
            self.progress.done("the cluster did not converge");
            self.unconverged = last;
            return Ok(());
        };
        self.wait_for_recovery()?;
        self.wait_for_writes()?;
        self.compare_pages(Moment::AfterReturn)?;
        let first = self.faults.iter().find(|fault| fault.converged.is_none()).map_or(at, |fault| fault.start);
        let end = self.healed();
        self.faults.iter_mut().for_each(|fault| fault.converged = fault.converged.or(Some(at)));
        let failed = {
            let batch = &self.faults[self.faults.partition_point(|fault| fault.start < first)..];
            let (nodes, scale) = (self.node_names(), trellis_proto::patience::factor());
            let senders = Senders::new(batch, &self.observed.lock().history.nodes, &nodes, self.clock.now(), scale);
            let recorded = self.traffic.recorded.lock();
            let recent = recorded.samples.iter().rev().take_while(|sample| sample.start + sample.latency >= first);
            let failed = recent.filter(|sample| sample.error.is_some());
            failed.filter(|sample| senders.excuse(&self.scenario.checks[sample.check].spec(), sample).is_none()).count()
        };
        self.progress.done(&format!("    converged {:.1} s after healing; failed requests: {failed}", at - end));
        Ok(())
    }
}
