//! Opens a backup for repeated reading: a restore verifies all of it before it changes anything.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use trellis_backup::format::{self, Intact, Reader, Volume};
use trellis_backup::source::{Source, SourceReader};
use trellis_model::s3::Url;
use trellis_restic::{Catalog, Repository};

use super::location::{Location, LocationExt as _, bucket_of};
use super::prompt::{self, Passphrase};
use crate::error::CliError;
use crate::output;
use crate::platform::{self, Writeback};
use crate::verbs::volume::progress::{Progress, size};

/// `/tmp` is often in memory.
const DEFAULT_SPOOL_DIRECTORY: &str = "/var/tmp";
/// A member on this machine must still be able to write its log.
const RESERVED_BYTES: u64 = 128 << 20;
const CHUNK_BYTES: u64 = 1 << 20;
/// A download takes at most a quarter of the free space, because the volumes may be restored to the same disk.
const SPACE_PER_DOWNLOADED_BYTE: u64 = 4;

/// Blocks until a pipe or a download has ended. Only a repository needs the passphrase.
pub(crate) fn open(
    location: &Location,
    is_dry_run: bool,
    passphrase: impl FnOnce() -> Result<Passphrase, CliError>,
) -> Result<Source, CliError> {
    let file = match location {
        Location::File(path) => SourceReader::file(open_path(path).map_err(location.about())?),
        Location::Stdio => SourceReader::file(open_stdin()?),
        Location::S3(url) => open_object(url, location)?,
        Location::Restic(repository, name) => {
            let mut opened = Repository::new(repository, &passphrase()?);
            // A dry run must see what a new machine would. A real restore may use whatever helps.
            if is_dry_run {
                opened.disable_cache();
            }
            return open_snapshots(repository, name.as_deref(), &opened).map_err(location.about());
        }
        Location::Invalid(error) => return Err(error.into()),
    };
    Ok(Source::new(location.clone(), file))
}

fn open_snapshots(repository: &str, name: Option<&str>, opened: &Repository) -> Result<Source, format::Error> {
    let catalog = Catalog::read(opened)?;
    if let Some(why) = catalog.describe_unreadable()? {
        eprintln!("Warning: {why}");
    }
    let name = name.map_or_else(|| catalog.newest(), Ok)?;
    if let Some(other) = catalog.alternative_with_volumes(name) {
        let other = Location::Restic(repository.to_owned(), Some(other.to_owned())).argument();
        let warning = format!("Warning: {name} has no volumes. The newest backup that has them is {other}");
        eprintln!("{}", output::escaped(&warning));
    }
    let objects = Spool::create()?.fill(catalog.objects(name)?, &Progress::new("downloading", 0))?;
    // A resumed restore must not take a newer backup.
    let location = Location::Restic(repository.to_owned(), Some(name.to_owned()));
    Ok(Source::in_repository(location, objects, catalog))
}

/// Finds the sizes of the volumes in a repository, and reads those that are needed.
pub(crate) fn verify_volumes(
    source: &Source,
    reader: &Reader<SourceReader>,
    volumes: &mut [Volume],
    is_needed: impl Fn(&Volume) -> bool,
) -> Result<(), format::Error> {
    for volume in volumes.iter_mut().filter(|volume| volume.is_included()) {
        let Some(snapshot) = source.snapshot_of(reader, volume)? else { continue };
        volume.bytes = snapshot.bytes();
        if is_needed(volume) {
            let progress = Progress::new(&format!("verifying {}", volume.id.claim), volume.bytes);
            snapshot.verify(&volume.id.claim, |bytes| progress.advance(bytes))?;
        }
    }
    Ok(())
}

fn open_path(path: &Path) -> Result<File, format::Error> {
    let kind = fs::metadata(path)?.file_type();
    if !kind.is_file() && !platform::is_pipe(kind) {
        return Err(io::Error::other("not a regular file").into());
    }
    if path == Path::new("/dev/stdin") {
        prompt::use_controlling_terminal();
    }
    seekable(File::open(path)?)
}

fn open_stdin() -> Result<File, CliError> {
    if io::stdin().is_terminal() {
        return Err(CliError::Usage("cannot read a backup from a terminal; redirect standard input".into()));
    }
    prompt::use_controlling_terminal();
    let stdin = platform::duplicate(io::stdin()).map_err(Location::Stdio.about())?;
    seekable(stdin).map_err(Location::Stdio.about())
}

