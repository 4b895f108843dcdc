//! Looks at a repository as a new machine does: with plain restic, no cache, and none of `trellis_restic`.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::Deserialize;
use trellis_backup::format::Unverified;

use super::PASSPHRASE;
use super::site::S3_KEYS;

pub(crate) fn restic_environment<'a>(command: &'a mut Command, location: &str, password: &str) -> &'a mut Command {
    command.env_clear().env("PATH", "/usr/bin:/bin").envs(S3_KEYS).stdin(Stdio::null());
    command.env("RESTIC_REPOSITORY", location).env("RESTIC_PASSWORD", password)
}

#[derive(Clone, Deserialize)]
pub struct Snapshot {
    pub id: String,
    paths: Vec<String>,
    #[serde(default)]
    pub tags: Vec<String>,
    /// Its only file, or `None` if restic cannot read that.
    #[serde(skip)]
    pub content: Option<Vec<u8>>,
}

impl Snapshot {
    pub(crate) fn is_of_trellis(&self) -> bool {
        self.tags.iter().any(|tag| tag == "trellis")
    }

    pub(crate) fn backup_name(&self) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix("name="))
    }
}

#[derive(Default)]
pub struct View {
    pub snapshots: Vec<Snapshot>,
    /// Whether `restic check --read-data` passes.
    pub is_intact: bool,
}

/// The data of each volume of a backup, by name. `None` if it cannot be read.
pub type Volumes = BTreeMap<String, Option<Vec<u8>>>;

#[derive(Deserialize)]
struct Reference {
    snapshot: String,
}

impl View {
    /// `None` if the objects cannot be read.
    pub fn restore(&self, name: &str) -> Option<Volumes> {
        let objects = self.snapshots.iter().find(|snapshot| snapshot.backup_name() == Some(name))?.content.as_ref()?;
        let (contents, reader) = Unverified::open(Cursor::new(objects)).ok()?.unlock(PASSPHRASE.as_bytes()).ok()?;
        let included = contents.volumes.iter().flatten().filter(|volume| volume.is_included());
        let volumes = included.map(|volume| {
            let json = reader.volume_data(Cursor::new(objects), volume).unwrap();
            let reference: Reference = serde_json::from_reader(json).unwrap();
            let found = self.snapshots.iter().find(|snapshot| snapshot.id.starts_with(&reference.snapshot));
            (volume.id.name.clone(), found.and_then(|snapshot| snapshot.content.clone()))
        });
        Some(volumes.collect())
    }

    pub fn backups(&self) -> impl Iterator<Item = &str> {
        self.snapshots.iter().filter_map(Snapshot::backup_name)
    }
}

pub(crate) struct Checker {
    program: PathBuf,
    location: String,
    password: String,
}

impl Checker {
    pub fn new(bin: &Path, location: &str, password: &str) -> Self {
        // Release 0.14 retries a missing file for a minute.
        let bin = trellis_test_support::restic::current().unwrap_or(bin.to_owned());
        Self { program: bin.join("restic"), location: location.to_owned(), password: password.to_owned() }
    }

    fn run(&self, args: &[&str]) -> Option<Vec<u8>> {
        let mut command = Command::new(&self.program);
        restic_environment(&mut command, &self.location, &self.password).args(["--no-cache", "--no-lock"]).args(args);
        let output = command.output().unwrap();
        output.status.success().then_some(output.stdout)
    }

    /// The process that holds a lock. `None` if the file is gone.
    pub fn holder(&self, file: &str) -> Option<u64> {
        let lock = self.run(&["cat", "lock", file.strip_prefix("locks/")?])?;
        serde_json::from_slice::<serde_json::Value>(&lock).unwrap()["pid"].as_u64()
    }

    /// An ID is the hash of its snapshot, so in an intact repository a known snapshot still has its content.
    pub(crate) fn look(&self, earlier: &View) -> View {
        let is_intact = self.run(&["check", "--read-data"]).is_some();
        let mut snapshots: Vec<Snapshot> =
            serde_json::from_slice(&self.run(&["snapshots", "--json"]).unwrap()).unwrap();
        for snapshot in &mut snapshots {
            snapshot.content = match earlier.snapshots.iter().find(|known| known.id == snapshot.id) {
                Some(known) if is_intact && known.content.is_some() => known.content.clone(),
                _ => self.run(&["dump", &snapshot.id, &snapshot.paths[0]]),
            };
        }
        View { snapshots, is_intact }
    }
}
