//! A directory tree as a stream: a POSIX pax archive with GNU's extensions for sparse files and extended attributes.
//!
//! ```text
//! global header "trellis-volume-1" | entries, parents first | two zero blocks | trailer
//! ```
//!
//! Other programs stop at the zero blocks. The trailer holds a CRC-32 of everything before it, and the digest of the
//! tree. An archive without the global header is taken as the work of another program, and needs no trailer.
//! Zeros look like the end of such an archive, so it must have an entry, and no more padding than tar writes.
//!
//! Both directions resolve one name at a time, relative to an open directory and without following symbolic links.

mod changes;
pub(crate) mod delta;
mod detect;
mod digest;
mod entry;
mod pack;
mod parse;
mod scan;
mod spool;
mod tally;
#[cfg(test)]
mod tests;
mod unpack;
mod walk;

use std::io;

pub(crate) use changes::{Pass, SETTLE_TIME};
pub use detect::unpack;
pub use pack::pack;
pub(crate) use pack::{Size, digest_tree, measure, pack_empty};
pub use parse::peek_layout;
pub(crate) use spool::Spool;

const BLOCK_BYTES: usize = 512;
/// File contents are read and written in pieces of this size.
const BUFFER_BYTES: usize = 256 << 10;
/// The name of the first header, which also states the format version.
const FORMAT_NAME: &str = "trellis-volume-1";
/// The same for [`delta`]'s stored passes, which are no tar archive after that header.
const PASSES_FORMAT_NAME: &str = "trellis-volume-2";
const FORMAT_PREFIX: &str = "trellis-volume-";
/// Precedes a size-limited volume's layout in the first header's comment. tar would warn about a record of its own.
const LAYOUT_LABEL: &str = "; ext4 layout: ";

/// Each level holds a file descriptor.
const MAX_DEPTH: usize = 256;
/// Of one entry's names and extended attributes.
const MAX_METADATA_BYTES: usize = 1 << 20;
/// Of one sparse file. The holes after the last are sent as zeros, and become holes again when unpacked.
const MAX_EXTENTS: usize = 1 << 18;
/// For the paths of files whose other hard links have not been seen yet.
const MAX_LINK_TABLE_BYTES: usize = 32 << 20;

/// What an archive holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    pub archive_bytes: u64,
    pub entries: u64,
    pub tree_digest: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("the archive is truncated")]
    Truncated,
    #[error("the archive is damaged or is not an uncompressed tar file: {0}")]
    Damaged(&'static str),
    #[error("the archive has no entries: it is empty, or was overwritten with zeros")]
    NoEntries,
    #[error(
        "the archive has only zeros from byte {0} on, more than tar pads with; it is damaged, or needs tar's default \
         blocking factor"
    )]
    Zeroed(u64),
    #[error("the archive was written by a newer release")]
    NewerFormat,
    #[error("archive entry {path:?} is refused: {why}")]
    Refused { path: String, why: &'static str },
    #[error("{path:?} exceeds the limit of {limit} {what}")]
    Limit { path: String, limit: usize, what: &'static str },
    #[error("{path:?} changed while it was being read")]
    Changed { path: String },
    #[error("the written files differ from those that the archive was made from")]
    Mismatch,
    #[error("cannot {verb} {path:?}: {source}")]
    File { verb: &'static str, path: String, source: io::Error },
    #[error("the transfer was interrupted: {0}")]
    Stream(io::Error),
    #[error("the local copy failed: {0}")]
    Spool(io::Error),
}

/// A path for an error message.
fn shown(path: &[u8]) -> String {
    const MAX_BYTES: usize = 300;
    match path {
        [] => ".".to_owned(),
        _ => String::from_utf8_lossy(&path[..path.len().min(MAX_BYTES)]).into_owned(),
    }
}

fn file_error<E: Into<io::Error>>(verb: &'static str, path: &[u8]) -> impl FnOnce(E) -> ArchiveError {
    move |source| ArchiveError::File { verb, path: shown(path), source: source.into() }
}

fn refused(path: &[u8], why: &'static str) -> ArchiveError {
    ArchiveError::Refused { path: shown(path), why }
}

fn over_limit(path: &[u8], limit: usize, what: &'static str) -> ArchiveError {
    ArchiveError::Limit { path: shown(path), limit, what }
}

fn read_error(error: io::Error) -> ArchiveError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => ArchiveError::Truncated,
        _ => ArchiveError::Stream(error),
    }
}

fn read_number(input: &mut dyn io::Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    input.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
}

/// The zeros that fill the last block of `bytes`.
fn padding(bytes: u64) -> usize {
    (bytes.wrapping_neg() % BLOCK_BYTES as u64) as usize
}

/// The last block of an archive.
fn trailer(checksum: u32, tree_digest: u64) -> Vec<u8> {
    let mut block = format!("crc32={checksum:08x} tree={tree_digest:016x}\n").into_bytes();
    block.resize(BLOCK_BYTES, 0);
    block
}

/// The tree digest in a trailer, if the trailer matches `checksum`.
fn parse_trailer(block: &[u8], checksum: u32) -> Option<u64> {
    let (_, rest) = std::str::from_utf8(block).ok()?.split_once("tree=")?;
    let tree_digest = u64::from_str_radix(rest.get(..16)?, 16).ok()?;
    (trailer(checksum, tree_digest) == block).then_some(tree_digest)
}
