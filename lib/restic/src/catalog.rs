//! Finds and reads backups. Reading takes no lock, so a full, locked or read-only repository can be restored.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::process::Stdio;

use jiff::Timestamp;
use serde::Deserialize;
use trellis_proto::api::StoredBackup;

use crate::locks::is_id;
use crate::process::Process;
use crate::{BYTES_TAG, CA_TAG, Error, GROUP_TAG, NAME_TAG, READ_BACK_TAG, Reference, Repository, TAG, VOLUMES_TAG};

/// `restic repair snapshots` adds it to a snapshot from which it has cut lost data.
const REPAIRED_TAG: &str = "repaired";

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Snapshot {
    pub id: String,
    /// Its ID before `restic copy` or `restic tag`.
    original: String,
    time: Timestamp,
    hostname: String,
    paths: Vec<String>,
    tags: Vec<String>,
    /// Since restic 0.17.
    summary: Option<Summary>,
}

#[derive(Deserialize)]
struct SnapshotId {
    id: String,
}

#[derive(Deserialize)]
struct Summary {
    total_files_processed: Option<u64>,
}

impl Snapshot {
    pub fn tag(&self, prefix: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(prefix))
    }

    fn has_tag(&self, name: &str) -> bool {
        self.tags.iter().any(|tag| tag == name)
    }

    /// False if `restic repair` has cut its file, or `restic rewrite` has excluded it.
    fn is_whole(&self) -> bool {
        let files = self.summary.as_ref().and_then(|summary| summary.total_files_processed);
        !self.has_tag(REPAIRED_TAG) && files != Some(0)
    }

    /// The name of its only file.
    pub fn file(&self) -> &str {
        self.paths.first().and_then(|path| path.rsplit(['/', '\\']).next()).unwrap_or_default()
    }

    /// The same for all copies of a snapshot.
    fn first_id(&self) -> &str {
        if self.original.is_empty() { &self.id } else { &self.original }
    }

    fn cluster(&self) -> (&str, &str) {
        (&self.hostname, self.tag(CA_TAG).unwrap_or_default())
    }

    /// The number of volumes that the backup of these objects was made with.
    fn volumes(&self) -> Option<usize> {
        self.tag(VOLUMES_TAG)?.parse().ok()
    }
}

/// The snapshots that Trellis has written to a repository.
pub struct Catalog {
    pub(crate) repository: Repository,
    /// Oldest first.
    snapshots: Vec<Snapshot>,
}

impl Catalog {
    /// Asks restic.
    pub fn read(repository: &Repository) -> io::Result<Self> {
        let listing = repository.open(&["snapshots", "--no-lock", "--json", "--tag", TAG])?;
        let parsed = serde_json::from_str::<Vec<Snapshot>>(&listing);
        let mut snapshots =
            parsed.map_err(|error| Error::Failed(format!("its list of snapshots is invalid: {error}")))?;
        snapshots.sort_by_key(|snapshot| snapshot.time);
        Ok(Self { repository: repository.clone(), snapshots })
    }

    /// Says how many snapshots restic cannot read, if any. It lists the others as if those did not exist.
    pub fn describe_unreadable(&self) -> io::Result<Option<String>> {
        let files = self.repository.run(&["list", "snapshots", "--no-lock"])?;
        let readable = self.repository.run(&["snapshots", "--no-lock", "--json"])?;
        let readable: Vec<SnapshotId> = serde_json::from_str(&readable)?;
        let readable: BTreeSet<&str> = readable.iter().map(|snapshot| snapshot.id.as_str()).collect();
        let count = files.lines().filter(|id| is_id(id) && !readable.contains(id)).count();
        let advice = "so a backup may be missing; run `restic -r REPOSITORY check`";
        Ok((count > 0).then(|| format!("restic cannot read {count} of the repository's snapshots, {advice}")))
    }

    /// The snapshots of objects, each with its backup's name.
    pub(crate) fn named(&self) -> impl DoubleEndedIterator<Item = (&str, &Snapshot)> {
        self.snapshots.iter().filter_map(|snapshot| Some((snapshot.tag(NAME_TAG)?, snapshot)))
    }

    /// The snapshots of volumes, each with its group.
    pub(crate) fn volumes(&self) -> impl DoubleEndedIterator<Item = (&str, &Snapshot)> {
        let volumes = self.snapshots.iter().filter(|snapshot| snapshot.tag(NAME_TAG).is_none());
        volumes.filter_map(|snapshot| Some((snapshot.tag(GROUP_TAG)?, snapshot)))
    }

