//! One file of the pull cache: its writer, and readers that follow it. They may be in different processes.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::PathBuf,
    sync::Arc,
};

use futures::{Stream, stream};
use nix::fcntl::{Flock, FlockArg};
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use super::{
    POLL,
    store::{Content, Store, is_being_written, remove},
};

const CHUNK_BYTES: u64 = 256 << 10;

#[derive(Clone)]
pub(super) struct Reader {
    file: Arc<File>,
    content: Content,
    /// `None` while it is being downloaded.
    complete: Option<PathBuf>,
}

impl Reader {
    pub fn new(file: File, content: Content, complete: Option<PathBuf>) -> Self {
        Self { file: Arc::new(file), content, complete }
    }

    pub fn size(&self) -> u64 {
        self.content.size
    }

    /// Removes a complete file that no longer has its digest, as after a power cut, and then returns false.
    pub async fn verify(&self) -> io::Result<bool> {
        let Some(path) = self.complete.clone() else { return Ok(true) };
        let reader = self.clone();
        let verify = move || {
            let mut hash = Sha256::new();
            io::copy(&mut &*reader.file, &mut hash)?;
            let is_intact = format!("{:x}", hash.finalize()) == reader.content.sha256;
            if !is_intact {
                remove(&path)?;
            }
            Ok(is_intact)
        };
        spawn_blocking(verify).await?
    }

    /// Ends with an error if the download is abandoned.
    pub fn stream(self, offset: u64) -> impl Stream<Item = io::Result<Vec<u8>>> {
        stream::try_unfold((self, offset), |(reader, offset)| async move {
            while offset < reader.size() {
                let shared = reader.clone();
                let chunk = spawn_blocking(move || shared.read(offset)).await??;
                if !chunk.is_empty() {
                    let next = offset + chunk.len() as u64;
                    return Ok(Some((chunk, (reader, next))));
                }
                tokio::time::sleep(POLL).await;
            }
            Ok(None)
        })
    }

    /// Empty if the writer has not come that far.
    fn read(&self, offset: u64) -> io::Result<Vec<u8>> {
        // Before the read, or the writer could finish in between.
        let may_grow = is_being_written(&self.file)?;
        let mut chunk = vec![0; CHUNK_BYTES.min(self.size() - offset) as usize];
        let length = self.file.read_at(&mut chunk, offset)?;
        if length == 0 && !may_grow {
            return Err(io::Error::other("the download was interrupted"));
        }
        chunk.truncate(length);
        Ok(chunk)
    }
}

/// The exclusive right to download some content. Dropping it discards what has arrived.
pub(super) struct Writer {
    store: Store,
    content: Content,
    /// Unlocks when it is dropped, even if a child process has inherited the descriptor.
    file: Flock<File>,
    hash: Sha256,
    written: u64,
    finished: bool,
}

impl Writer {
    /// The caller holds the store's lock.
    pub fn create(store: Store, content: Content) -> io::Result<Self> {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(store.partial_path(&content))?;
        let file = Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?;
        Ok(Self { store, content, file, hash: Sha256::new(), written: 0, finished: false })
    }

    pub fn size(&self) -> u64 {
        self.content.size
    }

    /// Makes room, and returns a reader of what is going to be written.
    pub async fn begin(&self) -> io::Result<Reader> {
        let (store, content) = (self.store.clone(), self.content.clone());
        let begin = move || {
            store.make_room(content.size)?;
            Ok(Reader::new(File::open(store.partial_path(&content))?, content, None))
        };
        spawn_blocking(begin).await?
    }

    pub async fn fill(mut self, mut response: reqwest::Response) -> io::Result<()> {
        while !self.finished {
            // The URL may carry a signature.
            let chunk = response.chunk().await.map_err(|error| io::Error::other(error.without_url()))?;
            let chunk = chunk.ok_or(io::ErrorKind::UnexpectedEof)?;
            self = spawn_blocking(move || self.append(&chunk).map(|()| self)).await??;
        }
        Ok(())
    }

    fn append(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.written += chunk.len() as u64;
        if self.written > self.content.size {
            return Err(io::Error::other("the response is longer than the manifest says"));
        }
        self.hash.update(chunk);
        if self.written < self.content.size {
            return self.file.write_all(chunk);
        }
        // Whoever has read the last byte then finds the file either complete or gone.
        let _lock = self.store.lock()?;
        self.file.write_all(chunk)?;
        let partial = self.store.partial_path(&self.content);
        let is_intact = format!("{:x}", self.hash.finalize_reset()) == self.content.sha256;
        if is_intact {
            fs::rename(partial, self.store.path(&self.content))?;
        } else {
            eprintln!("not caching sha256:{}: the registry sent other content", self.content.sha256);
            remove(&partial)?;
        }
        self.finished = true;
        // Before the store's lock is released, so that a finished file never counts as being written.
        File::unlock(&self.file)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The file's lock is still held, so the name is still this writer's.
        if !self.finished
            && let Err(error) = remove(&self.store.partial_path(&self.content))
        {
            eprintln!("cannot remove an unfinished download: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_finished_or_dropped_download_is_unlocked_although_its_descriptor_was_inherited() {
        for finish in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let store = Store::new(dir.path().to_owned(), 1);
            let content = Content::parse(&format!("origin sha256:{:x} 1", Sha256::digest("a")), true).unwrap();
            let mut writer = Writer::create(store.clone(), content.clone()).unwrap();
            let _inherited = writer.file.try_clone().unwrap();
            let reader = File::open(store.partial_path(&content)).unwrap();
            assert!(is_being_written(&reader).unwrap());
            if finish {
                writer.append(b"a").unwrap();
            } else {
                drop(writer);
            }
            assert!(!is_being_written(&reader).unwrap(), "finish: {finish}");
        }
    }
}