/// With a local copy, the restore no longer depends on the server, which may run in the cluster that is restored.
fn open_object(url: &Url, location: &Location) -> Result<SourceReader, CliError> {
    let object = bucket_of(url)?.open(url.key()).map_err(location.about())?;
    let bytes = object.size();
    let remote = SourceReader::object(object);
    let Some(spool) = Spool::create().ok().filter(|spool| spool.suits_download(bytes)) else {
        eprintln!("No disk space for a copy of {} in TMPDIR; each pass over the backup reads it from S3.", size(bytes));
        return Ok(remote);
    };
    spool.fill(remote, &Progress::new("downloading", bytes)).map(SourceReader::file).map_err(location.about())
}

fn seekable(mut input: File) -> Result<File, format::Error> {
    if input.metadata()?.is_file() && input.stream_position()? == 0 {
        return Ok(input);
    }
    Spool::create()?.fill(input, &Progress::new("reading the backup", 0))
}

/// A copy of the encrypted backup. It has no name, so nothing is left if the process is killed.
struct Spool {
    file: File,
    directory: PathBuf,
}

impl Spool {
    fn create() -> io::Result<Self> {
        let directory = match std::env::var_os("TMPDIR").filter(|path| !path.is_empty()) {
            Some(chosen) => chosen.into(),
            None if cfg!(windows) => std::env::temp_dir(),
            None if Path::new(DEFAULT_SPOOL_DIRECTORY).is_dir() => DEFAULT_SPOOL_DIRECTORY.into(),
            None => PathBuf::from("/tmp"),
        };
        let file = tempfile::tempfile_in(&directory).map_err(|error| cannot_spool(&directory, &error))?;
        Ok(Self { file, directory })
    }

    fn available_bytes(&self) -> io::Result<u64> {
        Ok(platform::available_bytes(&self.file)?.saturating_sub(RESERVED_BYTES))
    }

    fn suits_download(&self, bytes: u64) -> bool {
        let is_on_disk = platform::is_on_disk(&self.file);
        is_on_disk && self.available_bytes().is_ok_and(|available| bytes <= available / SPACE_PER_DOWNLOADED_BYTE)
    }

    fn fill(mut self, mut input: impl Read, progress: &Progress) -> Result<File, format::Error> {
        let mut chunk = Vec::new();
        input.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)?;
        // Do not fill the disk with something else.
        if let Err(error @ format::Error::NotABackup) = Intact::check(io::Cursor::new(&chunk)) {
            return Err(error);
        }
        let writeback = Writeback::default();
        while !chunk.is_empty() {
            self.append(&chunk, &writeback).map_err(|error| cannot_spool(&self.directory, &error))?;
            progress.advance(chunk.len() as u64);
            chunk.clear();
            input.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)?;
        }
        Ok(self.file)
    }

    fn append(&mut self, chunk: &[u8], writeback: &Writeback) -> io::Result<()> {
        if self.available_bytes()? < chunk.len() as u64 {
            return Err(io::Error::other(format!("less than {} would stay free", size(RESERVED_BYTES))));
        }
        self.file.write_all(chunk)?;
        writeback.wrote(&self.file, chunk.len() as u64)
    }
}

fn cannot_spool(directory: &Path, error: &io::Error) -> io::Error {
    let directory = directory.display();
    io::Error::other(format!("cannot keep a temporary copy in {directory}: {error}; set TMPDIR to another directory"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::fd::OwnedFd;

    use super::*;

    fn piped(mut input: impl Read + Send + 'static) -> Result<SourceReader, format::Error> {
        let (reader, mut writer) = io::pipe().unwrap();
        std::thread::spawn(move || io::copy(&mut input, &mut writer));
        seekable(OwnedFd::from(reader).into()).map(SourceReader::file)
    }

    fn fixture() -> File {
        File::open(Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/level-3/volumes.backup")).unwrap()
    }

    #[test]
    fn a_pipe_has_independent_readers() {
        let data = piped(fixture()).unwrap();
        let mut first = data.clone();
        let mut magic = [0; 7];
        assert!(Intact::check(data).is_ok());
        first.read_exact(&mut magic).unwrap();
        assert_eq!(&magic, b"TRLBACK");
    }

    #[test]
    fn a_truncated_empty_or_endless_pipe_is_refused() {
        let truncated = piped(fixture().take(fixture().metadata().unwrap().len() - 1)).unwrap();
        assert!(matches!(Intact::check(truncated), Err(format::Error::Damaged(_))));
        assert!(matches!(piped(io::empty()), Err(format::Error::NotABackup)));
        assert!(matches!(piped(io::repeat(0)), Err(format::Error::NotABackup)));
    }
}
