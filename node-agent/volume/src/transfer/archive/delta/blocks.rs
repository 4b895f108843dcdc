//! Sends the blocks of one file that differ from those that were sent before.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt as _;
use std::thread;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, Tag, UnboundKey};
use ring::error::Unspecified;
use trellis_proto::pki::Key;

use super::Frame;
use crate::transfer::archive::changes::Found;
use crate::transfer::archive::entry::Extent;
use crate::transfer::archive::scan::pieces;
use crate::transfer::archive::{ArchiveError, BUFFER_BYTES, digest, file_error};

const COMPARE_THREADS: usize = 4;
/// Fewer blocks are compared without starting threads.
const MIN_PARALLEL_BLOCKS: usize = 16;
/// The output is flushed after this many blocks, so that a long comparison shows progress.
const BATCH_BLOCKS: usize = 128;

/// A part of a file that the target has.
#[derive(Clone, Copy)]
pub(super) struct Block {
    pub extent: Extent,
    fingerprint: Tag,
    digest: u64,
}

/// Where a pass goes.
pub(super) struct Target<'a> {
    pub out: &'a mut dyn Write,
    pub is_cancelled: &'a dyn Fn() -> bool,
}

impl Target<'_> {
    pub fn check_cancelled(&self) -> Result<(), ArchiveError> {
        if (self.is_cancelled)() { Err(ArchiveError::Stream(io::ErrorKind::BrokenPipe.into())) } else { Ok(()) }
    }
}

pub(super) struct Changes {
    /// Of the contents that the target has now.
    pub digest: u64,
    /// False if the file ended early. The target then has zeros for the rest.
    pub is_whole: bool,
    pub has_lost_blocks: bool,
}

pub(super) struct Differ {
    key: LessSafeKey,
}

impl Differ {
    pub fn new() -> Result<Self, ArchiveError> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, Key::generate().as_bytes()).map_err(fingerprint_error)?;
        Ok(Self { key: LessSafeKey::new(key) })
    }

    /// The target has the blocks `old` of the file `id`. `keep` gets each block that it has afterwards.
    pub fn send(
        &self,
        found: &Found<'_>,
        id: u64,
        old: &[Block],
        keep: &mut dyn FnMut(Block),
        target: &mut Target<'_>,
    ) -> Result<Changes, ArchiveError> {
        let size = found.stamp.size;
        Frame::File { id, size }.write(target.out)?;
        let is_sparse = found.extents.iter().map(|extent| extent.bytes).sum::<u64>() < size;
        let compared = old.chunks(BATCH_BLOCKS).flat_map(|batch| batch.iter().zip(self.compare(&found.file, batch)));
        let mut compared = compared.peekable();
        let mut buffer = vec![0; size.min(BUFFER_BYTES as u64) as usize];
        let mut changes = Changes { digest: 0, is_whole: true, has_lost_blocks: false };
        for (index, extent) in pieces(&found.extents, BUFFER_BYTES as u64).enumerate() {
            target.check_cancelled()?;
            if !old.is_empty() && (index + 1).is_multiple_of(BATCH_BLOCKS) {
                target.out.flush().map_err(ArchiveError::Stream)?;
            }
            let end = extent.offset + extent.bytes;
            while let Some((gone, _)) =
                compared.next_if(|(block, _)| block.extent.offset < end && block.extent != extent)
            {
                changes.has_lost_blocks = true;
                Frame::Hole(gone.extent).write(target.out)?;
            }
            if let Some((block, _)) = compared.next_if(|(block, is_same)| block.extent == extent && *is_same) {
                changes.digest = changes.digest.wrapping_add(block.digest);
                keep(*block);
                continue;
            }
            let data = &mut buffer[..extent.bytes as usize];
            match found.file.read_exact_at(data, extent.offset) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    changes.is_whole = false;
                    break;
                }
                read => read.map_err(file_error("read", found.path))?,
            }
            let _replaced = compared.next_if(|(block, _)| block.extent == extent);
            let digest = digest::of_contents(extent.offset, data);
            changes.digest = changes.digest.wrapping_add(digest);
            keep(Block { extent, fingerprint: self.fingerprint(data)?, digest });
            if is_sparse && data.chunks(digest::PAGE_BYTES).all(digest::is_zero) {
                Frame::Hole(extent).write(target.out)?;
            } else {
                Frame::Data(extent).write(target.out)?;
                target.out.write_all(data).map_err(ArchiveError::Stream)?;
            }
        }
        for (gone, _) in compared {
            changes.has_lost_blocks = true;
            Frame::Hole(gone.extent).write(target.out)?;
        }
        Ok(changes)
    }

    /// Whether each block is unchanged. Pods may be frozen meanwhile, which leaves their cores idle.
    fn compare(&self, file: &File, blocks: &[Block]) -> Vec<bool> {
        let mut results = vec![false; blocks.len()];
        if blocks.len() < MIN_PARALLEL_BLOCKS {
            self.compare_share(file, blocks, &mut results);
            return results;
        }
        let share = blocks.len().div_ceil(COMPARE_THREADS);
        thread::scope(|scope| {
            for (blocks, results) in blocks.chunks(share).zip(results.chunks_mut(share)) {
                let builder = thread::Builder::new().name("compare".into());
                // Without a thread, its blocks are sent again.
                let _ = builder.spawn_scoped(scope, move || self.compare_share(file, blocks, results));
            }
        });
        results
    }

    /// A block that cannot be read counts as changed, and reading it again gives the reason.
    fn compare_share(&self, file: &File, blocks: &[Block], results: &mut [bool]) {
        let largest = blocks.iter().map(|block| block.extent.bytes).max().unwrap_or(0);
        let mut buffer = vec![0; largest as usize];
        for (block, is_same) in blocks.iter().zip(results) {
            let data = &mut buffer[..block.extent.bytes as usize];
            if file.read_exact_at(data, block.extent.offset).is_ok() {
                *is_same = self.fingerprint(data).is_ok_and(|now| now.as_ref() == block.fingerprint.as_ref());
            }
        }
    }

    /// Poly1305 as a keyed hash: several times faster than SHA-256, and unlike a CRC not blind to pages that hold their
    /// own CRC. The nonce can repeat because the tag never leaves this process. As associated data, the block is
    /// neither copied nor encrypted.
    fn fingerprint(&self, data: &[u8]) -> Result<Tag, ArchiveError> {
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        self.key.seal_in_place_separate_tag(nonce, Aad::from(data), &mut []).map_err(fingerprint_error)
    }
}

fn fingerprint_error(_: Unspecified) -> ArchiveError {
    file_error("fingerprint", b"")(io::ErrorKind::InvalidInput)
}
