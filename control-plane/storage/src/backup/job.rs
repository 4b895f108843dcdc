//! Writes a scheduled backup to a directory, S3 or a restic repository. Everything here blocks.

use std::cell::Cell;
use std::fs::File;
use std::io;

use jiff::Timestamp;
use tokio::sync::{mpsc, oneshot};
use trellis_backup::destination::Destination;
use trellis_backup::directory::Directory;
use trellis_backup::format::{Contents, Cost, Error, Partial, Writer};
use trellis_backup::output::{Committed, Output};
use trellis_backup::retention::{Kind, Names, Retention};
use trellis_model::s3::Url;
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::export::ExportReport;
use trellis_restic::{Repository, Upload, Verified};
use trellis_s3::Bucket;
use zeroize::Zeroizing;

use super::inventory::explain_unavailable;
use super::room::{Content, GuardedFile, Room, check_space};
use super::watchdog::Watchdog;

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

    fn written(&self, name: String, committed: Committed, contents: Contents) -> Written {
        let Committed { bytes, verified, name: given, .. } = committed;
        let name = given.unwrap_or(name);
        Written { report: None, verified, path: self.destination.path_of(&name), name, bytes, contents }
    }

    fn write_file(&self, directory: &Directory, input: Input) -> Result<Written, Error> {
        let watchdog = &self.watchdog;
        let _lock = watchdog.watch(|| directory.prepare(&self.names))?;
        let path = directory.path.join(self.name(Kind::Complete));
        let partial = watchdog.watch(|| Partial::create(&path))?;
        let file = partial.file().try_clone()?;
        let room = watchdog.watch(|| Room::measure(directory, &file, &self.names, self.expiry))?;
        let capacity = room.capacity();
        let content = Cell::new(Content::Objects);
        let mut output = Output::file(partial, path, watchdog.writer(GuardedFile::new(&file, room, &content)));
        let contents = self.encrypt(input, &output, Some(capacity), |part| {
            if matches!(part, Part::VolumeData(_)) {
                content.set(Content::VolumeData);
            }
            Ok(())
        })?;
        let kind = if unavailable(&contents).is_some() { Kind::Incomplete } else { Kind::Complete };
        let name = self.name(kind);
        output.set_file_name(&name);
        let committed = watchdog.watch(|| output.commit())?;
        Ok(self.written(name, committed, contents))
    }

    /// An object is named before it is written, so one that may lack a volume is named incomplete.
    fn upload(&self, bucket: &Bucket, prefix: &Url, input: Input) -> Result<Written, Error> {
        let name = self.name(if self.skip_unavailable { Kind::Incomplete } else { Kind::Complete });
        let output = Output::object(bucket, &prefix.join(&name))?;
        let contents = self.encrypt(input, &output, None, |_| Ok(()))?;
        Ok(self.written(name, output.commit()?, contents))
    }

    fn write_snapshots(&self, repository: &Repository, input: Input) -> Result<Written, Error> {
        // A leader that died has left one.
        repository.remove_stale_locks()?;
        let name = self.name(Kind::Complete);
        let mut upload = Upload::begin(repository.clone(), name.clone())?;
        upload.read_back_one_in(self.keep);
        let local = self.watchdog.watch(|| repository.path().map(File::open)).transpose()?;
        let output = Output::snapshots(upload)?;
        let contents = self.encrypt(input, &output, None, |_| match &local {
            Some(directory) => self.watchdog.watch(|| check_space(directory)),
            None => Ok(()),
        })?;
        Ok(self.written(name, output.commit()?, contents))
    }

    /// `admit` sees each part first.
    fn encrypt(
        &self,
        mut input: Input,
        out: &Output<'_>,
        capacity: Option<u64>,
        admit: impl Fn(&Part) -> io::Result<()>,
    ) -> Result<Contents, Error> {
        let mut writer = Writer::new(out, &self.passphrase, self.cost, self.with_volumes)?;
        // If the receiver is gone, `parts` is closed too.
        let _ = input.ready.send(capacity);
        while let Some(part) = input.parts.blocking_recv() {
            admit(&part)?;
            out.append(&mut writer, part)?;
        }
        writer.finish()
    }

    fn name(&self, kind: Kind) -> String {
        self.names.name(self.started, kind)
    }
}

/// Names the volumes that could not be read or did not fit, if there are any.
pub(super) fn unavailable(contents: &Contents) -> Option<String> {
    let volumes = contents.volumes.iter().flatten().filter(|volume| volume.end.state() == State::Unavailable);
    let volumes: Vec<_> = volumes.map(|volume| (volume.id.clone(), volume.end.clone())).collect();
    (!volumes.is_empty()).then(|| explain_unavailable(&volumes))
}
