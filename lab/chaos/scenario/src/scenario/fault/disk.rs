//! The fields of the faults of volumes.

use std::time::Duration;

use toml::Spanned;

use super::{Action, FaultTable, is_label, value};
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
        Ok(Action::Intercept { fault, volume: self.volume(table)? })
    }

    pub(super) fn disk_slow(&self, table: &FaultTable, delay: Duration) -> Result<Action> {
        let fault = Interception::DiskSlow { delay, file: value(&table.file).unwrap_or_default() };
        Ok(Action::Intercept { fault, volume: self.volume(table)? })
    }

    pub(super) fn corrupt(&self, table: &FaultTable) -> Result<Action> {
        if let Some(bytes) = table.bytes.as_ref().filter(|bytes| !(1..=MAX_BYTES).contains(bytes.get_ref())) {
            return Err(self.error(bytes.span(), format!("bytes must be from 1 to {MAX_BYTES}")));
        }
        let corruption = Corruption {
            damage: value(&table.mode).unwrap_or_default(),
            file: value(&table.file).unwrap_or_default(),
            bytes: value(&table.bytes),
            restore: value(&table.restore).unwrap_or(false),
        };
        Ok(Action::Corrupt { corruption, volume: self.volume(table)? })
    }

    fn volume(&self, table: &FaultTable) -> Result<Option<String>> {
        match table.volume.as_ref().filter(|name| !is_label(name.get_ref())).map(Spanned::span) {
            Some(span) => Err(self.error(span, "volume must be 1 to 63 lowercase letters, digits and dashes")),
            None => Ok(value(&table.volume)),
        }
    }
}
