//! What a restore decrypts into the configuration directory, until the control plane takes it over.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use trellis_backup::format::Partial;
use trellis_proto::recovery::{REQUEST_FILE, SNAPSHOT_FILE};

use crate::error::{CliError, about};
use crate::machine::durable;

/// Removes its files when it is dropped, unless they were handed over.
pub(crate) struct Staging {
    dir: PathBuf,
    files: Vec<PathBuf>,
}

impl Staging {
    pub fn new(config_dir: &Path) -> Self {
        Self { dir: config_dir.to_owned(), files: Vec::new() }
    }

    /// Adds a file that is about to be written.
    pub(crate) fn track(&mut self, name: &str) {
        self.files.push(self.dir.join(name));
    }

    /// Writes a private file.
    pub fn write(&mut self, name: &str, content: &[u8]) -> Result<(), CliError> {
        self.track(name);
        super::write(&self.dir, name, content)
    }

    /// Writes the snapshot. It has no name while `fill` runs, so not even a kill leaves a part of it.
    pub(crate) fn write_snapshot(&mut self, fill: impl FnOnce(&File) -> Result<(), CliError>) -> Result<(), CliError> {
        let path = self.dir.join(SNAPSHOT_FILE);
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let named = if let Ok(file) = rustix::fs::open(&self.dir, flags, Mode::RUSR | Mode::WUSR) {
            let file = File::from(file);
            fill(&file)?;
            link(&file, &self.dir, &path)
        } else {
            // Not every file system has unnamed files.
            let partial = Partial::create(&path).map_err(about(&path))?;
            fill(partial.file())?;
            partial.persist(&path)
        };
        self.track(SNAPSHOT_FILE);
        // An earlier request has just lost its snapshot.
        self.track(REQUEST_FILE);
        named.map_err(about(&path))
    }

    /// The files now belong to the control plane, which removes the snapshot whatever the outcome.
    pub(crate) fn hand_over(mut self) {
        self.files.clear();
    }
}

fn link(file: &File, dir: &Path, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    remove(path)?;
    rustix::fs::linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, path, AtFlags::SYMLINK_FOLLOW)?;
    File::open(dir)?.sync_all()
}

fn remove(path: &Path) -> io::Result<()> {
    match durable::remove_file(path) {
        Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Err(error),
        _ => Ok(()),
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        for path in self.files.iter().rev() {
            if let Err(error) = remove(path) {
                eprintln!("Warning: cannot remove {}, which the restore wrote: {error}", path.display());
            }
        }
    }
}
