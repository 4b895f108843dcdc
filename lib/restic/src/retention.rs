//! Deletes snapshots and their data.
//!
//! Backups share their data, so one corrupted pack can ruin many, and only reading tells which. A copy of a volume is
//! therefore deleted only when another has just been read back, or the volume no longer exists.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use trellis_proto::api::BackupVolume;
use trellis_proto::api::backup_volume_end::State;

use crate::catalog::Snapshot;
use crate::locks::{is_id, remove_if_present};
use crate::upload::archive_stem;
use crate::{Catalog, Error, GROUP_TAG, VOLUME_TAG, system};

/// Keeps restic's command line short.
const MAX_IDS_PER_CALL: usize = 400;

/// A backup that has just been read back in full, with the state of each of the cluster's volumes in it.
pub struct Verified {
    pub(crate) name: String,
    pub(crate) volumes: Vec<(BackupVolume, State)>,
}

/// What a [`Verified`] backup means for an older snapshot of a volume.
#[derive(PartialEq, Eq)]
enum Coverage {
    Replaced,
    /// The volume exists, and the backup lacks it.
    Missing,
    VolumeDeleted,
}

enum Step<'a> {
    Forget(Vec<&'a Snapshot>),
    /// Frees the data that no snapshot needs.
    Prune,
}

impl Verified {
    fn coverage(&self, snapshot: &Snapshot) -> Coverage {
        let found = match snapshot.tag(VOLUME_TAG) {
            Some(name) => self.volumes.iter().find(|(volume, _)| volume.name == name),
            // Release 0.8.0 recorded only the claim, which a volume can lose, or share with an earlier one.
            None if self.lacks_data() => return Coverage::Missing,
            None => self.volumes.iter().find(|(volume, _)| snapshot.file() == format!("{}.tar", archive_stem(volume))),
        };
        match found {
            Some((_, State::Included)) => Coverage::Replaced,
            Some((_, State::Deleted)) | None => Coverage::VolumeDeleted,
            Some(_) => Coverage::Missing,
        }
    }

    fn lacks_data(&self) -> bool {
        self.volumes.iter().any(|(_, state)| matches!(state, State::Unavailable | State::NotRequested))
    }
}

impl Catalog {
    /// Deletes the backups `expired`, except those with a volume that `verified` lacks. Also deletes the snapshots
    /// without objects that it supersedes, if `is_managed` accepts their backup's name.
    pub fn expire(&self, verified: &Verified, expired: &[String], is_managed: impl Fn(&str) -> bool) -> io::Result<()> {
        for step in self.plan_expiry(verified, expired, is_managed)? {
            match step {
                Step::Forget(snapshots) => self.forget(&snapshots)?,
                Step::Prune => self.prune(&[])?,
            }
        }
        Ok(())
    }

    /// Runs no restic. The objects go first, so that no backup is ever listed without its volumes.
    fn plan_expiry(
        &self,
        verified: &Verified,
        expired: &[String],
        is_managed: impl Fn(&str) -> bool,
    ) -> Result<[Step<'_>; 3], Error> {
        if !self.find(&verified.name).is_some_and(|objects| self.has_its_volumes(objects)) {
            return Err(Error::Failed("a snapshot of the new backup was deleted".into()));
        }
        let missing = self.volumes().filter(|(_, volume)| verified.coverage(volume) == Coverage::Missing);
        let needed: BTreeSet<&str> = missing.map(|(group, _)| group).collect();
        let is_needed = |objects: &Snapshot| objects.tag(GROUP_TAG).is_some_and(|group| needed.contains(group));
        let due = self.named().filter(|(name, _)| expired.iter().any(|expired| expired == name));
        let objects: Vec<&Snapshot> = due.map(|(_, objects)| objects).filter(|objects| !is_needed(objects)).collect();

        let groups: BTreeSet<&str> = objects.iter().filter_map(|objects| objects.tag(GROUP_TAG)).collect();
        let of_expired = self.volumes().filter(|(group, _)| groups.contains(group));
        // Names sort by time.
        let superseded = self.orphans(is_managed).filter(|(group, volume)| match verified.coverage(volume) {
            Coverage::Replaced => *group < verified.name.as_str(),
            Coverage::VolumeDeleted => groups.last().is_some_and(|last_expired| group < last_expired),
            Coverage::Missing => false,
        });
        let volumes: Vec<&Snapshot> = of_expired.chain(superseded).map(|(_, volume)| volume).collect();
        Ok([Step::Forget(objects), Step::Forget(volumes), Step::Prune])
    }

