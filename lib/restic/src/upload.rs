//! Splits the stream of a backup into snapshots, and verifies them.

use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::process::Stdio;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use trellis_proto::api::BackupVolume;
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::recovery::Manifest;

use crate::process::Process;
use crate::{
    BYTES_TAG, CA_TAG, Catalog, Error, GROUP_TAG, NAME_TAG, READ_BACK_TAG, Repository, TAG, VOLUME_TAG, VOLUMES_TAG,
    Verified,
};

const COMPLETE: &str = ".backup";
const INCOMPLETE: &str = ".incomplete.backup";
/// In an object store, at least one of this many backups is read back.
const MAX_READ_BACK_INTERVAL: usize = 7;

/// Where a volume's archive is. The objects have it as JSON.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Reference {
    pub(crate) snapshot: String,
    pub(crate) file: String,
    /// The size of the archive.
    pub bytes: u64,
}

impl Reference {
    /// From the data that the objects have for a volume.
    pub fn read(data: impl io::Read) -> io::Result<Self> {
        Ok(serde_json::from_reader(data)?)
    }
}

/// A backup in the repository.
#[non_exhaustive]
pub struct Finished {
    /// It ends in `.incomplete.backup` if a volume was unavailable.
    pub name: String,
    /// Its size before deduplication.
    pub bytes: u64,
    /// `None` if its volumes were not read back.
    pub verified: Option<Verified>,
}

/// An unfinished backup. Dropping it ends restic.
pub struct Upload {
    repository: Repository,
    group: String,
    name: String,
    cluster: String,
    ca: String,
    read_back_interval: usize,
    states: Vec<(BackupVolume, State)>,
    archives: Vec<Reference>,
    volume: BackupVolume,
    archive: Reference,
    process: Option<Process>,
}

impl Upload {
    /// Fails if the repository cannot be written, so call it before Pods are frozen. `name` is `SERIES-TIME.backup`.
    pub fn begin(repository: Repository, name: String) -> io::Result<Self> {
        // This takes a lock, as a backup does.
        repository.open(&["cat", "config"])?;
        Ok(Self {
            repository,
            group: name.clone(),
            name,
            cluster: String::new(),
            ca: String::new(),
            read_back_interval: MAX_READ_BACK_INTERVAL,
            states: Vec::new(),
            archives: Vec::new(),
            volume: BackupVolume::default(),
            archive: Reference::default(),
            process: None,
        })
    }

    /// In an object store, reads the volumes back in at least one of `count` backups of the series.
    pub fn read_back_one_in(&mut self, count: usize) {
        self.read_back_interval = count.clamp(1, MAX_READ_BACK_INTERVAL);
    }

    /// Stores the data of volumes, and returns the parts that belong in the file of the objects.
    pub fn divert(&mut self, part: Part) -> io::Result<Vec<Part>> {
        match &part {
            Part::Head(head) => {
                let manifest: Manifest = serde_json::from_slice(&head.manifest)?;
                self.cluster = manifest.cluster_name;
                self.ca = format!("{:.8x}", Sha256::digest(manifest.ca_certificate));
            }
            Part::Volume(volume) => {
                self.archive = Reference { file: self.archive_file(volume), ..Reference::default() };
                self.volume = volume.clone();
            }
            Part::VolumeData(data) => return self.write(data).map(|()| Vec::new()),
            Part::VolumeEnd(end) => {
                self.states.push((self.volume.clone(), end.state()));
                match (end.state(), self.process.take()) {
                    (State::Included, Some(process)) => {
                        self.archive.snapshot = snapshot_of(process)?;
                        self.archives.push(self.archive.clone());
                        return Ok(vec![Part::VolumeData(serde_json::to_vec(&self.archive)?.into()), part]);
                    }
                    (State::Unavailable, _) => self.name = self.group.replace(COMPLETE, INCOMPLETE),
                    _ => {}
                }
            }
            _ => {}
        }
        Ok(vec![part])
    }

    fn archive_file(&self, volume: &BackupVolume) -> String {
        let stem = archive_stem(volume);
        let file = format!("{stem}.{}.tar", self.group);
        // A retained volume can have the same claim name as its successor.
        let is_taken = self.archives.iter().any(|archive| archive.file == file);
        if is_taken { format!("{stem}_{}.{}.tar", volume.name, self.group) } else { file }
    }

