//! The downloaded part of a layer's blob, from which a later pull continues.
//!
//! It is only a cache: the digest of the whole blob is verified, so it is never synced, and a pull goes on without it
//! if the disk refuses. It lies in `ingest/`, where a release that does not know it removes it.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use sha2::{Digest, Sha256};

use crate::{Reference, layer};

const PREFIX: &str = "partial-";
/// As long as containerd keeps an unfinished download.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(24 * 3600);
/// The blob is saved only if the disk has room for it so many times, because the unpacked layer must fit too.
const ROOM_FACTOR: u64 = 5;

/// Dropping it keeps what it has saved.
pub(crate) struct Partial {
    path: PathBuf,
    /// Locked. `None` if nothing is saved.
    file: Option<File>,
    /// Of the blob, according to the manifest.
    size: u64,
    /// How much of the blob has arrived.
    offset: u64,
    /// The download failed or ended early.
    is_interrupted: bool,
}

impl Partial {
    /// Blocking: it waits until a pull that was given up has let go of the file.
    pub fn open(store: &Path, image: &Reference, digest: &str, size: u64, available_bytes: u64) -> Self {
        // By repository, so that nobody gets a private layer by serving only its end.
        let key = format!("{}/{}@{digest}", image.registry(), image.repository());
        let name = layer::digest(Sha256::new_with_prefix(key)).replacen("sha256:", PREFIX, 1);
        let path = store.join("ingest").join(name);
        let mut partial = Self { path, file: None, size, offset: 0, is_interrupted: false };
        if (partial.path.exists() || available_bytes / ROOM_FACTOR >= size)
            && let Err(error) = partial.lock()
        {
            tracing::warn!(%error, path = %partial.path.display(), "cannot save a layer's download");
        }
        partial
    }

    fn lock(&mut self) -> io::Result<()> {
        let file = File::options().read(true).append(true).create(true).open(&self.path)?;
        file.lock()?;
        // The registry is always asked for at least the last byte.
        let offset = file.metadata()?.len().min(self.size.saturating_sub(1));
        file.set_len(offset)?;
        self.offset = offset;
        self.file = Some(file);
        Ok(())
    }

    pub fn offset(&self) -> u64 {
        self.offset
    }

    pub(crate) fn is_interrupted(&self) -> bool {
        self.is_interrupted
    }

    /// The whole blob: what was saved, and then `rest`, which is saved as it is read.
    pub(crate) fn followed_by<R: Read>(&mut self, rest: R) -> Blob<'_, R> {
        Blob { saved_bytes_left: self.offset, partial: self, rest }
    }

    pub fn discard(&mut self) {
        if self.file.is_some() {
            // What stays behind expires.
            drop(fs::remove_file(&self.path));
        }
        self.file = None;
    }

    fn save(&mut self, bytes: &[u8]) {
        self.offset += bytes.len() as u64;
        if self.offset > self.size || self.file.as_mut().is_some_and(|file| file.write_all(bytes).is_err()) {
            self.discard();
        }
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if self.offset == 0 {
            self.discard();
        }
    }
}

pub(crate) struct Blob<'a, R> {
    partial: &'a mut Partial,
    saved_bytes_left: u64,
    rest: R,
}

impl<R: Read> Read for Blob<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        if self.saved_bytes_left > 0
            && let Some(file) = &self.partial.file
        {
            let length = Read::take(file, self.saved_bytes_left).read(buffer)?;
            self.saved_bytes_left -= length as u64;
            return Ok(length);
        }
        let length = self.rest.read(buffer).inspect_err(|_| self.partial.is_interrupted = true)?;
        self.partial.is_interrupted |= length == 0 && self.partial.offset < self.partial.size;
        self.partial.save(&buffer[..length]);
        Ok(length)
    }
}

pub(crate) fn is_partial(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(PREFIX))
}

/// Removes those that no pull uses and none has touched for `age`. Blocking.
pub(crate) fn expire(store: &Path, age: Duration) {
    let paths = fs::read_dir(store.join("ingest")).into_iter().flatten().flatten().map(|entry| entry.path());
    for path in paths.filter(|path| is_partial(path)) {
        // A pull may have finished with it meanwhile.
        let Ok(file) = File::open(&path) else { continue };
        let modified = file.metadata().and_then(|metadata| metadata.modified());
        let is_recent = modified.is_ok_and(|time| time.elapsed().unwrap_or_default() < age);
        if !is_recent
            && file.try_lock().is_ok()
            && let Err(error) = fs::remove_file(&path)
        {
            tracing::warn!(%error, path = %path.display(), "cannot remove an unfinished download");
        }
    }
}
