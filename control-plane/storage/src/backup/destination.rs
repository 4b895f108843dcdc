//! Writes a scheduled backup to a directory, S3 or a restic repository, and applies the retention. Everything here blocks.

use std::cell::Cell;
use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use jiff::Timestamp;
use tokio::sync::{mpsc, oneshot};
use trellis_backup::format::{Contents, Cost, Error, Partial, Writer};
use trellis_model::s3::Url;
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::export::ExportReport;
use trellis_restic::{Catalog, Repository, Upload, Verified};
use trellis_s3::{Bucket, Listed};
use zeroize::Zeroizing;

use super::directory::Directory;
use super::inventory::explain_unavailable;
use super::retention::{Kind, Names, Retention, Stored};
use super::room::{Content, GuardedFile, Room, check_space};
use super::watchdog::Watchdog;

#[derive(Clone)]
pub(super) enum Destination {
    Directory(Directory),
    S3 { bucket: Bucket, prefix: Url },
    Restic { repository: Repository, location: String },
}

impl Destination {
    pub(crate) fn cancel_on_drop(&self) -> Option<Box<dyn Send>> {
        match self {
            Self::Directory(_) => None,
            Self::S3 { bucket, .. } => Some(Box::new(bucket.cancel_on_drop())),
            Self::Restic { repository, .. } => Some(Box::new(repository.cancel_on_drop())),
        }
    }

    pub fn list(&self, names: &Names) -> io::Result<Vec<Stored>> {
        let files: Vec<Listed> = match self {
            Self::Directory(directory) => directory.list()?,
            Self::S3 { bucket, prefix } => bucket.list(prefix.join(&names.prefix).key())?,
            Self::Restic { repository, .. } => return Ok(list_catalog(&Catalog::read(repository)?, names)),
        };
        Ok(files.into_iter().filter_map(|file| names.stored(file.name, file.bytes)).collect())
    }

    /// One backup that cannot be deleted, such as a locked object, does not keep the others.
    pub fn prune(
        &self,
        names: &Names,
        written: &str,
        verified: Option<&Verified>,
        retention: Retention,
    ) -> io::Result<()> {
        let expired = || self.list(names).map(|listed| names.expired(listed, written, retention));
        match self {
            Self::Directory(directory) => {
                expired()?.iter().map(|name| directory.remove(name)).fold(Ok(()), Result::and)
            }
            Self::S3 { bucket, prefix } => {
                let mut outcome = Ok(());
                for name in &expired()? {
                    match bucket.delete(prefix.join(name).key()) {
                        Err(error) if !error.is_access_denied() => return Err(error.into()),
                        removed => outcome = outcome.and(removed),
                    }
                }
                Ok(outcome?)
            }
            Self::Restic { repository, .. } => {
                let Some(verified) = verified else { return Ok(()) };
                let catalog = Catalog::read(repository)?;
                let expired = names.expired(list_catalog(&catalog, names), written, retention);
                catalog.expire(verified, &expired, |name| is_managed(name, names, retention))
            }
        }
    }

    /// Frees what a failed run has left in a repository. A partial file or upload removes itself.
    pub(crate) fn clean_up(
        &self,
        names: &Names,
        started: Timestamp,
        cause: Option<&io::Error>,
        retention: Retention,
    ) -> io::Result<()> {
        let Self::Restic { repository, .. } = self else { return Ok(()) };
        let did_not_fit = match (cause.map(io::Error::kind), cause.and_then(trellis_restic::Error::of)) {
            _ if cause.is_some_and(is_lack_of_space) => true,
            (_, Some(trellis_restic::Error::Failed(_) | trellis_restic::Error::Killed(_))) => false,
            // The repository is damaged, locked or out of reach.
            (Some(io::ErrorKind::TimedOut), _) | (_, Some(_)) => return Ok(()),
            _ => false,
        };
        let catalog = Catalog::read(repository)?;
        if did_not_fit {
            catalog.discard(&names.name(started, Kind::Complete), |name| is_managed(name, names, retention))?;
        }
        catalog.prune_unused_packs()
    }