    /// Completes the backup. Unlike a pipe, a file cannot end early if this process dies.
    pub fn finish(self, mut objects: File) -> io::Result<Finished> {
        let elsewhere = self.repository.with_empty_cache()?;
        elsewhere.run(&["check", "--no-lock", "--with-cache", "--quiet"]).map_err(as_damage)?;
        let is_read_back = self.verify_volumes(&Catalog::read(&elsewhere)?)?;

        let objects_bytes = objects.metadata()?.len();
        let bytes = self.archives.iter().map(|archive| archive.bytes).sum::<u64>() + objects_bytes;
        let mut tags = vec![
            format!("{NAME_TAG}{}", self.name),
            format!("{BYTES_TAG}{bytes}"),
            format!("{VOLUMES_TAG}{}", self.archives.len()),
            format!("{CA_TAG}{}", self.ca),
        ];
        if is_read_back {
            tags.push(READ_BACK_TAG.to_owned());
        }
        objects.rewind()?;
        snapshot_of(self.start(&format!("objects.{}", self.name), &tags.join(","), objects.into())?)?;
        self.verify_objects(&Catalog::read(&elsewhere)?, objects_bytes)?;

        let verified = is_read_back.then(|| Verified { name: self.name.clone(), volumes: self.states });
        Ok(Finished { name: self.name, bytes, verified })
    }

    /// restic stores no chunk that its index lists, even if the chunk's pack is corrupted. Returns whether it has read them.
    fn verify_volumes(&self, catalog: &Catalog) -> io::Result<bool> {
        if self.archives.iter().any(|archive| catalog.resolve(archive).is_none()) {
            return Err(deleted_meanwhile());
        }
        if !self.is_read_back_due(catalog) {
            return Ok(false);
        }
        for archive in &self.archives {
            read_back(catalog.volume(archive)?, archive.bytes)?;
        }
        Ok(true)
    }

    /// Complete and incomplete backups expire separately, so each kind is counted on its own.
    fn is_read_back_due(&self, catalog: &Catalog) -> bool {
        if !self.repository.is_object_store() || self.archives.is_empty() {
            return true;
        }
        let series_and_kind = |name: &str| {
            let series = name.rsplit_once('-').map(|(series, _)| series.to_owned());
            (series, name.ends_with(INCOMPLETE))
        };
        let own = series_and_kind(&self.name);
        !catalog.has_read_back(self.read_back_interval - 1, |name| series_and_kind(name) == own)
    }

    fn verify_objects(&self, catalog: &Catalog, bytes: u64) -> io::Result<()> {
        let unlisted = || Error::Damaged("the snapshot of the objects is not listed".into());
        let objects = catalog.find(&self.name).ok_or_else(unlisted)?;
        if !catalog.has_its_volumes(objects) {
            return Err(deleted_meanwhile());
        }
        let result = read_back(catalog.dump(objects)?, bytes);
        if matches!(result.as_ref().map_err(Error::of), Err(Some(Error::Damaged(_)))) {
            // It must not be listed as complete. The damage is the error to report.
            let _ = catalog.forget(&[objects]);
        }
        result
    }

    fn write(&mut self, data: &[u8]) -> io::Result<()> {
        let process = match &mut self.process {
            Some(process) => process,
            None => {
                let tag = format!("{VOLUME_TAG}{}", self.volume.name);
                self.process.insert(self.start(&self.archive.file, &tag, Stdio::piped())?)
            }
        };
        self.archive.bytes += data.len() as u64;
        process.write(data)
    }

    fn start(&self, file: &str, tags: &str, input: Stdio) -> io::Result<Process> {
        let tags = format!("{TAG},{tags},{GROUP_TAG}{}", self.group);
        let labels = ["--stdin-filename", file, "--host", &self.cluster, "--tag", &tags];
        self.repository.spawn(&[&["backup", "--stdin", "--json", "--quiet"], &labels[..]].concat(), input)
    }
}

/// `NAMESPACE_CLAIM`, or the name of a volume that has no claim.
pub(crate) fn archive_stem(volume: &BackupVolume) -> String {
    let name = if volume.claim.is_empty() { &volume.name } else { &volume.claim };
    name.replace('/', "_")
}

fn snapshot_of(mut process: Process) -> io::Result<String> {
    let summary: serde_json::Value = serde_json::from_str(process.finish()?.lines().last().unwrap_or("{}"))?;
    let id = summary["snapshot_id"].as_str().ok_or_else(|| Error::Failed("it saved no snapshot".into()))?;
    Ok(id.to_owned())
}

fn read_back(mut file: impl Read, expected_bytes: u64) -> io::Result<()> {
    let bytes = io::copy(&mut file, &mut io::sink()).map_err(as_damage)?;
    if bytes != expected_bytes {
        return Err(Error::Damaged(format!("a snapshot has {bytes} of its {expected_bytes} bytes")).into());
    }
    Ok(())
}

fn deleted_meanwhile() -> io::Error {
    Error::Failed("the snapshot of a volume was deleted during the backup".into()).into()
}

fn as_damage(error: io::Error) -> io::Error {
    match Error::of(&error) {
        Some(Error::Unreadable(cause) | Error::Failed(cause)) => Error::Damaged(cause.clone()).into(),
        _ => error,
    }
}
