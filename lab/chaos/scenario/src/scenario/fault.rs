//! The `[[fault]]` table.

mod action;
mod calls;
mod disk;
mod fields;
mod kinds;
mod partition;
mod ports;
mod reader;
mod targets;
#[cfg(test)]
mod tests;
mod trigger;

use std::{path::PathBuf, time::Duration};

use serde::Deserialize;
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};
use trellis_lab_model::fault::FaultKind;

pub(crate) use self::targets::refuse_overlaps;
pub use self::{
    action::{Action, FaultCommands, ImageChange, Load},
    calls::Caller,
    partition::{Layout, PartitionShape},
    ports::{PortName, PortScope, ServiceName},
    trigger::{Event, Trigger, log_regex},
};
use self::{calls::CallerFields, kinds::Common, reader::Reader, targets::Written, trigger::TriggerTable};
use super::{
    DEFAULT_DURATION, DurationRange, MAX_FAULTS, Target,
    source::{Source, Time, is_label, span, time_or, value},
    values::PodSelector,
};
use crate::Result;

/// For a fault that the cluster repairs by itself, this is the time until the test looks for convergence.
const DEFAULT_CRASH_DURATION: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct Fault {
    pub action: Action,
    /// The nodes. Only a partition has more than one group.
    pub groups: Vec<Vec<Target>>,
    /// A fault has either nodes or Pods.
    pub pods: Vec<Target>,
    pub except: Option<Target>,
    /// Limits a fault between services to these callers.
    pub from: Vec<Caller>,
    /// Whether an HTTP or DNS fault must affect one of the application's calls.
    pub required: bool,
    /// Overrides the test's seed for the fault's own random choices.
    pub seed: Option<u32>,
    pub timing: Timing,
    /// With one, `timing` is when the test starts to wait for its event.
    pub trigger: Option<Trigger>,
    pub duration: DurationRange,
    /// `FILE:LINE`, for errors.
    pub origin: String,
    /// Where its commands run.
    pub directory: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// After the start of the test, whatever else is in effect.
    At(Duration),
    /// This many times, shuffled with the other random faults, each after the cluster has converged.
    Random(u32),
}

impl Fault {
    /// The number of its steps.
    pub fn count(&self) -> u32 {
        self.rounds().saturating_mul(self.turns().map_or(1, |nodes| u32::try_from(nodes).unwrap_or(u32::MAX)))
    }

    /// The number of its nodes, if it takes them one after the other.
    pub fn turns(&self) -> Option<usize> {
        (self.action == Action::RestartNodes).then(|| self.groups.iter().flatten().count())
    }

    pub fn rounds(&self) -> u32 {
        match self.timing {
            Timing::At(_) => 1,
            Timing::Random(count) => count,
        }
    }

    /// Every target, also the excepted and the watched one.
    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        let watched = self.trigger.as_ref().and_then(|trigger| trigger.pod.as_ref());
        self.groups.iter().flatten().chain(&self.pods).chain(&self.except).chain(watched)
    }

    /// The longest that one occurrence takes, with the wait for its event.
    pub(crate) fn max_time(&self) -> Duration {
        self.duration.max + self.trigger.as_ref().map_or(Duration::ZERO, |trigger| trigger.within + trigger.delay)
    }

    pub fn waits_for_sync(&self) -> bool {
        self.trigger.as_ref().is_some_and(|trigger| matches!(trigger.event, Event::Sync { .. }))
    }
}

/// The fields of every kind of fault.
#[derive(Deserialize)]
struct FaultTable {
    kind: FaultKind,
    node: Option<Spanned<Target>>,
    nodes: Option<Spanned<Vec<Target>>>,
    groups: Option<Spanned<Vec<Vec<Target>>>>,
    pod: Option<Spanned<PodSelector>>,
    pods: Option<Spanned<Vec<PodSelector>>>,
    except: Option<Spanned<Target>>,
    at: Option<Time>,
    on: Option<Spanned<TriggerTable>>,
    count: Option<Spanned<u32>>,
    duration: Option<DurationRange>,
}

impl FaultTable {
    fn names_pods(&self) -> bool {
        self.pod.is_some() || self.pods.is_some()
    }
}

/// Of the kinds that make random choices.
#[derive(Deserialize)]
struct SeedField {
    seed: Option<u32>,
}

fn with_article(kind: FaultKind) -> String {
    match kind {
        FaultKind::Http | FaultKind::IoPressure | FaultKind::Overload => format!("an {kind}"),
        _ => format!("a {kind}"),
    }
}

impl Source<'_> {
    /// `root` is the whole scenario.
    pub(super) fn faults(&self, mut root: DeTable<'_>) -> Result<Vec<Fault>> {
        let Some(DeValue::Array(tables)) = root.remove("fault").map(Spanned::into_inner) else { return Ok(Vec::new()) };
        tables.into_iter().map(|table| self.fault(Reader::new(self, table)?)).collect()
    }

    fn fault(&self, mut reader: Reader<'_>) -> Result<Fault> {
        let spanned = &Spanned::new(reader.span.clone(), reader.read::<FaultTable>()?);
        let table = spanned.get_ref();
        let callers = CallerFields::read(table.kind, &mut reader)?;
        let seed = match table.kind {
            FaultKind::Corrupt | FaultKind::Http => reader.read::<SeedField>()?.seed,
            _ => None,
        };
        let action = self.action(Common { table, callers: &callers }, &mut reader)?;
        reader.finish(table.kind)?;
        if table.kind != FaultKind::Partition {
            self.forbid(span(&table.groups), "`groups` applies only to a partition fault")?;
        }
        let (groups, pods) = match self.targets(spanned, &action)? {
            Written::Nodes(groups) => (groups, Vec::new()),
            Written::Pods(pods) => (Vec::new(), pods),
        };
        if action == Action::RestartNodes && table.at.is_some() && groups.concat().len() > 1 {
            let why = "a rolling restart of several nodes waits for convergence between them, so it cannot have `at`";
            return Err(self.error(spanned.span(), why));
        }
        let why = "`except` needs a target to make an exception from";
        self.forbid(span(&table.except).filter(|_| table.targets().is_empty()), why)?;
        if let Some(except) = &table.except {
            self.validate_target(except.get_ref()).map_err(|why| self.error(except.span(), why))?;
        }
        self.forbid(span(&table.count).filter(|_| table.at.is_some()), "a fault with `at` cannot have a count")?;
        let why = format!("count must be from 1 to {MAX_FAULTS}");
        let count = self.validated(&table.count, |count| (1..=MAX_FAULTS).contains(count), why)?;
        let timing = table.at.map_or(Timing::Random(count.unwrap_or(1)), |at| Timing::At(at.0));
        if matches!(&action, Action::Rollout(change) if !change.rollback) && matches!(timing, Timing::Random(2..)) {
            return Err(self.error(spanned.span(), "a rollout without a rollback cannot be repeated"));
        }
        let default = if action.is_repaired_by_cluster() { DEFAULT_CRASH_DURATION } else { DEFAULT_DURATION };
        Ok(Fault {
            action,
            groups,
            pods,
            except: value(&table.except),
            from: self.callers(&callers)?,
            required: value(&callers.required).unwrap_or(true),
            seed,
            timing,
            trigger: table.on.as_ref().map(|on| self.trigger(on)).transpose()?,
            duration: table.duration.unwrap_or_else(|| DurationRange::exactly(time_or(None, default))),
            origin: self.origin(spanned.span()),
            directory: self.directory.to_owned(),
        })
    }
}
