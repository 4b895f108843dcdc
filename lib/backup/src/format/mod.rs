//! The backup file, which the CLI and scheduled backups write.
//!
//! ```text
//! file    = header manifest snapshot* END [piece* END] checksum(all before)[32]
//! header  = magic[7] version:u8 memory_kib:u32le passes:u32le salt[32]
//! piece   = BackupVolume data* END BackupVolumeEnd
//! ```
//! Everything between the header and the checksum is a record, `length:u32le XChaCha20-Poly1305 envelope`, and END is an
//! empty one. Argon2id derives the key from the passphrase. Each record is authenticated with the header and its
//! position, so none can be moved or left out. The checksum needs no passphrase, and tells a damaged file from a wrong
//! passphrase.
//!
//! A file without volume data has version 1. Readers that predate the list of volumes stop after the snapshot, so they
//! open it. A file with volume data has version 2, which they refuse instead of restoring a part of it.
//! In both, the magic is "TRLBACK", the checksum is SHA-256, and a volume is one piece with a tar archive.
//!
//! In version 3 a volume may have several [`pieces`], and the checksum is a CRC-32, padded with zeros: the records are
//! authenticated anyway, and SHA-256 takes longer than encrypting them. Its magic is "TRLSAVE", because earlier readers
//! would call a file with their magic and another checksum damaged.

mod checksum;
mod partial;
mod pieces;
mod read;
#[cfg(test)]
mod tests;
mod write;

use std::io;
use std::ops::RangeInclusive;

use argon2::{Algorithm, Argon2, Params, Version};
use zeroize::Zeroizing;

pub use partial::Partial;
pub use read::{Intact, Reader, Unverified, VolumeData};
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::{BackupVolume, BackupVolumeEnd};
use trellis_proto::pki::Key;
use trellis_proto::recovery::Manifest;
pub use write::Writer;

/// The lengths that a new backup's passphrase may have.
pub const PASSPHRASE_BYTES: RangeInclusive<usize> = 8..=1024;

const MAGIC: &[u8; 7] = b"TRLBACK";
const MAGIC_WITH_CRC: &[u8; 7] = b"TRLSAVE";
const VERSION_WITHOUT_VOLUMES: u8 = 1;
const VERSION_WITH_VOLUMES: u8 = 2;
const VERSION_WITH_PASSES: u8 = 3;
const HEADER_BYTES: usize = 48;
const CHECKSUM_BYTES: usize = 32;
const PLAINTEXT_BYTES: usize = 256 * 1024;
const MAX_RECORD_BYTES: usize = PLAINTEXT_BYTES + 1024;

/// What deriving the key costs.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Cost {
    memory_kib: u32,
    passes: u32,
}

impl Cost {
    /// For real backups.
    pub const DEFAULT: Self = Self { memory_kib: 64 * 1024, passes: 3 };
    /// For tests: no protection against guessing the passphrase.
    pub const MIN: Self = Self { memory_kib: 8, passes: 1 };
    /// The most that a file may ask of its reader.
    const MAX: Self = Self { memory_kib: 1024 * 1024, passes: 16 };
}

/// Why a backup cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file cannot be accessed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file does not begin like a backup.
    #[error("not a Trellis backup")]
    NotABackup,
    /// A newer release wrote the file.
    #[error("the backup has format {0}, which this release cannot read; install a newer release")]
    Format(u32),
    /// The file was truncated or modified.
    #[error("the backup is damaged: {0}")]
    Damaged(String),
    /// The file is intact, but was encrypted with another passphrase.
    #[error("wrong passphrase")]
    WrongPassphrase,
    /// The parts that were given to a [`Writer`] are not a whole backup.
    #[error("the backup stream is incomplete or out of order")]
    Incomplete,
}

/// What a backup holds.
#[non_exhaustive]
pub struct Contents {
    /// The cluster and its keys.
    pub manifest: Manifest,
    /// Every PersistentVolume. `None` if the release that wrote the file did not list them.
    pub volumes: Option<Vec<Volume>>,
}

/// A PersistentVolume in a backup, with or without its data.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Volume {
    /// Its name, claim and node.
    pub id: BackupVolume,
    /// Whether the data is included, or why not.
    pub end: BackupVolumeEnd,
    /// The size of its archive or its passes.
    pub bytes: u64,
    /// Where the data of each piece begins, in the order of reading.
    pieces: Vec<Position>,
}

/// The `detail` of an included volume that shows the same instant as the rest of its backup group.
pub const COPIED_WITH_GROUP: &str = "copied with its group";
/// The `detail` of an unavailable volume that was left out for lack of room.
pub const DOES_NOT_FIT: &str = "it does not fit at the destination";

impl Volume {
    /// Whether the backup has its data.
    pub fn is_included(&self) -> bool {
        self.end.state() == State::Included
    }

    /// Its claim, if its data may show another instant than that of the other volumes.
    pub fn separate_claim(&self) -> Option<&str> {
        (self.is_included() && self.end.detail != COPIED_WITH_GROUP).then_some(&self.id.claim)
    }
}

/// Where a record begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Position {
    offset: u64,
    records_before: u64,
}

impl Position {
    const FIRST: Self = Self { offset: HEADER_BYTES as u64, records_before: 0 };

    fn advance(&mut self, sealed_bytes: usize) {
        self.offset += (size_of::<u32>() + sealed_bytes) as u64;
        self.records_before += 1;
    }
}

struct Cipher {
    header: [u8; HEADER_BYTES],
    key: Key,
}

impl Cipher {
    fn new(header: [u8; HEADER_BYTES], passphrase: &[u8]) -> Result<Self, Error> {
        let word = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
        let (memory_kib, passes) = (word(8), word(12));
        let is_too_low = memory_kib < Cost::MIN.memory_kib || passes < Cost::MIN.passes;
        if is_too_low || memory_kib > Cost::MAX.memory_kib || passes > Cost::MAX.passes {
            return Err(Error::Damaged(format!("its key needs {memory_kib} KiB and {passes} passes to derive")));
        }
        let failed = |error: argon2::Error| Error::Io(io::Error::other(format!("cannot derive the key: {error}")));
        let params = Params::new(memory_kib, passes, 1, None).map_err(failed)?;
        let mut key = Zeroizing::new([0; 32]);
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        argon2.hash_password_into(passphrase, &header[16..], &mut key[..]).map_err(failed)?;
        Ok(Self { header, key: Key::from_bytes(&key[..]).map_err(io::Error::other)? })
    }

    /// What the record at this position is authenticated with.
    fn context(&self, position: Position) -> Vec<u8> {
        let number = position.records_before + 1;
        [&self.header[..], &number.to_le_bytes()].concat()
    }
}