    pub(crate) fn path_of(&self, name: &str) -> String {
        match self {
            Self::Directory(directory) => directory.path.join(name).display().to_string(),
            Self::S3 { prefix, .. } => prefix.join(name).to_string(),
            Self::Restic { .. } => format!("{self}#{name}"),
        }
    }
}

pub(super) fn is_lack_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || matches!(trellis_restic::Error::of(error), Some(trellis_restic::Error::Full(_)))
}

fn list_catalog(catalog: &Catalog, names: &Names) -> Vec<Stored> {
    let backups = catalog.backups().filter_map(|backup| {
        let kind = if backup.incomplete { Kind::Incomplete } else { Kind::Complete };
        Some(Stored { kind, ..names.stored(backup.location, backup.bytes)? })
    });
    backups.collect()
}

/// Whether retention may delete what has this backup's name.
fn is_managed(name: &str, names: &Names, retention: Retention) -> bool {
    names.parse(name).is_some_and(|(started, _)| !retention.exempts(started))
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(directory) => write!(f, "{}", directory.path.display()),
            Self::S3 { prefix, .. } => write!(f, "{prefix}"),
            Self::Restic { location, .. } => write!(f, "restic:{location}"),
        }
    }
}

/// The blocking half of a run.
#[derive(Clone)]
pub(super) struct Job {
    pub destination: Destination,
    pub names: Names,
    pub passphrase: Zeroizing<Vec<u8>>,
    pub cost: Cost,
    pub started: Timestamp,
    /// The retention. It says how often to read back from an object store.
    pub keep: usize,
    /// `None` while no backup may be deleted to make room.
    pub expiry: Option<Retention>,
    pub watchdog: Watchdog,
    pub with_volumes: bool,
    pub skip_unavailable: bool,
    /// Replaces the measured room, after that has proved wrong.
    pub room_bytes: Option<u64>,
}

/// The job's end of the backup stream.
pub(super) struct Input {
    /// Signalled once the destination is open and the key is derived, so that no Pod is frozen meanwhile. It carries
    /// the room at the destination, if that is known.
    pub ready: oneshot::Sender<Option<u64>>,
    pub parts: mpsc::Receiver<Part>,
}

pub(super) struct Written {
    pub name: String,
    pub path: String,
    pub bytes: u64,
    pub contents: Contents,
    /// Added by the side that read the volumes.
    pub report: Option<ExportReport>,
    /// In a repository, retention needs this proof.
    pub verified: Option<Verified>,
}

impl Written {
    /// The number of volumes whose data it has.
    pub fn volumes(&self) -> u64 {
        self.contents.volumes.iter().flatten().filter(|volume| volume.is_included()).count() as u64
    }
}

impl Job {
    pub fn write(self, input: Input) -> Result<Written, Error> {
        match &self.destination {
            Destination::Directory(directory) => self.write_file(directory, input),
            Destination::S3 { bucket, prefix } => self.upload(bucket, prefix, input),
            Destination::Restic { repository, .. } => {
                let written = self.write_snapshots(repository, input);
                // Retention may be off, and the next run may be another member's.
                if let Err(error) = repository.remove_own_locks() {
                    tracing::debug!(%error, "cannot look for locks that restic has left");
                }
                written
            }
        }
    }

    fn written(&self, name: String, bytes: u64, contents: Contents) -> Written {
        Written { report: None, verified: None, path: self.destination.path_of(&name), name, bytes, contents }
    }

