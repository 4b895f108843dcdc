//! The next segment, made ahead. A segment is filled with zeros before it is used: an append then
//! changes nothing but data, and its fsync writes no metadata beside it (a file that was only
//! reserved costs a second write for each, and on a journalling file system a commit of the journal).
//! Filling takes as long as writing a whole segment, so it is done beside, while the one before is used, and
//! in pieces with pauses: a disk that is given all of it at once keeps the log's own fsyncs waiting for it.
//!
//! Nothing rests on a spare: one that is lost, torn or left over is no loss.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use super::record;
use super::reserve::Reserve;
use crate::raft::disk::{Disk, DiskFile, PIECE_BYTES, gently, is_full};

/// How the names of spares end. What precedes it is unique: no thread that a stopped log left
/// behind can hold a file that another log has begun to use.
const SUFFIX: &str = ".spare";

/// One block: enough for a segment's head and a few elections.
const MIN_BYTES: u64 = 4096;

/// A filled file that is no segment yet.
struct Spare {
    path: PathBuf,
    file: Box<dyn DiskFile>,
    size: u64,
}

/// A file under the name of a segment.
pub(super) struct Segment {
    pub file: Box<dyn DiskFile>,
    /// This much can be written even if the disk is full.
    pub allocated_bytes: u64,
}

/// A spare that is being filled.
struct Making {
    thread: JoinHandle<io::Result<Spare>>,
    /// It is wanted now, however much of it is filled.
    wanted: Arc<AtomicBool>,
}

/// Makes one spare at a time.
pub(super) struct Spares {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    size: u64,
    making: Option<Making>,
    reserve: Arc<Reserve>,
}

/// Fills a file piece by piece, until it is full or `wanted`.
fn fill(file: &mut dyn DiskFile, size: u64, wanted: &AtomicBool) -> io::Result<()> {
    for at in (0..size).step_by(PIECE_BYTES as usize) {
        if wanted.load(Ordering::Relaxed) {
            break;
        }
        gently(|| file.fill(at..size.min(at + PIECE_BYTES)))?;
    }
    Ok(())
}

/// Makes a file and fills it with `fill`. Its name is durable only once its folder was synced.
fn make(
    disk: &dyn Disk,
    dir: &Path,
    size: u64,
    fill: impl FnOnce(&mut dyn DiskFile) -> io::Result<()>,
) -> io::Result<Spare> {
    static MADE: AtomicU64 = AtomicU64::new(0);
    let name = format!("{}-{}{SUFFIX}", std::process::id(), MADE.fetch_add(1, Ordering::Relaxed));
    let path = dir.join(name);
    let mut file = disk.create(&path)?;
    let filled = file.preallocate(size).and_then(|()| fill(&mut *file));
    match filled {
        Ok(()) => Ok(Spare { path, file, size }),
        Err(error) => {
            drop(disk.remove(&path));
            Err(error)
        }
    }
}

impl Spares {
    /// Removes what earlier ones left. None is made yet.
    pub(super) fn new(disk: Arc<dyn Disk>, dir: &Path, size: u64, reserve: Arc<Reserve>) -> io::Result<Self> {
        for name in disk.list(dir)?.iter().filter(|n| n.ends_with(SUFFIX)) {
            disk.remove(&dir.join(name))?;
        }
        Ok(Self { disk, dir: dir.to_path_buf(), size, making: None, reserve })
    }

    pub(super) fn reserve(&self) -> &Arc<Reserve> {
        &self.reserve
    }

    /// A file under the name of segment `number`: the spare, as far as it is filled, or one made now. On a full
    /// disk it may be as small as `min_bytes`, and may come from the reserve.
    pub(super) fn take(&mut self, number: u64, min_bytes: u64) -> io::Result<Segment> {
        let path = self.dir.join(record::file_name(number));
        let made = self.making.take().map(|making| {
            making.wanted.store(true, Ordering::Relaxed);
            making.thread.thread().unpark();
            making.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        let spare = match made {
            Some(Ok(spare)) => spare,
            // The disk may be full: what is needed now decides that.
            Some(Err(_)) | None => match self.make_largest(min_bytes.max(MIN_BYTES)) {
                Err(error) if is_full(&error) && min_bytes <= self.reserve.file_bytes() => {
                    let file = self.reserve.take(&path)?;
                    return Ok(Segment { file, allocated_bytes: self.reserve.file_bytes() });
                }
                made => made?,
            },
        };
        self.disk.rename(&spare.path, &path)?;
        Ok(Segment { file: spare.file, allocated_bytes: spare.size })
    }

    /// Reserves less than a whole segment if the disk is nearly full.
    fn make_largest(&self, min_bytes: u64) -> io::Result<Spare> {
        let mut size = self.size;
        loop {
            match make(&*self.disk, &self.dir, size, |file| file.fill(0..size)) {
                Err(error) if is_full(&error) && size > min_bytes => size = min_bytes.max(size / 2),
                made => return made,
            }
        }
    }

    /// The next segment will be wanted before long.
    pub(super) fn begin(&mut self) {
        if self.making.is_some() {
            return;
        }
        let (disk, dir, size) = (self.disk.clone(), self.dir.clone(), self.size);
        let wanted = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&wanted);
        let thread = std::thread::Builder::new()
            .name("raft-spare".into())
            .spawn(move || make(&*disk, &dir, size, |file| fill(file, size, &told)));
        // Without a thread now there may be one the next time.
        self.making = thread.ok().map(|thread| Making { thread, wanted });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use std::time::{Duration, Instant};

    use super::*;
    use crate::raft::disk::RealDisk;

    fn spares(dir: &Path, size: u64) -> Spares {
        let reserve = Reserve::open(Arc::new(RealDisk), &dir.join("log"), size);
        Spares::new(Arc::new(RealDisk), dir, size, Arc::new(reserve)).unwrap()
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names = RealDisk.list(dir).unwrap();
        names.sort();
        names
    }

    #[test]
    fn a_spare_becomes_the_segment_and_what_is_left_over_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("7-7.spare"), "left over").unwrap();
        std::fs::write(dir.path().join(record::file_name(1)), "a segment").unwrap();
        let mut spares = spares(dir.path(), 100_000);
        assert_eq!(names(dir.path()), [record::file_name(1)]);
        // None is ready: made now.
        drop(spares.take(2, 0).unwrap());
        assert_eq!(names(dir.path()), [record::file_name(1), record::file_name(2)]);
        // Made ahead, once, however often it is begun.
        spares.begin();
        spares.begin();
        let until = Instant::now() + Duration::from_secs(20);
        while !spares.making.as_ref().unwrap().thread.is_finished() {
            assert!(Instant::now() < until, "the spare is not made");
            std::thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(names(dir.path()).len(), 3);
        spares.take(3, 0).unwrap().file.write_at(0, b"head").unwrap();
        assert_eq!(names(dir.path()), [1, 2, 3].map(record::file_name));
        let bytes = std::fs::read(dir.path().join(record::file_name(3))).unwrap();
        assert_eq!((bytes.len(), &bytes[..4]), (100_000, &b"head"[..]));
        assert!(bytes[4..].iter().all(|b| *b == 0));
    }

    #[test]
    fn a_spare_that_is_wanted_early_is_taken_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let size = 64 * PIECE_BYTES;
        let mut spares = spares(dir.path(), size);
        spares.begin();
        spares.take(1, 0).unwrap().file.write_at(0, b"head").unwrap();
        assert_eq!(names(dir.path()), [record::file_name(1)], "no second one was made");
        assert_eq!(std::fs::metadata(dir.path().join(record::file_name(1))).unwrap().len(), size);
    }
}
