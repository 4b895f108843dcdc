//! Faults that start on an event. Other faults start and end while one waits for it.

use std::time::Duration;

use trellis_proto::patience::stretched;

use super::{Batch, Prepared, Runner, failure};
use crate::{
    Result,
    clock::Seconds,
    faults::{
        Injector, successor,
        trigger::{Occurrence, Watcher, watcher},
    },
    plan::{PodTarget, Step, Targets},
    record::TriggerRecord,
    report::printable,
    scenario::{Event, Trigger},
};

pub(super) const POLL_PERIOD: Duration = Duration::from_millis(5);
/// A fault that starts later than this after its event and delay has missed the moment.
const MAX_LATENESS: Duration = Duration::from_secs(1);

/// A fault that has its targets, and waits for its event.
pub(super) struct Armed<'a> {
    step: Step<'a>,
    trigger: &'a Trigger,
    targets: Targets,
    leader: Option<String>,
    watcher: Box<dyn Watcher>,
    /// Prepared ahead, so that the fault follows its event closely.
    injector: Option<Box<dyn Injector>>,
    deadline: Seconds,
}

impl Armed<'_> {
    /// Such as `a sync in Pod default/db-0`.
    fn awaited(&self) -> String {
        let pods = match &self.targets.watched[..] {
            [pod] => format!("Pod {pod}"),
            pods => format!("{} Pods", pods.len()),
        };
        match &self.trigger.event {
            Event::Sync { file, .. } if *file == Default::default() => format!("a sync in {pods}"),
            Event::Sync { file, .. } => format!("a sync of {file} in {pods}"),
            Event::Log { pattern, .. } => format!("a log line that matches {pattern:?} in {pods}"),
        }
    }

    fn absence(&self) -> String {
        let problem = self.watcher.problem().map(|problem| format!(" ({problem})")).unwrap_or_default();
        format!("waited {:?} in vain for {}{problem}", self.trigger.within, self.awaited())
    }

    /// `event` has the time of the occurrence on the test's clock.
    fn record(&self, event: Option<(Seconds, Occurrence)>, start: Seconds) -> TriggerRecord {
        let required = self.trigger.is_required;
        let Some((at, Occurrence { description, is_held, .. })) = event else {
            let evidence = format!("{}, and started without it.", self.absence());
            return TriggerRecord { hit: false, required, event_at: None, evidence };
        };
        let hit = is_held || start - at <= (self.trigger.delay + stretched(MAX_LATENESS)).as_secs_f64();
        let lateness = if hit { "" } else { "too late, " };
        let evidence = format!("started {lateness}{:.3} s after {description}", start - at);
        TriggerRecord { hit, required, event_at: Some(at), evidence }
    }
}

impl<'a> Runner<'a> {
    pub(super) fn arm(
        &mut self,
        step: Step<'a>,
        trigger: &'a Trigger,
        targets: Targets,
        leader: Option<String>,
        batch: &mut Batch<'a>,
    ) -> Result<()> {
        let injector = Some(self.prepare(step.fault, &targets, batch)?);
        let mut watcher = watcher(&trigger.event, targets.watched.clone());
        let started = watcher.start(&self.context(batch, self.faults.len()));
        started.map_err(|error| failure(step.fault, format!("cannot watch for its event: {error}")))?;
        let deadline = self.clock.now() + trigger.within.as_secs_f64();
        let armed = Armed { step, trigger, targets, leader, watcher, injector, deadline };
        self.progress.done(&format!("{} waits for {}", step.fault.action.kind(), printable(&armed.awaited())));
        batch.armed.push(armed);
        Ok(())
    }

    /// Starts the faults whose events have occurred.
    pub(super) fn poll_triggers(&mut self, batch: &mut Batch<'a>) -> Result<()> {
        for mut armed in std::mem::take(&mut batch.armed) {
            let occurrence = armed.watcher.poll(&self.context(batch, self.faults.len()));
            let overdue = self.clock.now() - armed.deadline;
            let is_due = match &occurrence {
                Some(occurrence) => occurrence.at.elapsed() >= armed.trigger.delay,
                None if overdue >= 0.0 && armed.trigger.is_required => {
                    return Err(failure(armed.step.fault, format!("the fault {}", armed.absence())));
                }
                None => overdue >= 0.0,
            };
            let obstacle = self.refresh_targets(&mut armed, batch);
            // These end the helpers and daemons that an injector has found.
            let is_disturbed = batch.active().any(|other| other.fault.action.is_node_fault());
            armed.injector.take_if(|_| is_disturbed);
            if !is_due {
                if armed.injector.is_none() && obstacle.is_none() && !is_disturbed {
                    // If the error lasts, it is reported when the fault is due.
                    armed.injector = self.prepare(armed.step.fault, &armed.targets, batch).ok();
                }
                batch.armed.push(armed);
                continue;
            }
            match obstacle {
                None => self.fire(armed, occurrence, batch)?,
                Some(why) if overdue > (armed.trigger.delay + self.scenario.converge_within).as_secs_f64() => {
                    return Err(failure(armed.step.fault, format!("the fault cannot start: {why}")));
                }
                Some(_) => batch.armed.push(armed),
            }
        }
        Ok(())
    }

    /// Follows the Pods that were replaced or restarted during the wait. Returns why the fault cannot start now.
    fn refresh_targets(&self, armed: &mut Armed<'a>, batch: &Batch<'a>) -> Option<String> {
        let (nodes, pods) =
            (armed.targets.nodes(), Vec::from_iter(armed.targets.pods.iter().map(PodTarget::to_string)));
        for other in batch.active().filter(|other| !other.fault.action.is_repaired_by_cluster()) {
            let (action, record) = (&other.fault.action, &self.faults[other.record]);
            let shares_target = record.nodes.iter().any(|node| nodes.contains(node))
                || record.pods.iter().any(|pod| pods.contains(pod));
            let stops_pod =
                action.stops_nodes() && armed.targets.pods.iter().any(|pod| record.nodes.contains(&pod.node));
            if stops_pod || (shares_target && action.excludes(&armed.step.fault.action)) {
                return Some(format!("{} is in effect", record.label));
            }
        }
        let observed = self.observed.lock();
        let ids = |pod: &PodTarget| Vec::from_iter(pod.containers.iter().map(|container| container.id.clone()));
        for pod in &mut armed.targets.pods {
            let Some(now) = successor(&observed.history.objects, pod).filter(|now| !now.containers.is_empty()) else {
                return Some(format!("Pod {pod} has no running container"));
            };
            if ids(&now) != ids(pod) {
                (*pod, armed.injector) = (now, None);
            }
        }
        armed.leader = observed.history.leaders.last().map(|leadership| leadership.node.clone());
        None
    }

    fn fire(&mut self, mut armed: Armed<'a>, occurrence: Option<Occurrence>, batch: &mut Batch<'a>) -> Result<()> {
        let event = occurrence.map(|found| (self.clock.now() - found.at.elapsed().as_secs_f64(), found));
        let injector =
            armed.injector.take().map_or_else(|| self.prepare(armed.step.fault, &armed.targets, batch), Ok)?;
        let (step, targets, leader) = (armed.step, armed.targets.clone(), armed.leader.clone());
        let index = self.faults.len();
        self.begin(Prepared { step, targets, leader, injector }, batch)?;
        armed.watcher.finish(&self.context(batch, self.faults.len()));
        let record = armed.record(event, self.faults[index].start);
        self.progress.done(&format!("    {}", printable(&record.evidence)));
        self.faults[index].trigger = Some(record);
        Ok(())
    }
}
