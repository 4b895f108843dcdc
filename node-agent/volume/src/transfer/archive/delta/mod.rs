//! A tree as a stream of passes, each with the blocks that differ from the one before.
//!
//! ```text
//! move    = Begin (changes Sync)* changes Listing
//! stored  = preface (changes Sync)* (changes Entry)* End
//! preface = header (File Keep* | Remove)* Sync
//! changes = (File (Hole | Data)*)* Remove*
//! ```
//!
//! Files have numbers instead of names until the end, so a rename costs nothing. A move's listing is an archive in which
//! each regular file holds its number, and whose digest is that of the real tree.
//!
//! Stored passes are in backups, so their frames must never change. They name each file during the last pass, which then
//! needs only one walk. Their preface is made last and read first. It lists the files that were removed, and what stays
//! of those that lost blocks, so that unpacking needs no more room than the final tree.

mod blocks;
mod entry;
mod receive;
mod send;
mod stored;

use std::io::{Read, Write};

pub(crate) use self::receive::{read_layout, receive};
pub(crate) use self::send::{Preface, Sender};
pub(super) use self::stored::unpack_stored;
use super::entry::Extent;
use super::{ArchiveError, BUFFER_BYTES, MAX_METADATA_BYTES, read_error};

const BAD_FRAME: ArchiveError = ArchiveError::Damaged("a pass has an invalid frame");

/// Frames in a preface. The sender leaves out the rest, which only costs room when the passes are unpacked.
const MAX_PREFACE_FRAMES: usize = 1 << 21;

/// Three little-endian 64-bit numbers.
#[derive(Clone, Copy)]
enum Frame {
    /// The first header of an archive follows, for its layout.
    Begin {
        bytes: u64,
    },
    /// Creates or resizes the file that the next frames change.
    File {
        id: u64,
        size: u64,
    },
    Hole(Extent),
    /// The bytes follow.
    Data(Extent),
    Remove {
        id: u64,
    },
    Sync,
    Listing,
    Keep(Extent),
    /// A `PassEntry` follows.
    Entry {
        bytes: u64,
    },
    End {
        entries: u64,
        tree_digest: u64,
    },
}

impl Frame {
    fn write(self, out: &mut dyn Write) -> Result<(), ArchiveError> {
        let numbers = match self {
            Self::Begin { bytes } => [1, 0, bytes],
            Self::File { id, size } => [2, id, size],
            Self::Hole(Extent { offset, bytes }) => [3, offset, bytes],
            Self::Data(Extent { offset, bytes }) => [4, offset, bytes],
            Self::Remove { id } => [5, id, 0],
            Self::Sync => [6, 0, 0],
            Self::Listing => [7, 0, 0],
            Self::Keep(Extent { offset, bytes }) => [8, offset, bytes],
            Self::Entry { bytes } => [9, 0, bytes],
            Self::End { entries, tree_digest } => [10, entries, tree_digest],
        };
        out.write_all(numbers.map(u64::to_le_bytes).as_flattened()).map_err(ArchiveError::Stream)
    }

    fn read(input: &mut dyn Read) -> Result<Self, ArchiveError> {
        let mut numbers = [[0_u8; size_of::<u64>()]; 3];
        input.read_exact(numbers.as_flattened_mut()).map_err(read_error)?;
        Ok(match numbers.map(u64::from_le_bytes) {
            [1, 0, bytes] if bytes <= BUFFER_BYTES as u64 => Self::Begin { bytes },
            [2, id, size] => Self::File { id, size },
            [3, offset, bytes] => Self::Hole(Extent { offset, bytes }),
            [4, offset, bytes] if bytes <= BUFFER_BYTES as u64 => Self::Data(Extent { offset, bytes }),
            [5, id, 0] => Self::Remove { id },
            [6, 0, 0] => Self::Sync,
            [7, 0, 0] => Self::Listing,
            [8, offset, bytes] => Self::Keep(Extent { offset, bytes }),
            [9, 0, bytes] if bytes <= MAX_METADATA_BYTES as u64 => Self::Entry { bytes },
            [10, entries, tree_digest] => Self::End { entries, tree_digest },
            _ => return Err(BAD_FRAME),
        })
    }
}
