//! Unpacks a layer as containerd does, so that nothing in it can touch what lies outside its directory.
//!
//! Names and symbolic links are interpreted as if that directory were `/`. The result is then opened with
//! `openat2(RESOLVE_BENEATH | RESOLVE_NO_SYMLINKS)`, so confinement is the kernel's and does not depend on that
//! interpretation. Whiteouts become overlayfs' own: a 0:0 character device, or `trusted.overlay.opaque` on a directory.

mod attributes;
mod entry;
mod paths;
mod tree;

use std::{
    io::{self, Read},
    os::fd::OwnedFd,
};

use entry::Entry;
pub(crate) use entry::{clean, is_allowed_xattr};
pub(crate) use paths::{RESOLVE, resolve};
use tree::Tree;

use crate::members::{Members, shown};

/// Bounds on one layer.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Uncompressed bytes. A larger layer is a bomb or a mistake.
    pub layer_bytes: u64,
    /// Entries of the archive.
    pub entries: u64,
    /// Bytes of one path; the kernel's PATH_MAX.
    pub path_bytes: usize,
    /// Extended attributes of one entry, all values together.
    pub xattr_bytes: usize,
    /// One long name or PAX header, which is held in memory.
    pub extension_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            layer_bytes: 16 << 30,
            entries: 2_000_000,
            path_bytes: 4096,
            xattr_bytes: 64 << 10,
            extension_bytes: 1 << 20,
        }
    }
}

/// Why a layer was refused.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    /// The tar or its compression is broken, or the connection broke.
    #[error("reading the layer: {0}")]
    Stream(#[source] io::Error),
    /// Writing failed.
    #[error("{entry}: {source}")]
    Disk {
        /// Path of the entry.
        entry: String,
        /// What the system said.
        source: io::Error,
    },
    /// A whiteout of `.` or `..`.
    #[error("entry {entry:?} is an invalid whiteout; rebuild the image without it")]
    Escapes {
        /// Path of the entry.
        entry: String,
    },
    /// Its ancestors are symbolic links that lead nowhere.
    #[error("entry {entry:?} has a path with a loop of symbolic links")]
    BehindSymlink {
        /// Path of the entry.
        entry: String,
    },
    /// A hard link to something that is not a file of this layer.
    #[error("entry {entry:?} is a hard link to {target:?}, which is not a file of the same layer")]
    HardLink {
        /// Path of the entry.
        entry: String,
        /// Where it points.
        target: String,
    },
    /// A tar type that layers do not have.
    #[error("entry {entry:?} has the unknown tar type {kind:?}")]
    UnknownType {
        /// Path of the entry.
        entry: String,
        /// The type byte.
        kind: char,
    },
    /// A header is invalid, or contradicts an earlier entry.
    #[error("entry {entry:?} cannot be unpacked: {what}")]
    Conflict {
        /// Path of the entry.
        entry: String,
        /// Which.
        what: String,
    },
    /// Decompresses to more than allowed.
    #[error(
        "unpacks to more than {limit_bytes} bytes, the limit for one layer: a decompression bomb, or raise the node \
         agent's --image-max-layer-bytes (TRELLIS_IMAGE_MAX_LAYER_BYTES in the node's /etc/default/trellis)"
    )]
    TooLarge {
        /// The limit.
        limit_bytes: u64,
    },
    /// More entries, longer paths or larger attributes than allowed.
    #[error("entry {entry:?}: more than {limit} {what}, the limit for one layer")]
    TooMany {
        /// Path of the entry.
        entry: String,
        /// Of what.
        what: &'static str,
        /// The limit.
        limit: u64,
    },
}

impl UnpackError {
    pub(crate) fn disk(entry: &str, source: io::Error) -> Self {
        Self::Disk { entry: entry.to_owned(), source }
    }
}

/// Unpacks an uncompressed tar stream below `root`; answers which folders the archive left out, though
/// it has entries in them.
///
/// Cost: one pass over the stream; memory grows with the number of folders only (their time
/// stamps are set at the end).
pub fn unpack(reader: impl Read, root: &OwnedFd, limits: &Limits) -> Result<Vec<String>, UnpackError> {
    let mut members = Members::new(reader, limits.extension_bytes);
    let mut tree = Tree::new(root, limits);
    let mut count = 0_u64;
    while let Some(member) = members.next()? {
        count += 1;
        if count > limits.entries {
            return Err(UnpackError::TooMany { entry: shown(&member.path), what: "entries", limit: limits.entries });
        }
        if let Some(entry) = Entry::new(member, limits)? {
            tree.add(&entry, &mut members)?;
        }
    }
    tree.finish()
}

#[cfg(test)]
mod tests;
