//! The `[[fault]]` table.

mod action;
mod calls;
mod disk;
mod fields;
mod partition;
mod ports;
mod targets;
#[cfg(test)]
mod tests;
mod trigger;

use std::{path::PathBuf, time::Duration};

use clap::ValueEnum;
use serde::Deserialize;
use toml::Spanned;

pub use self::{
    action::{Action, FaultCommands, ImageChange, Load},
    calls::Caller,
    partition::{Layout, PartitionShape},
    ports::{PortName, PortScope, ServiceName},
    targets::refuse_overlaps,
    trigger::{Event, Trigger, log_regex},
};
use self::{
    calls::{GrpcStatus, Strings},
    targets::Written,
    trigger::TriggerTable,
};
use super::{
    DEFAULT_DURATION, DurationRange, MAX_FAULTS, Target,
    source::{Source, Time, is_label, span, time_or, value},
    values::{Argv, PodSelector},
};
use crate::{
    Result,
    fault::{
        calls::DnsAnswer,
        corruption::Damage,
        intercept::{Interception, Operations},
        ports::Effect,
        shaper::Shape,
        volume::FilePattern,
    },
};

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
    pub fn max_time(&self) -> Duration {
        self.duration.max + self.trigger.as_ref().map_or(Duration::ZERO, |trigger| trigger.within + trigger.delay)
    }

    pub fn waits_for_sync(&self) -> bool {
        self.trigger.as_ref().is_some_and(|trigger| matches!(trigger.event, Event::Sync { .. }))
    }

    /// Every value of `kind`.
    pub fn kinds() -> impl Iterator<Item = String> {
        Kind::value_variants().iter().filter_map(|kind| Some(kind.to_possible_value()?.get_name().to_owned()))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Kind {
    Kill,
    Shutdown,
    Pause,
    Wipe,
    Crash,
    Partition,
    Loss,
    Delay,
    DiskFull,
    KillPod,
    RestartPod,
    KillContainer,
    FreezePod,
    PartitionPod,
    CpuPressure,
    MemoryPressure,
    IoPressure,
    Drain,
    RollingRestart,
    Rollout,
    Command,
    ClockJump,
    Reset,
    Bandwidth,
    DnsFailure,
    DeviceFailure,
    Overload,
    DiskError,
    DiskSlow,
    Corrupt,
    Http,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FaultTable {
    kind: Kind,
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
    daemon: Option<Spanned<String>>,
    one_way: Option<Spanned<bool>>,
    percent: Option<Spanned<f64>>,
    delay: Option<Spanned<Time>>,
    container: Option<Spanned<String>>,
    workers: Option<Spanned<u32>>,
    size: Option<Spanned<String>>,
    workload: Option<Spanned<String>>,
    image: Option<Spanned<String>>,
    rollback: Option<Spanned<bool>>,
    command: Option<Spanned<Argv>>,
    undo: Option<Spanned<Argv>>,
    verify: Option<Spanned<Argv>>,
    offset: Option<Spanned<String>>,
    service: Option<Spanned<String>>,
    port: Option<Spanned<PortName>>,
    rate: Option<Spanned<String>>,
    replies_only: Option<Spanned<bool>>,
    shape: Option<Spanned<PartitionShape>>,
    flap: Option<Spanned<Time>>,
    volume: Option<Spanned<String>>,
    file: Option<Spanned<FilePattern>>,
    operations: Option<Spanned<Operations>>,
    mode: Option<Spanned<Damage>>,
    bytes: Option<Spanned<u64>>,
    restore: Option<Spanned<bool>>,
    seed: Option<Spanned<u32>>,
    from: Option<Spanned<Strings>>,
    path: Option<Spanned<String>>,
    method: Option<Spanned<String>>,
    status: Option<Spanned<i64>>,
    grpc_status: Option<Spanned<GrpcStatus>>,
    abort: Option<Spanned<bool>>,
    names: Option<Spanned<Strings>>,
    answer: Option<Spanned<DnsAnswer>>,
    required: Option<Spanned<bool>>,
}

fn article(kind: &str) -> &'static str {
    if matches!(kind, "http" | "io-pressure" | "overload") { "an" } else { "a" }
}

impl Source<'_> {
    pub(super) fn fault(&self, spanned: &Spanned<FaultTable>) -> Result<Fault> {
        let table = spanned.get_ref();
        let action = self.action(spanned)?;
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
            from: self.callers(table)?,
            required: value(&table.required).unwrap_or(true),
            seed: value(&table.seed),
            timing,
            trigger: table.on.as_ref().map(|on| self.trigger(on)).transpose()?,
            duration: table.duration.unwrap_or_else(|| DurationRange::exactly(time_or(None, default))),
            origin: self.origin(spanned.span()),
            directory: self.directory.to_owned(),
        })
    }

    /// Refuses the fields of other kinds.
    fn refuse_foreign_fields(&self, table: &FaultTable) -> Result<()> {
        const OF_PORTS: &[Kind] = &[Kind::Delay, Kind::Loss, Kind::Reset, Kind::Bandwidth, Kind::Http];
        const OF_CALLERS: &[Kind] =
            &[Kind::Delay, Kind::Loss, Kind::Reset, Kind::Bandwidth, Kind::Http, Kind::DnsFailure];
        const OF_VOLUMES: &[Kind] = &[Kind::DiskError, Kind::DiskSlow, Kind::Corrupt];
        let specific: &[(&str, _, &[Kind], &str)] = &[
            ("daemon", span(&table.daemon), &[Kind::Crash], "crash"),
            ("groups", span(&table.groups), &[Kind::Partition], "partition"),
            ("one_way", span(&table.one_way), &[Kind::Partition], "partition"),
            ("percent", span(&table.percent), &[Kind::Loss, Kind::DiskError, Kind::Http], "loss, disk-error or http"),
            ("delay", span(&table.delay), &[Kind::Delay, Kind::DiskSlow, Kind::Http], "delay, disk-slow or http"),
            ("container", span(&table.container), &[Kind::KillContainer, Kind::Rollout], "kill-container or rollout"),
            ("workers", span(&table.workers), &[Kind::CpuPressure, Kind::IoPressure], "cpu-pressure or io-pressure"),
            ("size", span(&table.size), &[Kind::MemoryPressure], "memory-pressure"),
            ("workload", span(&table.workload), &[Kind::RollingRestart, Kind::Rollout], "rolling-restart or rollout"),
            ("image", span(&table.image), &[Kind::Rollout], "rollout"),
            ("rollback", span(&table.rollback), &[Kind::Rollout], "rollout"),
            ("command", span(&table.command), &[Kind::Command], "command"),
            ("undo", span(&table.undo), &[Kind::Command], "command"),
            ("verify", span(&table.verify), &[Kind::Command], "command"),
            ("offset", span(&table.offset), &[Kind::ClockJump], "clock-jump"),
            ("service", span(&table.service), OF_PORTS, "delay, loss, reset, bandwidth or http"),
            ("port", span(&table.port), OF_PORTS, "delay, loss, reset, bandwidth or http"),
            ("rate", span(&table.rate), &[Kind::Bandwidth], "bandwidth"),
            (
                "replies_only",
                span(&table.replies_only),
                &[Kind::Delay, Kind::Loss, Kind::Bandwidth, Kind::Http],
                "delay, loss, bandwidth or http",
            ),
            ("shape", span(&table.shape), &[Kind::Partition], "partition"),
            ("flap", span(&table.flap), &[Kind::Partition], "partition"),
            ("volume", span(&table.volume), OF_VOLUMES, "disk-error, disk-slow or corrupt"),
            ("file", span(&table.file), OF_VOLUMES, "disk-error, disk-slow or corrupt"),
            ("operations", span(&table.operations), &[Kind::DiskError], "disk-error"),
            ("mode", span(&table.mode), &[Kind::Corrupt], "corrupt"),
            ("restore", span(&table.restore), &[Kind::Corrupt], "corrupt"),
            ("bytes", span(&table.bytes), &[Kind::Corrupt], "corrupt"),
            ("seed", span(&table.seed), &[Kind::Corrupt, Kind::Http], "corrupt or http"),
            ("from", span(&table.from), OF_CALLERS, "delay, loss, reset, bandwidth, http or dns-failure"),
            ("path", span(&table.path), &[Kind::Http], "http"),
            ("method", span(&table.method), &[Kind::Http], "http"),
            ("status", span(&table.status), &[Kind::Http], "http"),
            ("grpc_status", span(&table.grpc_status), &[Kind::Http], "http"),
            ("abort", span(&table.abort), &[Kind::Http], "http"),
            ("names", span(&table.names), &[Kind::DnsFailure], "dns-failure"),
            ("answer", span(&table.answer), &[Kind::DnsFailure], "dns-failure"),
            ("required", span(&table.required), OF_CALLERS, "delay, loss, reset, bandwidth, http or dns-failure"),
        ];
        for (field, span, kinds, names) in specific {
            let why = format!("`{field}` applies only to {} {names} fault", article(names));
            self.forbid(span.clone().filter(|_| !kinds.contains(&table.kind)), why)?;
        }
        Ok(())
    }

    fn action(&self, spanned: &Spanned<FaultTable>) -> Result<Action> {
        let table = spanned.get_ref();
        self.refuse_foreign_fields(table)?;
        let missing = |field: &str| self.error(spanned.span(), format!("this fault needs `{field}`"));
        let delay = || self.delay(table.delay.as_ref().ok_or_else(|| missing("delay"))?);
        Ok(match table.kind {
            Kind::Kill => Action::Kill,
            Kind::Shutdown => Action::Shutdown,
            Kind::Pause => Action::Pause,
            Kind::Wipe => Action::Wipe,
            Kind::DiskFull => Action::DiskFull,
            Kind::KillPod => Action::KillPod,
            Kind::RestartPod => Action::RestartPod,
            Kind::FreezePod => Action::FreezePod,
            Kind::PartitionPod => Action::PartitionPod,
            Kind::Drain => Action::Drain,
            Kind::CpuPressure => Action::Pressure(Load::Cpu { workers: self.workers(table, fields::MAX_CPU_WORKERS)? }),
            Kind::IoPressure => Action::Pressure(Load::Io { workers: self.workers(table, fields::MAX_IO_WORKERS)? }),
            Kind::MemoryPressure => {
                let size = table.size.as_ref().ok_or_else(|| missing("size"))?;
                Action::Pressure(Load::Memory { bytes: self.field(size, fields::size)? })
            }
            Kind::RollingRestart => match &table.workload {
                Some(workload) => Action::RestartWorkload(self.field(workload, fields::workload)?),
                None => Action::RestartNodes,
            },
            Kind::Rollout => Action::Rollout(ImageChange {
                workload: self.field(table.workload.as_ref().ok_or_else(|| missing("workload"))?, fields::workload)?,
                image: self.field(table.image.as_ref().ok_or_else(|| missing("image"))?, fields::image)?,
                container: self.label("container", &table.container)?,
                rollback: value(&table.rollback).unwrap_or(true),
            }),
            Kind::Command => {
                let argv = |field: &Option<Spanned<Argv>>, name| value(field).ok_or_else(|| missing(name));
                Action::Command(FaultCommands {
                    inject: argv(&table.command, "command")?,
                    undo: argv(&table.undo, "undo")?,
                    verify: argv(&table.verify, "verify")?,
                })
            }
            Kind::ClockJump => {
                let offset = table.offset.as_ref().ok_or_else(|| missing("offset"))?;
                let millis = self.field(offset, fields::offset)?;
                if table.pod.is_some() || table.pods.is_some() {
                    return Ok(Action::Intercept { fault: Interception::ClockJump { millis }, volume: None });
                }
                Action::ClockJump { millis }
            }
            Kind::KillContainer => Action::KillContainer { container: self.label("container", &table.container)? },
            Kind::Partition => self.partition(spanned)?,
            Kind::Crash => {
                let is_known = |name: &String| ["control-plane", "node-agent", "netd"].contains(&name.as_str());
                let daemon =
                    self.validated(&table.daemon, is_known, "daemon must be control-plane, node-agent or netd")?;
                Action::Crash { daemon: daemon.ok_or_else(|| missing("daemon"))? }
            }
            Kind::Loss => {
                let share = self.share(table.percent.as_ref().ok_or_else(|| missing("percent"))?)?;
                if table.names_ports() {
                    return self.port_action(spanned, Effect::Shape(Shape::Loss(share)));
                }
                Action::Loss(share)
            }
            Kind::Delay => {
                let delay = delay()?;
                if table.names_ports() {
                    return self.port_action(spanned, Effect::Shape(Shape::Delay(delay)));
                }
                Action::Delay(delay)
            }
            Kind::Reset => self.port_action(spanned, Effect::Reset)?,
            Kind::Bandwidth => {
                let rate = self.field(table.rate.as_ref().ok_or_else(|| missing("rate"))?, ports::rate)?;
                self.port_action(spanned, Effect::Shape(Shape::BitsPerSecond(rate)))?
            }
            Kind::DeviceFailure => Action::DeviceFailure,
            Kind::DnsFailure => self.dns_action(table)?,
            Kind::Http => self.http_action(spanned)?,
            Kind::Overload => Action::Overload,
            Kind::DiskError => self.disk_error(table)?,
            Kind::DiskSlow => self.disk_slow(table, delay()?)?,
            Kind::Corrupt => self.corrupt(table)?,
        })
    }
}
