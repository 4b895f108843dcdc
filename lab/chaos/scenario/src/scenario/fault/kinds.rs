//! Turns a fault's kind, and the struct with that kind's fields, into its action.

use serde::Deserialize;
use toml::Spanned;

use super::{Action, CallerFields, FaultCommands, FaultKind, FaultTable, ImageChange, Load, Reader, fields};
use crate::{
    Result,
    fault::intercept::Interception,
    scenario::{source::Source, values::Argv},
};

const DAEMONS: [&str; 3] = ["control-plane", "node-agent", "netd"];
const MAX_CPU_WORKERS: u32 = 64;
const MAX_IO_WORKERS: u32 = 16;
const DEFAULT_WORKERS: u32 = 2;

/// The fields that are read before those of the kind.
#[derive(Clone, Copy)]
pub(super) struct Common<'a> {
    pub table: &'a FaultTable,
    pub callers: &'a CallerFields,
}

#[derive(Deserialize)]
struct Crash {
    daemon: Spanned<String>,
}

#[derive(Deserialize)]
struct KillContainer {
    container: Option<Spanned<String>>,
}

#[derive(Deserialize)]
struct Pressure {
    workers: Option<Spanned<u32>>,
}

#[derive(Deserialize)]
struct MemoryPressure {
    size: Spanned<String>,
}

#[derive(Deserialize)]
struct RollingRestart {
    workload: Option<Spanned<String>>,
}

#[derive(Deserialize)]
struct Rollout {
    workload: Spanned<String>,
    image: Spanned<String>,
    container: Option<Spanned<String>>,
    rollback: Option<bool>,
}

#[derive(Deserialize)]
struct Command {
    command: Argv,
    undo: Argv,
    verify: Argv,
}

#[derive(Deserialize)]
struct ClockJump {
    offset: Spanned<String>,
}

impl Source<'_> {
    pub(super) fn action(&self, common: Common<'_>, reader: &mut Reader<'_>) -> Result<Action> {
        let Common { table, callers } = common;
        Ok(match table.kind {
            FaultKind::Kill => Action::Kill,
            FaultKind::Shutdown => Action::Shutdown,
            FaultKind::Pause => Action::Pause,
            FaultKind::Wipe => Action::Wipe,
            FaultKind::DiskFull => Action::DiskFull,
            FaultKind::KillPod => Action::KillPod,
            FaultKind::RestartPod => Action::RestartPod,
            FaultKind::FreezePod => Action::FreezePod,
            FaultKind::PartitionPod => Action::PartitionPod,
            FaultKind::Drain => Action::Drain,
            FaultKind::DeviceFailure => Action::DeviceFailure,
            FaultKind::Overload => Action::Overload,
            FaultKind::Crash => self.crash(reader.read()?)?,
            FaultKind::KillContainer => self.kill_container(&reader.read()?)?,
            FaultKind::CpuPressure => {
                Action::Pressure(Load::Cpu { workers: self.workers(&reader.read()?, MAX_CPU_WORKERS)? })
            }
            FaultKind::IoPressure => {
                Action::Pressure(Load::Io { workers: self.workers(&reader.read()?, MAX_IO_WORKERS)? })
            }
            FaultKind::MemoryPressure => self.memory_pressure(&reader.read()?)?,
            FaultKind::RollingRestart => self.rolling_restart(&reader.read()?)?,
            FaultKind::Rollout => self.rollout(&reader.read()?)?,
            FaultKind::Command => {
                let Command { command, undo, verify } = reader.read()?;
                Action::Command(FaultCommands { inject: command, undo, verify })
            }
            FaultKind::ClockJump => self.clock_jump(&reader.read()?, table)?,
            FaultKind::Partition => self.partition(&reader.read()?, table)?,
            FaultKind::Loss => self.loss(reader, common)?,
            FaultKind::Delay => self.network_delay(reader, common)?,
            FaultKind::Bandwidth => self.bandwidth(reader)?,
            FaultKind::Reset => self.reset(reader)?,
            FaultKind::Http => self.http_action(reader)?,
            FaultKind::DnsFailure => self.dns_action(&reader.read()?, callers)?,
            FaultKind::DiskError => self.disk_error(reader.read()?)?,
            FaultKind::DiskSlow => self.disk_slow(reader.read()?)?,
            FaultKind::Corrupt => self.corrupt(reader.read()?)?,
            FaultKind::Recorded => return Err(self.error(reader.span.clone(), "a recorded fault cannot be injected")),
        })
    }

    fn crash(&self, Crash { daemon }: Crash) -> Result<Action> {
        if !DAEMONS.contains(&daemon.get_ref().as_str()) {
            return Err(self.error(daemon.span(), "daemon must be control-plane, node-agent or netd"));
        }
        Ok(Action::Crash { daemon: daemon.into_inner() })
    }

    fn kill_container(&self, kill: &KillContainer) -> Result<Action> {
        Ok(Action::KillContainer { container: self.label("container", &kill.container)? })
    }

    fn workers(&self, pressure: &Pressure, max: u32) -> Result<u32> {
        let why = format!("workers must be from 1 to {max}");
        let workers = self.validated(&pressure.workers, |workers| (1..=max).contains(workers), why)?;
        Ok(workers.unwrap_or(DEFAULT_WORKERS))
    }

    fn memory_pressure(&self, pressure: &MemoryPressure) -> Result<Action> {
        Ok(Action::Pressure(Load::Memory { bytes: self.field(&pressure.size, fields::size)? }))
    }

    fn rolling_restart(&self, restart: &RollingRestart) -> Result<Action> {
        match &restart.workload {
            Some(workload) => self.field(workload, fields::workload).map(Action::RestartWorkload),
            None => Ok(Action::RestartNodes),
        }
    }

    fn rollout(&self, rollout: &Rollout) -> Result<Action> {
        Ok(Action::Rollout(ImageChange {
            workload: self.field(&rollout.workload, fields::workload)?,
            image: self.field(&rollout.image, fields::image)?,
            container: self.label("container", &rollout.container)?,
            rollback: rollout.rollback.unwrap_or(true),
        }))
    }

    fn clock_jump(&self, jump: &ClockJump, table: &FaultTable) -> Result<Action> {
        let millis = self.field(&jump.offset, fields::offset)?;
        if table.names_pods() {
            return Ok(Action::Intercept { fault: Interception::ClockJump { millis }, volume: None });
        }
        Ok(Action::ClockJump { millis })
    }
}
