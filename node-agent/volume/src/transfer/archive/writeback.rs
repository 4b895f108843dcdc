//! Writes large files to disk while the rest of the archive arrives, which shortens the final sync.

use std::fs::File;
use std::io;
use std::sync::mpsc::{self, SyncSender};
use std::thread::{Builder, Scope, ScopedJoinHandle};

/// A file is flushed each time it has grown by this much.
pub(super) const STEP_BYTES: usize = 16 << 20;
/// Each holds a file descriptor.
const MAX_QUEUED: usize = 32;

/// It does not replace the final sync: small files, and whatever exceeds the queue, are left to that.
pub(super) struct Writeback<'scope> {
    files: SyncSender<File>,
    thread: ScopedJoinHandle<'scope, io::Result<()>>,
}

impl<'scope> Writeback<'scope> {
    /// The scope ensures that no file is still open when a failed transfer unmounts its volume.
    pub fn start(scope: &'scope Scope<'scope, '_>) -> io::Result<Self> {
        let (files, queue) = mpsc::sync_channel::<File>(MAX_QUEUED);
        let flush_all = move || queue.into_iter().try_for_each(|file| file.sync_data());
        Ok(Self { files, thread: Builder::new().name("writeback".into()).spawn_scoped(scope, flush_all)? })
    }

    pub fn request(&self, file: &File) {
        if let Ok(file) = file.try_clone() {
            drop(self.files.try_send(file));
        }
    }

    /// Returns the first error, which the kernel may not report again.
    pub fn finish(self) -> io::Result<()> {
        drop(self.files);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flush(files: &[&File]) -> io::Result<()> {
        std::thread::scope(|scope| {
            let writeback = Writeback::start(scope)?;
            files.iter().for_each(|file| writeback.request(file));
            writeback.finish()
        })
    }

    #[test]
    fn a_failed_flush_is_reported_although_others_succeed() -> io::Result<()> {
        let (good, unsyncable) = (tempfile::tempfile()?, File::open("/dev/null")?);
        flush(&[&good; 2 * MAX_QUEUED])?;
        assert_eq!(flush(&[&good, &unsyncable, &good]).map_err(|error| error.kind()), Err(io::ErrorKind::InvalidInput));
        Ok(())
    }
}
