//! Where `cluster backup` writes. A file or an object gets its name only when all of it is written.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Write};
use std::path::PathBuf;

use tempfile::TempDir;
use trellis_backup::format::{self, Partial};
use trellis_backup::output::Output;
use trellis_model::s3::Url;
use trellis_restic::{Repository, Upload};
use trellis_s3::Bucket;

use super::location::{InvalidUrl, Location, LocationExt as _, bucket_of};
use crate::error::{CliError, about};
use crate::platform::{self, Writeback};

/// Volume data leaves this much of a disk free, or a tenth of its free space if that is less.
const SPARE_BYTES: u64 = 128 << 20;

/// A location that may be written.
pub(crate) enum Destination {
    File { path: PathBuf, force: bool },
    Stdout,
    S3 { bucket: Bucket, url: Url, force: bool },
    Restic(Box<Restic>),
}

/// Dropping it removes the locks that its processes have left.
pub(crate) struct Restic {
    location: String,
    repository: Repository,
    state: TempDir,
}

impl Restic {
    fn new(location: &str) -> io::Result<Self> {
        Ok(Self {
            location: location.to_owned(),
            repository: Repository::new(location, b""),
            state: tempfile::tempdir()?,
        })
    }
}

impl Drop for Restic {
    fn drop(&mut self) {
        // The command reports its own error, and the next one a lock that stays.
        let _ = self.repository.remove_own_locks();
    }
}

impl Destination {
    /// Writes nothing.
    pub(crate) fn check(location: &Location, force: bool) -> Result<Self, CliError> {
        let destination = match location {
            Location::File(path) => Self::File { path: path.clone(), force },
            Location::Stdio if io::stdout().is_terminal() => {
                return Err(CliError::Usage(
                    "refusing to write a backup to a terminal; redirect standard output".into(),
                ));
            }
            Location::Stdio => Self::Stdout,
            Location::S3(url) => Self::S3 { bucket: bucket_of(url)?, url: url.clone(), force },
            Location::Restic(repository, None) => {
                Self::Restic(Box::new(Restic::new(repository).map_err(location.about())?))
            }
            Location::Restic(..) => return Err((&InvalidUrl::Repository).into()),
            Location::Invalid(error) => return Err(error.into()),
        };
        destination.refuse_existing()?;
        Ok(destination)
    }

    /// Whether an earlier backup may be there, and `--force` would replace it.
    pub(crate) fn may_replace(&self) -> bool {
        match self {
            Self::File { path, force } => *force && path.exists(),
            // Credentials that can only write cannot tell.
            Self::S3 { bucket, url, force } => *force && bucket.exists(url.key()).unwrap_or(true),
            Self::Stdout | Self::Restic(_) => false,
        }
    }

    fn refuse_existing(&self) -> Result<(), CliError> {
        let Self::File { path, force } = self else { return self.refuse_existing_object() };
        match fs::symlink_metadata(path) {
            Ok(found) if !found.is_file() => Err(about(path)("not a regular file")),
            Ok(_) if !force => Err(about(path)("the file exists; pass --force to replace it")),
            _ => Ok(()),
        }
    }

    fn refuse_existing_object(&self) -> Result<(), CliError> {
        let Self::S3 { bucket, url, force: false } = self else { return Ok(()) };
        let why = match bucket.exists(url.key()) {
            Ok(false) => return Ok(()),
            Ok(true) => "the object exists; pass --force to replace it".to_owned(),
            Err(error) if error.is_access_denied() => format!("{error}; if they can only write, pass --force"),
            Err(error) => error.to_string(),
        };
        Err(CliError::Local(format!("{url}: {why}")))
    }

    /// A repository takes it as its password.
    pub(crate) fn set_passphrase(&mut self, passphrase: &[u8]) {
        if let Self::Restic(restic) = self {
            restic.repository = Repository::new(&restic.location, passphrase);
            restic.repository.set_state_directory(restic.state.path().to_owned());
        }
    }

