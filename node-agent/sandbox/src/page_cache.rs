//! Control of a file's cached pages.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd as _;
use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// A fifth of a second on an SD card.
const PIECE_BYTES: u64 = 2 << 20;
/// Each holds a file descriptor.
const PIECE_WRITES: usize = 32;
/// A drive or a loop device has a cache of its own, which only a sync empties.
const SYNC_BYTES: u64 = 12 << 20;
/// Syncing in the background doubles the Raft log's longest wait, and gains nothing on a disk that is slower than this.
const FAST_SYNC: Duration = Duration::from_millis(100);
/// Sending a smaller write to the disk by itself costs about as much as creating its file.
const SMALL_WRITE_BYTES: u64 = 64 << 10;
const BLOCK_BYTES: u64 = 4096;
/// A sync of the file system that takes longer has met a slow disk, or the data of another writer.
const SLOW_BATCH: Duration = Duration::from_millis(500);
/// After this many in a row, small writes go to the disk one by one.
const MAX_SLOW_BATCHES: u32 = 3;

/// Writes a bulk transfer to the disk in pieces, and holds the writer back to the disk's pace.
///
/// A sync of the Raft log waits for whatever the disk was given before it. Here that is one piece, which is written
/// while the next one fills. This does not replace the transfer's final sync.
#[derive(Debug, Default)]
pub struct Writeback(Mutex<Pieces>);

#[derive(Debug, Default)]
struct Pieces {
    in_flight: Vec<File>,
    filling: Vec<File>,
    filling_bytes: u64,
    unsynced_bytes: u64,
    syncs_in_background: bool,
    last_sync_was_fast: bool,
    running_sync: Option<JoinHandle<io::Result<bool>>>,
    batches: Option<Batches>,
}

/// Small writes, of which one sync of the file system takes a whole piece. It runs while the next piece fills.
#[derive(Debug, Default)]
struct Batches {
    filling_bytes: u64,
    slow_in_a_row: u32,
    running_sync: Option<JoinHandle<io::Result<Duration>>>,
}

impl Batches {
    fn add(&mut self, file: &File, bytes: u64) -> io::Result<()> {
        self.filling_bytes += bytes.next_multiple_of(BLOCK_BYTES);
        if self.filling_bytes < PIECE_BYTES {
            return Ok(());
        }
        self.wait_for_sync()?;
        self.filling_bytes = 0;
        let file = file.try_clone()?;
        let sync = move || {
            let start = Instant::now();
            rustix::fs::syncfs(&file).map(|()| start.elapsed()).map_err(io::Error::from)
        };
        self.running_sync = Some(thread::Builder::new().name("sync".into()).spawn(sync)?);
        Ok(())
    }

    fn wait_for_sync(&mut self) -> io::Result<()> {
        let Some(sync) = self.running_sync.take() else { return Ok(()) };
        let duration = sync.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        self.slow_in_a_row = if duration < SLOW_BATCH { 0 } else { self.slow_in_a_row + 1 };
        Ok(())
    }
}

impl Pieces {
    fn sync(&mut self, file: &File) -> io::Result<()> {
        self.wait_for_sync()?;
        let file = file.try_clone()?;
        let sync = move || {
            let start = Instant::now();
            file.sync_data().map(|()| start.elapsed() < FAST_SYNC)
        };
        if self.syncs_in_background && self.last_sync_was_fast {
            self.running_sync = Some(thread::Builder::new().name("sync".into()).spawn(sync)?);
        } else {
            self.last_sync_was_fast = sync()?;
        }
        Ok(())
    }

    fn wait_for_sync(&mut self) -> io::Result<()> {
        let Some(sync) = self.running_sync.take() else { return Ok(()) };
        self.last_sync_was_fast = sync.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(())
    }

    fn wait_for_all_syncs(&mut self) -> io::Result<()> {
        let batch = self.batches.as_mut().map_or(Ok(()), Batches::wait_for_sync);
        self.wait_for_sync().and(batch)
    }
}

impl Drop for Pieces {
    /// The thread's open file would keep its file system from being unmounted.
    fn drop(&mut self) {
        let _ = self.wait_for_all_syncs();
    }
}

impl Writeback {
    /// For a stream, which would stand still during each sync. A fast disk gets one more piece while a sync runs.
    ///
    /// Call [`Self::wait_for_sync`] before the final sync: Linux reports a write error to each open file only once.
    pub fn with_background_syncs() -> Self {
        let mut pieces = Pieces::default();
        pieces.syncs_in_background = true;
        Self(Mutex::new(pieces))
    }

    /// Like [`Self::with_background_syncs`], for the files of a tree on one file system, of which many may be small.
    pub fn for_tree() -> Self {
        let mut writeback = Self::with_background_syncs();
        writeback.0.get_mut().unwrap_or_else(PoisonError::into_inner).batches = Some(Batches::default());
        writeback
    }