    fn write_file(&self, directory: &Directory, input: Input) -> Result<Written, Error> {
        let watchdog = &self.watchdog;
        watchdog.watch(|| directory.prepare(&self.names))?;
        let partial = watchdog.watch(|| Partial::create(&directory.path.join(self.name(Kind::Complete))))?;
        let file = partial.file();
        let room = watchdog.watch(|| Room::measure(directory, file, &self.names, self.expiry))?;
        let capacity = room.capacity();
        let content = Cell::new(Content::Objects);
        let out = watchdog.writer(GuardedFile::new(file, room, &content));
        let contents = self.encrypt(input, out, Some(capacity), |part| {
            if matches!(part, Part::VolumeData(_)) {
                content.set(Content::VolumeData);
            }
            Ok(vec![part])
        })?;
        let kind = if unavailable(&contents).is_some() { Kind::Incomplete } else { Kind::Complete };
        let name = self.name(kind);
        let bytes = watchdog.watch(|| file.metadata())?.len();
        watchdog.watch(|| partial.persist(&directory.path.join(&name)))?;
        Ok(self.written(name, bytes, contents))
    }

    /// An object is named before it is written, so one that may lack a volume is named incomplete.
    fn upload(&self, bucket: &Bucket, prefix: &Url, input: Input) -> Result<Written, Error> {
        let name = self.name(if self.skip_unavailable { Kind::Incomplete } else { Kind::Complete });
        let upload = bucket.upload(prefix.join(&name).key()).map_err(io::Error::from)?;
        let contents = self.encrypt(input, &upload, None, |part| {
            if let Part::Head(head) = &part {
                upload.expect_size(head.expected_bytes);
            }
            Ok(vec![part])
        })?;
        let bytes = upload.finish().map_err(io::Error::from)?;
        Ok(self.written(name, bytes, contents))
    }

    fn write_snapshots(&self, repository: &Repository, input: Input) -> Result<Written, Error> {
        // A leader that died has left one.
        repository.remove_stale_locks()?;
        let mut upload = Upload::begin(repository.clone(), self.name(Kind::Complete))?;
        upload.read_back_one_in(self.keep);
        let local = self.watchdog.watch(|| repository.path().map(File::open)).transpose()?;
        let objects = tempfile::tempfile()?;
        let contents = self.encrypt(input, &objects, None, |part| {
            if let Some(directory) = &local {
                self.watchdog.watch(|| check_space(directory))?;
            }
            upload.divert(part)
        })?;
        let finished = upload.finish(objects)?;
        Ok(Written { verified: finished.verified, ..self.written(finished.name, finished.bytes, contents) })
    }

    /// `prepare` sees each part first, and returns those to write.
    fn encrypt(
        &self,
        mut input: Input,
        out: impl Write,
        capacity: Option<u64>,
        mut prepare: impl FnMut(Part) -> io::Result<Vec<Part>>,
    ) -> Result<Contents, Error> {
        let mut writer = Writer::new(out, &self.passphrase, self.cost, self.with_volumes)?;
        // If the receiver is gone, `parts` is closed too.
        let _ = input.ready.send(capacity);
        while let Some(part) = input.parts.blocking_recv() {
            prepare(part)?.into_iter().try_for_each(|part| writer.append(part))?;
        }
        writer.finish()
    }

    fn name(&self, kind: Kind) -> String {
        self.names.name(self.started, kind)
    }
}

pub(super) fn upload_file(path: &Path, bucket: &Bucket, url: &Url) -> io::Result<()> {
    let mut file = File::open(path)?;
    let upload = bucket.upload(url.key())?;
    upload.expect_size(file.metadata()?.len());
    io::copy(&mut file, &mut &upload)?;
    upload.finish()?;
    Ok(())
}

/// Names the volumes that could not be read or did not fit, if there are any.
pub(super) fn unavailable(contents: &Contents) -> Option<String> {
    let volumes = contents.volumes.iter().flatten().filter(|volume| volume.end.state() == State::Unavailable);
    let volumes: Vec<_> = volumes.map(|volume| (volume.id.clone(), volume.end.clone())).collect();
    (!volumes.is_empty()).then(|| explain_unavailable(&volumes))
}
