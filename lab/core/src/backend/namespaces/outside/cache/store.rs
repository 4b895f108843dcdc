//! The pull cache's directory.
//!
//! `KEY-SIZE` is complete content, and its modification time is its last use. `KEY-SIZE.partial` is a download; its
//! writer holds an exclusive lock on it, so an unlocked one was abandoned. Names change only under the directory's lock.

use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use sha2::{Digest, Sha256};

use super::entry::{Reader, Writer};
use crate::base::error::if_exists;

const PARTIAL: &str = "partial";
/// The cache leaves this much of its file system free.
const DISK_RESERVE_BYTES: u64 = 1 << 30;
/// Bounds the directory when the files are small.
const MAX_FILES: usize = 20_000;

/// A blob or a manifest of one registry.
#[derive(Clone)]
pub(super) struct Content {
    name: String,
    /// Hexadecimal.
    pub sha256: String,
    pub size: u64,
}

impl Content {
    /// Parses `ORIGIN sha256:HEX SIZE`. A server that was not `verified` may be an impostor, so it has its own files.
    pub fn parse(text: &str, verified: bool) -> Option<Self> {
        let [_origin, digest, size] = text.split(' ').collect::<Vec<_>>().try_into().ok()?;
        let (sha256, size) = (digest.strip_prefix("sha256:")?.to_owned(), size.parse().ok()?);
        let key = Sha256::digest(format!("{verified} {text}"));
        Some(Self { name: format!("{key:x}-{size}"), sha256, size })
    }
}

pub(super) enum Lookup {
    /// Complete, or arriving.
    Hit(Reader),
    /// Another request has asked the server, and has no data yet.
    Starting,
    /// The caller downloads it.
    Miss(Writer),
}

/// One of the cache's files.
struct Stored {
    path: PathBuf,
    /// When it is complete.
    size: u64,
    used: SystemTime,
}

#[derive(Clone)]
pub(super) struct Store {
    dir: PathBuf,
    max_bytes: u64,
}

impl Store {
    pub fn new(dir: PathBuf, max_bytes: u64) -> Self {
        Self { dir, max_bytes }
    }

    pub fn admits(&self, content: &Content) -> bool {
        content.size <= self.max_bytes
    }

    pub fn path(&self, content: &Content) -> PathBuf {
        self.dir.join(&content.name)
    }

    pub(crate) fn partial_path(&self, content: &Content) -> PathBuf {
        self.path(content).with_extension(PARTIAL)
    }

    /// Held until the file is dropped.
    pub fn lock(&self) -> io::Result<File> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let dir = File::open(&self.dir)?;
        dir.lock()?;
        Ok(dir)
    }

    pub fn look_up(&self, content: &Content) -> io::Result<Lookup> {
        let _lock = self.lock()?;
        let path = self.path(content);
        if let Some(file) = if_exists(File::open(&path))? {
            file.set_modified(SystemTime::now())?;
            return Ok(Lookup::Hit(Reader::new(file, content.clone(), Some(path))));
        }
        let path = self.partial_path(content);
        if let Some(file) = if_exists(File::open(&path))? {
            match (is_being_written(&file)?, file.metadata()?.len()) {
                (true, 0) => return Ok(Lookup::Starting),
                (true, _) => return Ok(Lookup::Hit(Reader::new(file, content.clone(), None))),
                (false, _) => remove(&path)?,
            }
        }
        Writer::create(self.clone(), content.clone()).map(Lookup::Miss)
    }

    /// Removes the least recently used files until the rest and all downloads fit.
    pub(crate) fn make_room(&self, wanted_bytes: u64) -> io::Result<()> {
        let _lock = self.lock()?;
        let mut files = self.list()?;
        files.sort_by_key(|file| file.used);
        let (mut bytes, mut count) = (files.iter().map(|file| file.size).sum::<u64>(), files.len());
        for file in files {
            let is_partial = file.path.extension().is_some();
            let keep = if is_partial {
                if_exists(File::open(&file.path))?.map_or(Ok(false), |file| is_being_written(&file))?
            } else {
                bytes <= self.max_bytes && count <= MAX_FILES
            };
            if !keep {
                remove(&file.path)?;
                (bytes, count) = (bytes - file.size, count - 1);
            }
        }
        let disk = rustix::fs::statvfs(&self.dir)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < wanted_bytes + DISK_RESERVE_BYTES {
            return Err(io::Error::other(format!("the disk of {} is nearly full", self.dir.display())));
        }
        if bytes > self.max_bytes {
            return Err(io::Error::other("other downloads fill the cache"));
        }
        Ok(())
    }

    /// Leaves out whatever else is in the directory.
    fn list(&self) -> io::Result<Vec<Stored>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if let Some(size) = entry.file_name().to_str().and_then(size_in_name)
                && let Ok(used) = entry.metadata().and_then(|metadata| metadata.modified())
            {
                files.push(Stored { path: entry.path(), size, used });
            }
        }
        Ok(files)
    }
}

fn size_in_name(name: &str) -> Option<u64> {
    let (key, size) = name.strip_suffix(".partial").unwrap_or(name).split_once('-')?;
    let is_key = key.len() == 64 && key.bytes().all(|byte| byte.is_ascii_hexdigit());
    size.parse().ok().filter(|_| is_key)
}

pub(super) fn is_being_written(file: &File) -> io::Result<bool> {
    match file.try_lock_shared() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

pub(super) fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(crate::base::error::ignore_missing)
}
