//! The target's side. It hashes a new file as it arrives, and reads a file again after a later pass has changed it.

use std::collections::HashMap;
use std::io::Read;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use trellis_sandbox::page_cache::Writeback;

use super::{BAD_FRAME, Frame, read_error};
use crate::layout::Layout;
use crate::store::{Pool, PoolFile};
use crate::transfer::archive::parse::Parser;
use crate::transfer::archive::scan::Inode;
use crate::transfer::archive::tally::{Tally, read_digest};
use crate::transfer::archive::unpack::unpack_listing;
use crate::transfer::archive::{ArchiveError, BUFFER_BYTES, Summary, digest, file_error, peek_layout};

/// Reads the start of the stream.
pub(crate) fn read_layout(input: &mut dyn Read) -> Result<Option<Layout>, ArchiveError> {
    let Frame::Begin { bytes } = Frame::read(input)? else { return Err(BAD_FRAME) };
    let mut header = vec![0; bytes as usize];
    input.read_exact(&mut header).map_err(read_error)?;
    let (layout, _) = peek_layout(&header[..])?;
    Ok(layout)
}

/// Reads the rest, and builds the tree in the empty directory `root`. Calls `synced` after each pass but the last.
pub(crate) fn receive(
    input: &mut dyn Read,
    pool: Pool,
    root: &Path,
    synced: &dyn Fn(),
) -> Result<Summary, ArchiveError> {
    let files = fill_pool(input, &pool, synced)?;
    let mut parser = Parser::new(input);
    let written = unpack_listing(&mut parser, &pool, Tally::with_contents(files), root)?;
    let expected = parser.finish()?;
    pool.sync().map_err(file_error("sync", b""))?;
    if expected != Some(written.tree_digest) {
        return Err(ArchiveError::Mismatch);
    }
    Ok(Summary { archive_bytes: parser.position(), ..written })
}

/// Returns the digests of the files' contents.
fn fill_pool(input: &mut dyn Read, pool: &Pool, synced: &dyn Fn()) -> Result<HashMap<Inode, u64>, ArchiveError> {
    let (mut files, mut buffer) = (HashMap::new(), vec![0; BUFFER_BYTES]);
    let writeback = Writeback::for_tree();
    let mut highest_id = None;
    let mut frame = Frame::read(input)?;
    loop {
        match frame {
            Frame::File { id, size } => {
                let file = pool.open(id, size).map_err(file_error("create a file in", b""))?;
                let mut appended = (Some(id) > highest_id).then_some(Appended { end: 0, digest: 0 });
                highest_id = highest_id.max(Some(id));
                frame = apply_changes(input, &file, &mut appended, &mut buffer, &writeback)?;
                let contents = match appended {
                    Some(appended) if appended.is_digest_of(size) => appended.digest,
                    _ => read_digest(file.as_file()).map_err(file_error("read a file in", b""))?,
                };
                let metadata = file.as_file().metadata().map_err(file_error("inspect a file in", b""))?;
                files.insert((metadata.dev(), metadata.ino()), contents);
                continue;
            }
            Frame::Remove { id } => pool.remove(id).map_err(file_error("remove a file in", b""))?,
            Frame::Sync => {
                writeback.wait_for_sync().and_then(|()| pool.sync()).map_err(file_error("sync", b""))?;
                synced();
            }
            Frame::Listing => {
                writeback.wait_for_sync().map_err(file_error("sync", b""))?;
                return Ok(files);
            }
            _ => return Err(BAD_FRAME),
        }
        frame = Frame::read(input)?;
    }
}

/// What was written to a new file, for as long as each piece lies behind the one before.
#[derive(Clone, Copy)]
struct Appended {
    end: u64,
    digest: u64,
}

impl Appended {
    fn with(self, offset: u64, data: &[u8]) -> Option<Self> {
        if !self.is_aligned() || offset < self.end || !offset.is_multiple_of(digest::PAGE_BYTES as u64) {
            return None;
        }
        let digest = self.digest.wrapping_add(digest::of_contents(offset, data));
        Some(Self { end: offset + data.len() as u64, digest })
    }

    fn is_aligned(self) -> bool {
        self.end.is_multiple_of(digest::PAGE_BYTES as u64)
    }

    /// Zeros that complete a page change its digest.
    fn is_digest_of(self, size: u64) -> bool {
        self.end == size || (self.end < size && self.is_aligned())
    }
}

/// Returns the first frame that is not about this file.
fn apply_changes(
    input: &mut dyn Read,
    file: &PoolFile,
    appended: &mut Option<Appended>,
    buffer: &mut [u8],
    writeback: &Writeback,
) -> Result<Frame, ArchiveError> {
    let failed = || file_error("write a file in", b"");
    loop {
        match Frame::read(input)? {
            Frame::Hole(extent) => {
                file.punch_hole(extent.offset, extent.bytes).map_err(failed())?;
                *appended = appended.filter(|appended| extent.offset >= appended.end);
            }
            Frame::Data(extent) => {
                let data = &mut buffer[..extent.bytes as usize];
                input.read_exact(data).map_err(read_error)?;
                file.write(data, extent.offset).map_err(failed())?;
                writeback.wrote(file.as_file(), extent.bytes).map_err(failed())?;
                *appended = appended.and_then(|appended| appended.with(extent.offset, data));
            }
            other => return Ok(other),
        }
    }
}