    pub(crate) fn find(&self, name: &str) -> Option<&Snapshot> {
        let copies = self.named().filter(|(found, _)| *found == name).map(|(_, objects)| objects);
        copies.min_by_key(|objects| !objects.is_whole())
    }

    /// Oldest first. The location is only the name, and the size is that before deduplication.
    pub fn backups(&self) -> impl Iterator<Item = StoredBackup> {
        // `restic rewrite` and `restic repair` add a second snapshot with the same tags.
        let distinct = self.named().filter(|(name, objects)| self.find(name).is_some_and(|best| best.id == objects.id));
        distinct.filter_map(|(name, objects)| {
            Some(StoredBackup {
                started_unix_seconds: objects.time.as_second(),
                bytes: objects.tag(BYTES_TAG)?.parse().ok()?,
                location: name.to_owned(),
                incomplete: !self.is_complete(objects),
                ..StoredBackup::default()
            })
        })
    }

    /// The name of the newest complete backup, if all are of one cluster.
    pub fn newest(&self) -> io::Result<&str> {
        let complete = self.named().filter(|(_, objects)| self.is_complete(objects));
        let newest: BTreeMap<_, _> = complete.map(|(name, objects)| (objects.cluster(), name)).collect();
        if newest.len() > 1 {
            let each =
                newest.iter().map(|((cluster, ca), name)| format!("{name:?} of cluster {cluster:?} with CA {ca:?}"));
            return Err(Error::SeveralClusters(each.collect::<Vec<_>>().join(" and ")).into());
        }
        Ok(newest.into_values().next().ok_or(Error::NoBackup)?)
    }

    /// If the backup `name` has no volumes, the newest one of its cluster that has some, preferably a complete one.
    pub fn alternative_with_volumes(&self, name: &str) -> Option<&str> {
        let chosen = self.find(name).filter(|objects| objects.volumes() == Some(0))?;
        let candidates = self.named().filter(|(_, objects)| {
            objects.cluster() == chosen.cluster() && objects.volumes() > Some(0) && self.has_its_volumes(objects)
        });
        candidates.max_by_key(|(_, objects)| self.is_complete(objects)).map(|(name, _)| name)
    }

    /// Whether a snapshot has the objects of a backup that left no volume out, and has lost none since.
    pub(crate) fn is_complete(&self, objects: &Snapshot) -> bool {
        objects.tag(NAME_TAG) == objects.tag(GROUP_TAG) && self.has_its_volumes(objects)
    }

    pub(crate) fn has_its_volumes(&self, objects: &Snapshot) -> bool {
        let own = self.volumes().filter(|(group, _)| objects.tag(GROUP_TAG) == Some(group));
        let whole = own.filter(|(_, volume)| volume.is_whole());
        let distinct: BTreeSet<&str> = whole.map(|(_, volume)| volume.first_id()).collect();
        objects.is_whole() && objects.volumes().is_some_and(|expected| distinct.len() >= expected)
    }

    /// Whether one of the newest `count` backups with such a name was read back.
    pub(crate) fn has_read_back(&self, count: usize, is_wanted: impl Fn(&str) -> bool) -> bool {
        let wanted = self.named().filter(|(name, _)| is_wanted(name));
        wanted.rev().take(count).any(|(_, objects)| objects.has_tag(READ_BACK_TAG))
    }

    /// The backup file with the objects.
    pub fn objects(&self, name: &str) -> io::Result<impl Read + use<>> {
        self.dump(self.find(name).ok_or(Error::NoBackup)?)
    }

    /// The archive of a volume. restic verifies what it reads.
    pub fn volume(&self, reference: &Reference) -> io::Result<impl Read + use<>> {
        let deleted = || Error::Unreadable(format!("the snapshot of {:?} was deleted", reference.file));
        self.dump(self.resolve(reference).ok_or_else(deleted)?)
    }

    pub(crate) fn resolve(&self, reference: &Reference) -> Option<&Snapshot> {
        // restic 0.14 reports only the start of a new snapshot's ID.
        let is_meant = |id: &str| id.starts_with(&reference.snapshot);
        let copies = self.snapshots.iter().filter(|snapshot| is_meant(&snapshot.id) || is_meant(&snapshot.original));
        copies.min_by_key(|snapshot| !snapshot.is_whole())
    }

    pub(crate) fn dump(&self, snapshot: &Snapshot) -> io::Result<Process> {
        self.repository.spawn(&["dump", "--no-lock", &snapshot.id, &format!("/{}", snapshot.file())], Stdio::null())
    }
}
