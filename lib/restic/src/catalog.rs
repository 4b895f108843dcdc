//! Finds, reads and forgets backups. Reading takes no lock, so a full, locked or read-only repository can be restored.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::process::Stdio;

use jiff::Timestamp;
use serde::Deserialize;
use trellis_proto::api::StoredBackup;

use crate::{BYTES_TAG, CA_TAG, Error, GROUP_TAG, NAME_TAG, OBJECTS_FILE, Reference, Repository, TAG, VOLUMES_TAG};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Snapshot {
    id: String,
    /// Its ID before `restic copy` or `restic tag`.
    original: String,
    time: Timestamp,
    hostname: String,
    tags: Vec<String>,
}

impl Snapshot {
    fn tag(&self, prefix: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(prefix))
    }
}

/// The snapshots that Trellis has written to a repository.
pub struct Catalog {
    repository: Repository,
    snapshots: Vec<Snapshot>,
}

impl Catalog {
    /// Asks restic.
    pub fn read(repository: &Repository) -> io::Result<Self> {
        repository.check_version()?;
        let listing = repository.run(&["snapshots", "--no-lock", "--json", "--tag", TAG])?;
        let mut snapshots: Vec<Snapshot> = serde_json::from_str(&listing)?;
        snapshots.sort_by_key(|snapshot| snapshot.time);
        Ok(Self { repository: repository.clone(), snapshots })
    }

    /// Oldest first. The location is only the name, and the size is that before deduplication.
    pub fn backups(&self) -> impl Iterator<Item = StoredBackup> {
        self.snapshots.iter().filter_map(|snapshot| {
            Some(StoredBackup {
                started_unix_seconds: snapshot.time.as_second(),
                bytes: snapshot.tag(BYTES_TAG)?.parse().ok()?,
                location: snapshot.tag(NAME_TAG)?.to_owned(),
                incomplete: !self.is_complete(snapshot),
                ..StoredBackup::default()
            })
        })
    }

    /// The name of the newest complete backup, if all are of one cluster.
    pub fn newest(&self) -> io::Result<&str> {
        let mut newest = BTreeMap::new();
        for last in self.snapshots.iter().filter(|snapshot| self.is_complete(snapshot)) {
            let cluster = format!("{} ({})", last.hostname, last.tag(CA_TAG).unwrap_or_default());
            newest.extend(last.tag(NAME_TAG).map(|name| (cluster, name)));
        }
        if newest.len() > 1 {
            return Err(Error::SeveralClusters(format!("{newest:?}")).into());
        }
        Ok(newest.into_values().next().ok_or(Error::NoBackup)?)
    }

    /// Whether a snapshot has the objects of a backup that left no volume out, and has lost none since.
    fn is_complete(&self, objects: &Snapshot) -> bool {
        let name = objects.tag(NAME_TAG).filter(|name| objects.tag(GROUP_TAG) == Some(name));
        let volumes = objects.tag(VOLUMES_TAG).and_then(|count| count.parse().ok());
        name.zip(volumes).is_some_and(|(name, volumes)| self.count_volumes(name) >= volumes)
    }

    pub(crate) fn count_volumes(&self, group: &str) -> usize {
        let is_volume = |one: &&Snapshot| one.tag(GROUP_TAG) == Some(group) && one.tag(NAME_TAG).is_none();
        self.snapshots.iter().filter(is_volume).count()
    }

    /// The backup file with the objects.
    pub fn objects(&self, name: &str) -> io::Result<impl Read + use<>> {
        let found = self.snapshots.iter().find(|snapshot| snapshot.tag(NAME_TAG) == Some(name));
        self.dump(found.ok_or(Error::NoBackup)?, OBJECTS_FILE)
    }

    /// The archive of a volume. restic verifies what it reads.
    pub fn volume(&self, Reference { snapshot: id, file, .. }: &Reference) -> io::Result<impl Read + use<>> {
        // restic 0.14 reports only the start of a new snapshot's ID.
        let found = self.snapshots.iter().find(|found| found.id.starts_with(id) || found.original.starts_with(id));
        self.dump(found.ok_or_else(|| Error::Unreadable(format!("the snapshot of {file:?} was deleted")))?, file)
    }

    fn dump(&self, snapshot: &Snapshot, file: &str) -> io::Result<impl Read + use<>> {
        self.repository.spawn(&["dump", "--no-lock", &snapshot.id, &format!("/{file}")], Stdio::null())
    }

    /// Deletes the backups `names`, then all volumes without objects whose backup's name starts with `prefix`.
    pub fn forget(&self, names: &[String], prefix: &str) -> io::Result<()> {
        self.repository.remove_stale_locks()?;
        self.forget_tagged(NAME_TAG, |name| names.iter().any(|expired| expired == name))?;

        let rest = Self::read(&self.repository)?;
        let objects = rest.snapshots.iter().filter(|snapshot| snapshot.tag(NAME_TAG).is_some());
        let kept: BTreeSet<_> = objects.filter_map(|snapshot| snapshot.tag(GROUP_TAG)).collect();
        rest.forget_tagged(GROUP_TAG, |group| group.starts_with(prefix) && !kept.contains(group))?;
        self.repository.run(&["prune", "--quiet"]).map(drop)
    }

    fn forget_tagged(&self, tag: &str, matches: impl Fn(&str) -> bool) -> io::Result<()> {
        let snapshots = self.snapshots.iter().filter(|snapshot| snapshot.tag(tag).is_some_and(&matches));
        let ids: Vec<&str> = snapshots.map(|snapshot| snapshot.id.as_str()).collect();
        if ids.is_empty() { Ok(()) } else { self.repository.run(&[&["forget"], &ids[..]].concat()).map(drop) }
    }
}