    /// After the backup `name` did not fit, deletes the snapshots that it has left. Those of earlier failures go too, if
    /// `is_managed` accepts their backup's name, and a complete backup has a readable copy of their volume.
    pub fn discard(&self, name: &str, is_managed: impl Fn(&str) -> bool) -> io::Result<()> {
        let orphans = self.orphans(is_managed);
        let unneeded = orphans.filter(|(group, volume)| *group == name || self.has_readable_copy(volume));
        self.forget(&unneeded.map(|(_, volume)| volume).collect::<Vec<_>>())
    }

    /// Frees the data that a failed backup has uploaded. It rewrites no pack, so it needs almost no space.
    pub fn prune_unused_packs(&self) -> io::Result<()> {
        self.prune(&["--max-repack-size", "0"])
    }

    /// The volumes whose backup has no objects, because it was interrupted or the user forgot them.
    fn orphans(&self, is_managed: impl Fn(&str) -> bool) -> impl Iterator<Item = (&str, &Snapshot)> {
        let backups: BTreeSet<&str> = self.named().filter_map(|(_, objects)| objects.tag(GROUP_TAG)).collect();
        self.volumes().filter(move |(group, _)| is_managed(group) && !backups.contains(group))
    }

    fn has_readable_copy(&self, volume: &Snapshot) -> bool {
        let Some(name) = volume.tag(VOLUME_TAG) else { return false };
        let is_complete = |group: &str| self.find(group).is_some_and(|objects| self.is_complete(objects));
        let newest = self.volumes().rfind(|(group, copy)| copy.tag(VOLUME_TAG) == Some(name) && is_complete(group));
        let Some((_, copy)) = newest else { return false };
        self.dump(copy).and_then(|mut archive| io::copy(&mut archive, &mut io::sink())).is_ok()
    }

    pub(crate) fn forget(&self, snapshots: &[&Snapshot]) -> io::Result<()> {
        if snapshots.is_empty() {
            return Ok(());
        }
        self.repository.ensure_unlocked()?;
        let ids: Vec<&str> = snapshots.iter().map(|snapshot| snapshot.id.as_str()).collect();
        for ids in ids.chunks(MAX_IDS_PER_CALL) {
            self.repository.run(&[&["forget"], ids].concat()).map_err(explain_refusal)?;
        }
        // Some releases report success although the server has refused.
        let rest = Self::read(&self.repository)?;
        if rest.named().chain(rest.volumes()).any(|(_, snapshot)| ids.contains(&snapshot.id.as_str())) {
            return Err(Error::DeletionRefused("the snapshots are still there".into()).into());
        }
        Ok(())
    }

    fn prune(&self, flags: &[&str]) -> io::Result<()> {
        // Listed first, so that none is of a process that starts after the check of the locks.
        let partial = self.repository.path().map(partial_packs).unwrap_or_default();
        self.repository.ensure_unlocked()?;
        partial.iter().try_for_each(|file| remove_if_present(file))?;
        if self.repository.was_just_unlocked() {
            return Ok(());
        }
        self.repository.run(&[&["prune", "--quiet"], flags].concat()).map(drop).map_err(explain_refusal)
    }
}

/// What this user's restic was writing when it was stopped. `restic prune` leaves these files.
fn partial_packs(repository: &Path) -> Vec<PathBuf> {
    let entries = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
    let files = entries(repository.join("data")).flat_map(|directory| entries(directory.path()));
    let is_partial = |name: &str| name.split_once("-tmp-").is_some_and(|(id, _)| is_id(id));
    let partial = files.filter(|file| file.file_name().to_str().is_some_and(is_partial)).map(|file| file.path());
    partial.filter(|path| system::is_own_file(path)).collect()
}

fn explain_refusal(error: io::Error) -> io::Error {
    match Error::of(&error) {
        Some(Error::Failed(output) | Error::Stalled { output, .. })
            if ["403 Forbidden", "(403)", "Access Denied"].iter().any(|phrase| output.contains(phrase)) =>
        {
            Error::DeletionRefused(output.clone()).into()
        }
        _ => error,
    }
}
