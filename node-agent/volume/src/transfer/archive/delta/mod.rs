//! A tree as a stream of passes, each with the blocks that differ from the one before.
//!
//! ```text
//! stream  = Begin (changes Sync)* changes Listing
//! changes = (File (Hole | Data)*)* Remove*
//! ```
//!
//! Files have numbers instead of names until the end, so a rename costs nothing. The listing is an archive in which each
//! regular file holds its number, and whose digest is that of the real tree. The stream is never stored.

mod receive;
mod send;

use std::io::{Read, Write};

pub(crate) use self::receive::{read_layout, receive};
pub(crate) use self::send::Sender;
use super::entry::Extent;
use super::{ArchiveError, BUFFER_BYTES, read_error, read_number};

const BAD_FRAME: ArchiveError = ArchiveError::Damaged("a pass has an invalid frame");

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
        };
        out.write_all(numbers.map(u64::to_le_bytes).as_flattened()).map_err(ArchiveError::Stream)
    }

    fn read(input: &mut dyn Read) -> Result<Self, ArchiveError> {
        let mut number = || read_number(input).map_err(read_error);
        Ok(match [number()?, number()?, number()?] {
            [1, 0, bytes] if bytes <= BUFFER_BYTES as u64 => Self::Begin { bytes },
            [2, id, size] => Self::File { id, size },
            [3, offset, bytes] => Self::Hole(Extent { offset, bytes }),
            [4, offset, bytes] if bytes <= BUFFER_BYTES as u64 => Self::Data(Extent { offset, bytes }),
            [5, id, 0] => Self::Remove { id },
            [6, 0, 0] => Self::Sync,
            [7, 0, 0] => Self::Listing,
            _ => return Err(BAD_FRAME),
        })
    }
}
