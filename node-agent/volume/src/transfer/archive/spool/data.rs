//! The contents in a local copy. They start at page boundaries, where `copy_file_range` makes reflinks if it can.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::thread;

use rustix::fs::FallocateFlags;
use trellis_sandbox::page_cache::Writeback;

use crate::transfer::archive::BUFFER_BYTES;
use crate::transfer::archive::digest::PAGE_BYTES;
use crate::transfer::archive::entry::Extent;
use crate::transfer::archive::scan::pieces;

const PAGE: u64 = PAGE_BYTES as u64;
/// The copy grows and shrinks in steps of this size. A buffer of the archive never spans two.
pub(super) const PIECE_BYTES: u64 = 16 * BUFFER_BYTES as u64;
/// Two of these stay in the processor's cache.
const COMPARE_BYTES: u64 = 128 << 10;
const COMPARE_THREADS: usize = 4;
const PIECES_PER_THREAD: usize = 4;

pub(super) type Check<'a> = &'a dyn Fn() -> io::Result<()>;

/// A part of a file, and where its copy is.
#[derive(Clone, Copy)]
pub(super) struct Piece {
    pub extent: Extent,
    pub position: u64,
}

pub(super) struct Data {
    pub file: File,
    pub bytes_read: u64,
    /// `None` once the Pods are frozen: they must not wait for the disk.
    pub writeback: Option<Writeback>,
    end: u64,
    unchecked_bytes: u64,
    /// Not needed any more, and still allocated.
    unused: Range<u64>,
}

impl Data {
    pub fn new(file: File) -> Self {
        let writeback = Some(Writeback::default());
        Self { file, bytes_read: 0, writeback, end: 0, unchecked_bytes: PIECE_BYTES, unused: 0..0 }
    }

    /// Calls `check` once for every few MiB.
    pub fn account(&mut self, bytes: u64, check: Check<'_>) -> io::Result<()> {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes < PIECE_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        check()
    }

    /// Makes `stored` a copy of the extents of `source`. Returns false if the file ended early.
    pub fn update(
        &mut self,
        source: &File,
        extents: &[Extent],
        stored: &mut Vec<Piece>,
        is_unchanged: bool,
        check: Check<'_>,
    ) -> io::Result<bool> {
        self.account(PAGE, check)?;
        let mut old = std::mem::take(stored).into_iter().peekable();
        let (mut doubtful, mut is_whole) = (Vec::new(), true);
        for extent in pieces(extents, PIECE_BYTES) {
            while let Some(gone) = old.next_if(|piece| piece.extent.offset <= extent.offset && piece.extent != extent) {
                self.free(&gone);
            }
            if let Some(piece) = old.next_if(|piece| piece.extent == extent) {
                stored.push(piece);
                doubtful.extend((!is_unchanged).then_some(piece));
                continue;
            }
            self.account(extent.bytes, check)?;
            match self.append(source, extent)? {
                Some(piece) => stored.push(piece),
                None => is_whole = false,
            }
        }
        old.for_each(|gone| self.free(&gone));
        for batch in doubtful.chunks(COMPARE_THREADS * PIECES_PER_THREAD) {
            let bytes = batch.iter().map(|piece| piece.extent.bytes).sum();
            self.account(bytes, check)?;
            self.bytes_read += bytes;
            let refreshed = match bytes > PIECE_BYTES {
                true => self.refresh_in_parallel(source, batch),
                false => self.refresh(source, batch),
            };
            match refreshed {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
                other => other?,
            }
        }
        Ok(is_whole)
    }

    /// Between two files, `io::copy` uses `copy_file_range`, and falls back if they are on different file systems.
    fn append(&mut self, mut source: &File, extent: Extent) -> io::Result<Option<Piece>> {
        let piece = Piece { extent, position: self.end };
        source.seek(SeekFrom::Start(extent.offset))?;
        self.file.seek(SeekFrom::Start(piece.position))?;
        let copied = io::copy(&mut source.take(extent.bytes), &mut self.file)?;
        self.wrote(copied)?;
        self.end += copied.next_multiple_of(PAGE);
        self.bytes_read += copied;
        Ok((copied == extent.bytes).then_some(piece))
    }

    fn wrote(&self, bytes: u64) -> io::Result<()> {
        self.writeback.as_ref().map_or(Ok(()), |writeback| writeback.wrote(&self.file, bytes))
    }

    fn refresh_in_parallel(&self, source: &File, batch: &[Piece]) -> io::Result<()> {
        thread::scope(|scope| {
            let mut workers = Vec::new();
            for share in batch.chunks(batch.len().div_ceil(COMPARE_THREADS)) {
                let builder = thread::Builder::new().name("compare".into());
                workers.push(builder.spawn_scoped(scope, move || self.refresh(source, share))?);
            }
            workers
                .into_iter()
                .try_for_each(|worker| worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    }

    /// Overwrites the pages that differ. Comparing cached pages is several times faster than writing new ones.
    fn refresh(&self, source: &File, batch: &[Piece]) -> io::Result<()> {
        let largest = batch.iter().map(|piece| piece.extent.bytes.min(COMPARE_BYTES)).max().unwrap_or(0) as usize;
        let (mut current, mut copied) = (vec![0_u8; largest], vec![0_u8; largest]);
        for piece in batch {
            for part in pieces(&[piece.extent], COMPARE_BYTES) {
                let position = piece.position + (part.offset - piece.extent.offset);
                let (current, copied) = (&mut current[..part.bytes as usize], &mut copied[..part.bytes as usize]);
                source.read_exact_at(current, part.offset)?;
                self.file.read_exact_at(copied, position)?;
                if current == copied {
                    continue;
                }
                let differences = || current.chunks(PAGE_BYTES).zip(copied.chunks(PAGE_BYTES)).map(|(a, b)| a != b);
                let start = differences().take_while(|differs| !differs).count() * PAGE_BYTES;
                let end = differences().rposition(|differs| differs).map_or(start, |last| (last + 1) * PAGE_BYTES);
                self.file.write_all_at(&current[start..end.min(current.len())], position + start as u64)?;
                self.wrote((end - start) as u64)?;
            }
        }
        Ok(())
    }

    /// Adjacent pieces are freed together.
    pub fn free(&mut self, piece: &Piece) {
        let Range { start, end } = self.unused;
        if end != piece.position || end - start >= PIECE_BYTES {
            // If this fails, the space is freed at the end.
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let _ = rustix::fs::fallocate(&self.file, punch, start, end - start);
            self.unused.start = piece.position;
        }
        self.unused.end = piece.position + piece.extent.bytes.next_multiple_of(PAGE);
    }
}
