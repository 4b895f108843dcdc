//! The target's side. It reads each file again after a pass has changed it, for the digest of the tree.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use trellis_sandbox::page_cache::Writeback;

use super::{BAD_FRAME, Frame, read_error};
use crate::layout::Layout;
use crate::store::{Pool, PoolFile};
use crate::transfer::archive::pack::{Reference, pack_listing};
use crate::transfer::archive::parse::Parser;
use crate::transfer::archive::scan::{Inode, extents, pieces};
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
    unpack_listing(&mut parser, &pool, root)?;
    let expected = parser.finish()?;
    pool.sync().map_err(file_error("sync", b""))?;
    let written = pack_listing(root, &|inode| files.get(&inode).copied(), &mut io::sink())?;
    if expected != Some(written.tree_digest) {
        return Err(ArchiveError::Mismatch);
    }
    Ok(Summary { archive_bytes: parser.position(), ..written })
}

fn fill_pool(input: &mut dyn Read, pool: &Pool, synced: &dyn Fn()) -> Result<HashMap<Inode, Reference>, ArchiveError> {
    let (mut files, mut buffer) = (HashMap::new(), vec![0; BUFFER_BYTES]);
    let writeback = Writeback::with_background_syncs();
    let mut frame = Frame::read(input)?;
    loop {
        match frame {
            Frame::File { id, size } => {
                let file = pool.open(id, size).map_err(file_error("create a file in", b""))?;
                frame = apply_changes(input, &file, &mut buffer, &writeback)?;
                let (inode, digest) =
                    read_back(file.as_file(), &mut buffer).map_err(file_error("read a file in", b""))?;
                files.insert(inode, Reference { id, digest });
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
            Frame::Begin { .. } | Frame::Hole(_) | Frame::Data(_) => return Err(BAD_FRAME),
        }
        frame = Frame::read(input)?;
    }
}

/// Returns the first frame that is not about this file.
fn apply_changes(
    input: &mut dyn Read,
    file: &PoolFile,
    buffer: &mut [u8],
    writeback: &Writeback,
) -> Result<Frame, ArchiveError> {
    loop {
        let applied = match Frame::read(input)? {
            Frame::Hole(extent) => file.punch_hole(extent.offset, extent.bytes),
            Frame::Data(extent) => {
                let data = &mut buffer[..extent.bytes as usize];
                input.read_exact(data).map_err(read_error)?;
                file.write(data, extent.offset).and_then(|()| writeback.wrote(file.as_file(), extent.bytes))
            }
            other => return Ok(other),
        };
        applied.map_err(file_error("write a file in", b""))?;
    }
}

fn read_back(file: &File, buffer: &mut [u8]) -> io::Result<(Inode, u64)> {
    let (metadata, mut sum) = (file.metadata()?, 0_u64);
    for extent in pieces(&extents(file, metadata.len())?, buffer.len() as u64) {
        let data = &mut buffer[..extent.bytes as usize];
        file.read_exact_at(data, extent.offset)?;
        sum = sum.wrapping_add(digest::of_contents(extent.offset, data));
    }
    Ok(((metadata.dev(), metadata.ino()), sum))
}
