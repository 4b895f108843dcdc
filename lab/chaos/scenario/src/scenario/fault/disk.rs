//! The fields of the faults of volumes.

use serde::Deserialize;
use toml::Spanned;

use super::Action;
use crate::{
    Result,
    fault::{
        corruption::{Corruption, Damage, MAX_BYTES},
        intercept::{Interception, Operations},
        state::WHOLE,
        volume::FilePattern,
    },
    scenario::source::{Source, Time},
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct DiskError {
    volume: Option<Spanned<String>>,
    file: FilePattern,
    operations: Operations,
    percent: Option<Spanned<f64>>,
}

#[derive(Deserialize)]
pub(super) struct DiskSlow {
    volume: Option<Spanned<String>>,
    #[serde(default)]
    file: FilePattern,
    delay: Spanned<Time>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Corrupt {
    volume: Option<Spanned<String>>,
    file: FilePattern,
    mode: Damage,
    bytes: Option<Spanned<u64>>,
    restore: bool,
}

impl Source<'_> {
    pub(super) fn disk_error(&self, fields: DiskError) -> Result<Action> {
        let fault = Interception::DiskError {
            operations: fields.operations,
            share: fields.percent.as_ref().map_or(Ok(WHOLE), |percent| self.share(percent))?,
            file: fields.file,
        };
        Ok(Action::Intercept { fault, volume: self.label("volume", &fields.volume)? })
    }

    pub(super) fn disk_slow(&self, fields: DiskSlow) -> Result<Action> {
        let fault = Interception::DiskSlow { delay: self.delay(&fields.delay)?, file: fields.file };
        Ok(Action::Intercept { fault, volume: self.label("volume", &fields.volume)? })
    }

    pub(super) fn corrupt(&self, fields: Corrupt) -> Result<Action> {
        let why = format!("bytes must be from 1 to {MAX_BYTES}");
        let corruption = Corruption {
            damage: fields.mode,
            file: fields.file,
            bytes: self.validated(&fields.bytes, |bytes| (1..=MAX_BYTES).contains(bytes), why)?,
            restore: fields.restore,
        };
        Ok(Action::Corrupt { corruption, volume: self.label("volume", &fields.volume)? })
    }
}
