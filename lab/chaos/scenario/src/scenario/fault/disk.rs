//! The fields of the faults of volumes.

use std::time::Duration;

use super::{Action, FaultTable, value};
use crate::{
    Result,
    fault::{
        corruption::{Corruption, MAX_BYTES},
        intercept::Interception,
        state::WHOLE,
    },
    scenario::source::Source,
};

impl Source<'_> {
    pub(super) fn disk_error(&self, table: &FaultTable) -> Result<Action> {
        let fault = Interception::DiskError {
            operations: value(&table.operations).unwrap_or_default(),
            share: table.percent.as_ref().map_or(Ok(WHOLE), |percent| self.share(percent))?,
            file: value(&table.file).unwrap_or_default(),
        };
        Ok(Action::Intercept { fault, volume: self.label("volume", &table.volume)? })
    }

    pub(super) fn disk_slow(&self, table: &FaultTable, delay: Duration) -> Result<Action> {
        let fault = Interception::DiskSlow { delay, file: value(&table.file).unwrap_or_default() };
        Ok(Action::Intercept { fault, volume: self.label("volume", &table.volume)? })
    }

    pub(super) fn corrupt(&self, table: &FaultTable) -> Result<Action> {
        let why = format!("bytes must be from 1 to {MAX_BYTES}");
        let corruption = Corruption {
            damage: value(&table.mode).unwrap_or_default(),
            file: value(&table.file).unwrap_or_default(),
            bytes: self.validated(&table.bytes, |bytes| (1..=MAX_BYTES).contains(bytes), why)?,
            restore: value(&table.restore).unwrap_or(false),
        };
        Ok(Action::Corrupt { corruption, volume: self.label("volume", &table.volume)? })
    }
}