    /// Returns the result of the syncs in the background, if there are any.
    pub fn wait_for_sync(&self) -> io::Result<()> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).wait_for_all_syncs()
    }

    /// Call it after each write. It may wait for the disk, and fail with the error of an earlier write.
    pub fn wrote(&self, file: &File, bytes: u64) -> io::Result<()> {
        let pieces = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(batches) = &mut pieces.batches
            && bytes < SMALL_WRITE_BYTES
            && batches.slow_in_a_row < MAX_SLOW_BATCHES
        {
            return batches.add(file, bytes);
        }
        pieces.filling.push(file.try_clone()?);
        pieces.filling_bytes += bytes;
        if pieces.filling_bytes < PIECE_BYTES && pieces.filling.len() < PIECE_WRITES {
            return Ok(());
        }
        if pieces.unsynced_bytes + pieces.filling_bytes >= 2 * PIECE_BYTES {
            pieces.wait_for_sync()?;
        }
        pieces.in_flight.drain(..).try_for_each(|file| sync_range(&file, libc::SYNC_FILE_RANGE_WAIT_BEFORE))?;
        std::mem::swap(&mut pieces.in_flight, &mut pieces.filling);
        pieces.in_flight.iter().try_for_each(|file| sync_range(file, libc::SYNC_FILE_RANGE_WRITE))?;
        pieces.unsynced_bytes += std::mem::take(&mut pieces.filling_bytes);
        if pieces.unsynced_bytes >= SYNC_BYTES {
            pieces.unsynced_bytes = 0;
            pieces.sync(file)?;
        }
        Ok(())
    }

    /// Like [`io::copy`].
    pub fn copy(&self, mut source: impl Read, mut target: &File) -> io::Result<u64> {
        let mut total = 0;
        loop {
            let copied = io::copy(&mut source.by_ref().take(PIECE_BYTES), &mut target)?;
            self.wrote(target, copied)?;
            total += copied;
            if copied < PIECE_BYTES {
                return Ok(total);
            }
        }
    }
}

/// Writes the file's dirty pages back and waits for them, which also write-protects them in every mapping. Unlike
/// `fdatasync` it makes nothing durable, and does no I/O for a clean file.
pub fn write_back(file: &File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    sync_range(file, flags)
}

fn sync_range(file: &File, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the call takes no pointers, and `file` keeps the descriptor open.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn neither_large_nor_many_files_leave_more_than_a_piece_unwritten() {
        for (files, bytes) in [(1, SYNC_BYTES + PIECE_BYTES + 1), (5, PIECE_BYTES / 2), (3 * PIECE_WRITES + 1, 10)] {
            let writeback = Writeback::default();
            for _ in 0..files {
                let file = tempfile::tempfile().unwrap();
                assert_eq!(writeback.copy(io::repeat(1).take(bytes), &file).unwrap(), bytes);
                assert_eq!(file.metadata().unwrap().len(), bytes);
                let pieces = writeback.0.lock().unwrap();
                assert!(pieces.filling_bytes < PIECE_BYTES && pieces.unsynced_bytes < SYNC_BYTES, "{pieces:?}");
                assert!(pieces.filling.len() < PIECE_WRITES && pieces.in_flight.len() <= PIECE_WRITES);
            }
        }
    }

    #[test]
    fn a_failed_background_sync_is_reported_after_one_more_piece_or_at_the_end() {
        let file = tempfile::tempfile().unwrap();
        let unsyncable = File::open("/dev/null").unwrap();
        let failing = || {
            let writeback = Writeback::with_background_syncs();
            let mut pieces = writeback.0.lock().unwrap();
            assert!(pieces.sync(&unsyncable).is_err(), "the disk is not known to be fast");
            pieces.last_sync_was_fast = true;
            pieces.sync(&unsyncable).unwrap();
            drop(pieces);
            writeback.wrote(&file, PIECE_BYTES).unwrap();
            writeback
        };
        for result in [failing().wrote(&file, PIECE_BYTES), failing().wait_for_sync()] {
            assert_eq!(result.unwrap_err().raw_os_error(), Some(libc::EINVAL));
        }
    }

    #[test]
    fn small_writes_to_a_tree_are_synced_by_the_piece_unless_that_is_slow() {
        let file = tempfile::tempfile().unwrap();
        let writeback = Writeback::for_tree();
        for _ in 0..=PIECE_BYTES / BLOCK_BYTES {
            writeback.wrote(&file, 1).unwrap();
        }
        let mut pieces = writeback.0.lock().unwrap();
        assert!(pieces.filling.is_empty());
        let batches = pieces.batches.as_mut().unwrap();
        assert!(batches.running_sync.is_some() && batches.filling_bytes == BLOCK_BYTES, "{batches:?}");
        batches.wait_for_sync().unwrap();
        batches.slow_in_a_row = MAX_SLOW_BATCHES - 1;
        batches.running_sync = Some(thread::spawn(|| Ok(SLOW_BATCH)));
        drop(pieces);
        writeback.wait_for_sync().unwrap();
        writeback.wrote(&file, 1).unwrap();
        assert_eq!(writeback.0.lock().unwrap().filling.len(), 1);
    }

    #[test]
    fn a_failed_sync_of_small_writes_is_reported() {
        let writeback = Writeback::for_tree();
        let failed = thread::spawn(|| Err(io::ErrorKind::StorageFull.into()));
        writeback.0.lock().unwrap().batches.as_mut().unwrap().running_sync = Some(failed);
        assert_eq!(writeback.wait_for_sync().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_failed_writeback_of_an_earlier_file_is_reported() {
        let (writeback, unsyncable) = (Writeback::default(), File::open("/dev/null").unwrap());
        writeback.wrote(&unsyncable, 1).unwrap();
        let error = writeback.wrote(&tempfile::tempfile().unwrap(), PIECE_BYTES).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ESPIPE));
    }
}
