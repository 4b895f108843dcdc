//! Decides which writes and syncs fail or wait.

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{Bypass, MAX_PROBE_DELAY, Operations, Role, Tally, files::Access, unsynced::Unsynced};
use crate::faults::{
    state::WHOLE,
    volume::{FilePattern, Volume},
};

/// The files that a fault affects.
pub(super) struct Scope {
    pub volumes: Vec<Volume>,
    pub file: FilePattern,
}

impl Scope {
    fn contains(&self, access: &Access, role: Role) -> bool {
        self.volumes.iter().any(|volume| match (access, access.file()) {
            (Access::SyncAll(device), _) => device.is_none_or(|device| device == volume.device),
            (_, Some(file)) if file.device == volume.device => {
                let relative = file.path.strip_prefix(&volume.root);
                relative.is_ok_and(|relative| role == Role::Probe || self.file.matches(relative))
            }
            _ => false,
        })
    }
}

pub(super) struct SyncHold {
    pub scope: Scope,
    pub tally: Tally,
}

impl SyncHold {
    pub fn holds(&mut self, access: &Access, role: Role) -> bool {
        let holds = role == Role::Target && access.syncs() && self.scope.contains(access, role);
        if holds {
            self.tally.count(role);
        }
        holds
    }

    /// The path of the call's file, relative to its volume.
    pub fn file_of(&self, access: &Access) -> Option<String> {
        let file = access.file()?;
        let mut volumes = self.scope.volumes.iter().filter(|volume| volume.device == file.device);
        let relative = volumes.find_map(|volume| file.path.strip_prefix(&volume.root).ok())?;
        Some(if relative.as_os_str().is_empty() { ".".to_owned() } else { relative.display().to_string() })
    }
}

pub(super) struct SlowSyncs {
    pub scope: Scope,
    pub delay: Duration,
    pub tally: Tally,
}

impl SlowSyncs {
    pub(crate) fn delay_of(&mut self, access: &Access, role: Role) -> Option<Duration> {
        if !access.syncs() || !self.scope.contains(access, role) {
            return None;
        }
        self.tally.count(role);
        Some(if role == Role::Probe { self.delay.min(MAX_PROBE_DELAY) } else { self.delay })
    }
}

pub(super) struct DiskErrors {
    scope: Scope,
    operations: Operations,
    share: u32,
    rng: StdRng,
    unsynced: Unsynced,
    pub tally: Tally,
}

impl DiskErrors {
    pub fn new(scope: Scope, operations: Operations, share: u32, seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        Self { scope, operations, share, rng, unsynced: Unsynced::default(), tally: Tally::default() }
    }

    /// Causes no new errors from now on. Returns whether every thread that lost writes has had its error.
    pub(crate) fn wind_down(&mut self) -> bool {
        self.share = 0;
        self.unsynced.keep(None);
        !self.unsynced.has_unreported_errors()
    }

    /// Whether the call must fail. For a sync, the writes that it covers are gone by then.
    pub fn fails(&mut self, thread: i32, access: &Access, role: Role) -> bool {
        if !self.scope.contains(access, role) {
            // A file in scope may be synced under another name.
            if let Some(file) = access.file().filter(|_| access.syncs()) {
                self.unsynced.keep(Some(file));
                return self.unsynced.take_error(thread, file);
            }
            return false;
        }
        // sync(2) cannot return an error, and neither could syncfs(2) before Linux 5.8, so callers expect none.
        if matches!(access, Access::SyncAll(_)) {
            self.unsynced.keep(None);
            return false;
        }
        let is_eligible = match self.operations {
            Operations::All => true,
            Operations::Write => access.writes(),
            Operations::Sync => access.syncs(),
        };
        let has_lost_writes =
            access.syncs() && access.file().is_some_and(|file| self.unsynced.take_error(thread, file));
        let fails =
            has_lost_writes || (is_eligible && (role == Role::Probe || self.rng.random_ratio(self.share, WHOLE)));
        if fails {
            self.tally.count(role);
        }
        if matches!(access, Access::SyncMapping(_)) {
            self.tally.bypass = Some(Bypass::MappedWrites);
        }
        if role == Role::Target && self.operations != Operations::Write && self.track(thread, access, fails).is_err() {
            self.tally.bypass = Some(Bypass::WritesKept);
        }
        fails
    }

    fn track(&mut self, thread: i32, access: &Access, fails: bool) -> std::io::Result<()> {
        let Some(file) = access.file() else { return Ok(()) };
        match access {
            _ if access.syncs() && fails => self.unsynced.discard(thread, file)?,
            _ if access.syncs() => self.unsynced.keep(Some(file)),
            Access::Write { range, .. } if !fails => self.unsynced.record(thread, file, range)?,
            _ => {}
        }
        Ok(())
    }
}