    /// Completes at a signal that ends the command, and then also unblocks a write to S3 or restic.
    ///
    /// For standard output, signals keep their default action: Trellis has nothing to remove.
    pub(crate) fn interruption(&self) -> io::Result<impl Future + use<>> {
        let cancel: Option<Box<dyn Send>> = match self {
            Self::Stdout => return Ok(tokio::spawn(std::future::pending())),
            Self::File { .. } => None,
            Self::S3 { bucket, .. } => Some(Box::new(bucket.cancel_on_drop())),
            Self::Restic(restic) => Some(Box::new(restic.repository.cancel_on_drop())),
        };
        let stop = platform::stop_requested()?;
        Ok(tokio::spawn(async move {
            stop.await;
            drop(cancel);
        }))
    }

    pub(crate) fn create(&self) -> Result<Output<'static>, CliError> {
        self.begin().map_err(|error| self.failed(error.into()))
    }

    fn begin(&self) -> io::Result<Output<'static>> {
        match self {
            Self::File { path, .. } => {
                let partial = Partial::create(path)?;
                let out =
                    PacedFile { file: partial.file().try_clone()?, writeback: Writeback::with_background_syncs() };
                Ok(Output::file(partial, path.clone(), out))
            }
            Self::Stdout => {
                trellis_atomic_file::make_private(io::stdout())?;
                platform::duplicate(io::stdout()).map(Output::stream)
            }
            Self::S3 { bucket, url, .. } => Output::object(bucket, url),
            Self::Restic(restic) => {
                let name = jiff::Timestamp::now().strftime("manual-%Y%m%dT%H%M%S%3fZ.backup").to_string();
                Output::snapshots(Upload::begin(restic.repository.clone(), name)?)
            }
        }
    }

    /// Makes the backup durable under its name.
    pub(crate) fn commit(&self, output: Output<'_>) -> Result<(), CliError> {
        // A backup can take hours.
        self.refuse_existing()?;
        if matches!(self, Self::Restic(_)) {
            eprintln!("verifying the backup");
        }
        output.commit().map(drop).map_err(|error| self.failed(error.into()))
    }

    pub(crate) fn failed(&self, error: format::Error) -> CliError {
        match (self, error) {
            (Self::File { path, .. }, error) => about(path)(error),
            (Self::Stdout, format::Error::Io(error)) => CliError::unwritten(&error),
            (Self::Stdout, error) => CliError::local(error),
            (Self::S3 { url, .. }, error) => CliError::Local(format!("cannot upload {url}: {error}")),
            (Self::Restic(restic), error) => {
                CliError::Local(format!("cannot write to restic:{}: {error}", restic.location))
            }
        }
    }
}

/// How large the backup may be, if that is known.
pub(crate) fn room_bytes(output: &Output<'_>) -> Option<u64> {
    // Some network file systems report no free space at all.
    let available = platform::available_bytes(output.partial_file()?).ok().filter(|bytes| *bytes > 0)?;
    Some(available - SPARE_BYTES.min(available / 10))
}

/// Goes to disk as it grows, so that it does not hold up the log of a member on the same disk.
struct PacedFile {
    file: File,
    writeback: Writeback,
}

impl Write for PacedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.writeback.wrote(&self.file, written as u64).map(|()| written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writeback.wait_for_sync()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_file_that_appears_during_the_backup_is_replaced_only_with_force() {
        for (force, expected) in [(false, "other"), (true, "")] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("home.backup");
            let destination = Destination::check(&Location::File(path.clone()), force).unwrap();
            assert!(!destination.may_replace());
            let output = destination.create().unwrap();
            fs::write(&path, "other").unwrap();
            assert_eq!(destination.may_replace(), force);
            assert_eq!(destination.commit(output).is_ok(), force);
            assert_eq!(fs::read_to_string(path).unwrap(), expected);
        }
    }
}
