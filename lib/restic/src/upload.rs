//! Splits the stream of a backup into snapshots.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::process::Stdio;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::recovery::Manifest;

use crate::process::Process;
use crate::{BYTES_TAG, CA_TAG, Catalog, Error, GROUP_TAG, NAME_TAG, OBJECTS_FILE, Repository, TAG, VOLUMES_TAG};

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

/// An unfinished backup. Dropping it ends restic.
pub struct Upload {
    repository: Repository,
    group: String,
    name: String,
    cluster: String,
    ca: String,
    volumes: Vec<Reference>,
    volume: Reference,
    process: Option<Process>,
}

impl Upload {
    /// Fails if the repository cannot be written, so call it before Pods are frozen. `name` ends in `.backup`.
    pub fn begin(repository: Repository, name: String) -> io::Result<Self> {
        repository.check_version()?;
        // This takes a lock, as a backup does.
        repository.run(&["cat", "config"])?;
        let (cluster, ca, volumes, volume) = Default::default();
        Ok(Self { repository, group: name.clone(), name, cluster, ca, volumes, volume, process: None })
    }

    /// Stores the data of volumes, and returns the parts that belong in the file of the objects.
    pub fn divert(&mut self, part: Part) -> io::Result<Vec<Part>> {
        match &part {
            Part::Head(head) => {
                let manifest: Manifest = serde_json::from_slice(&head.manifest)?;
                self.cluster = manifest.cluster_name;
                self.ca = format!("{:.8x}", Sha256::digest(manifest.ca_certificate));
            }
            Part::Volume(id) => {
                let name = if id.claim.is_empty() { &id.name } else { &id.claim };
                self.volume = Reference { file: format!("{}.tar", name.replace('/', "_")), ..Reference::default() };
            }
            Part::VolumeData(data) => return self.write(data).map(|()| Vec::new()),
            Part::VolumeEnd(end) => match (end.state(), self.process.take()) {
                (State::Included, Some(process)) => {
                    self.volume.snapshot = snapshot_of(process)?;
                    self.volumes.push(self.volume.clone());
                    return Ok(vec![Part::VolumeData(serde_json::to_vec(&self.volume)?.into()), part]);
                }
                (State::Unavailable, _) => self.name = self.group.replace(".backup", ".incomplete.backup"),
                _ => {}
            },
            _ => {}
        }
        Ok(vec![part])
    }

    /// Completes the backup, and returns its name and size. Unlike a pipe, a file cannot end early if this process dies.
    pub fn finish(self, mut objects: File) -> io::Result<(String, u64)> {
        self.verify()?;
        let bytes = self.volumes.iter().map(|volume| volume.bytes).sum::<u64>() + objects.metadata()?.len();
        objects.rewind()?;
        let tags = format!("{TAG},{NAME_TAG}{},{BYTES_TAG}{bytes}", self.name);
        let tags = format!("{tags},{VOLUMES_TAG}{},{CA_TAG}{}", self.volumes.len(), self.ca);
        snapshot_of(self.start(OBJECTS_FILE, &tags, objects.into())?)?;
        Ok((self.name, bytes))
    }

    /// restic stores no chunk that its index lists, even if the chunk's pack is lost or corrupted.
    fn verify(&self) -> io::Result<()> {
        let damaged = |error: io::Error| match error.downcast() {
            Ok(Error::Unreadable(cause)) => Error::Damaged(cause),
            Ok(error) => Error::Damaged(error.to_string()),
            Err(error) => Error::Damaged(error.to_string()),
        };
        self.repository.run(&["check", "--no-lock", "--with-cache", "--quiet"]).map_err(damaged)?;
        let catalog = Catalog::read(&self.repository)?;
        if catalog.count_volumes(&self.group) < self.volumes.len() {
            return Err(Error::Failed("the snapshot of a volume was deleted during the backup".into()).into());
        }
        if !self.repository.is_object_store {
            for volume in &self.volumes {
                io::copy(&mut catalog.volume(volume)?, &mut io::sink()).map_err(damaged)?;
            }
        }
        Ok(())
    }

    fn write(&mut self, data: &[u8]) -> io::Result<()> {
        let process = match &mut self.process {
            Some(process) => process,
            None => self.process.insert(self.start(&self.volume.file, TAG, Stdio::piped())?),
        };
        self.volume.bytes += data.len() as u64;
        let written = process.stdin.as_ref().ok_or(io::ErrorKind::BrokenPipe)?.write_all(data);
        // restic has ended, and says why.
        written.map_err(|error| process.finish().err().unwrap_or(error))
    }

    fn start(&self, file: &str, tags: &str, input: Stdio) -> io::Result<Process> {
        let tags = format!("{tags},{GROUP_TAG}{}", self.group);
        let labels = ["--stdin-filename", file, "--host", &self.cluster, "--tag", &tags];
        self.repository.spawn(&[&["backup", "--stdin", "--json", "--quiet"], &labels[..]].concat(), input)
    }
}

fn snapshot_of(mut process: Process) -> io::Result<String> {
    let summary: serde_json::Value = serde_json::from_str(process.finish()?.lines().last().unwrap_or("{}"))?;
    let id = summary["snapshot_id"].as_str().ok_or_else(|| Error::Failed("it saved no snapshot".into()))?;
    Ok(id.to_owned())
}
