//! What a tar entry means in a layer. Pure.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::PathBuf,
};

use super::{Limits, UnpackError};
use crate::members::{EntryType, Member, SparseMap, invalid, shown};

/// `null`, `zero`, `full`, `random` and `urandom`, which images put into chroot directories; and 0:0, a whiteout. Any
/// other device node in a layer would be usable on the host.
const HARMLESS_DEVICES: [(i64, i64); 6] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (0, 0)];
/// Go cannot represent a later time in nanoseconds.
const MTIME_MAX_SECONDS: i64 = i64::MAX / 1_000_000_000;

#[derive(Debug)]
pub(super) enum Kind {
    File(Option<SparseMap>),
    Directory,
    Symlink(OsString),
    HardLink(PathBuf),
    Fifo,
    CharDevice(u64),
    /// `.wh.<name>`: hides the name in the layers below.
    Whiteout(OsString),
    /// `.wh..wh..opq`: hides everything in its directory in the layers below.
    Opaque,
}

#[derive(Debug)]
pub(super) struct Entry {
    /// Relative, and of normal components only.
    pub parent: PathBuf,
    /// One normal component.
    pub name: OsString,
    pub kind: Kind,
    pub attributes: Attributes,
    /// The size of a regular file, including its holes.
    pub file_bytes: u64,
}

#[derive(Debug)]
pub(super) struct Attributes {
    pub mode: u32,
    /// `None` for -1, which leaves the owner as it is.
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// Seconds since 1970 and nanoseconds.
    pub mtime: (i64, i64),
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Entry {
    /// `None` for what containerd ignores: the root itself, and global headers.
    pub fn new(mut member: Member, limits: &Limits) -> Result<Option<Self>, UnpackError> {
        if member.path.len() > limits.path_bytes {
            return Err(path_too_long(shown(&member.path), limits));
        }
        if member.path.contains(&0) || member.link_target.contains(&0) {
            return Err(invalid(&member.path, "name: it contains NUL"));
        }
        let mut parent = clean(&member.path);
        let name = parent.file_name().filter(|_| member.kind != EntryType::GlobalHeader);
        let Some(name) = name.map(OsStr::to_owned) else { return Ok(None) };
        parent.pop();
        let file_bytes = member.sparse.as_ref().map_or(member.size, |map| map.file_bytes);
        // Only the name makes a whiteout. Docker has stored some as hard links to others.
        let kind = match name.as_bytes().strip_prefix(b".wh.") {
            Some(b".wh..opq") => Kind::Opaque,
            Some(b"" | b"." | b"..") => return Err(UnpackError::Escapes { entry: shown(&member.path) }),
            Some(hidden) => Kind::Whiteout(OsString::from_vec(hidden.to_vec())),
            None => kind(&mut member)?,
        };
        Ok(Some(Self { parent, name, kind, attributes: attributes(member, limits)?, file_bytes }))
    }

    pub fn shown(&self) -> String {
        self.parent.join(&self.name).display().to_string()
    }
}

pub(super) fn path_too_long(entry: String, limits: &Limits) -> UnpackError {
    UnpackError::TooMany { entry, what: "bytes in a path", limit: limits.path_bytes as u64 }
}

fn kind(member: &mut Member) -> Result<Kind, UnpackError> {
    let harmless = member.device.filter(|device| HARMLESS_DEVICES.contains(device));
    Ok(match (member.kind, harmless) {
        (EntryType::File, _) => Kind::File(member.sparse.take()),
        (EntryType::Directory, _) => Kind::Directory,
        (EntryType::Symlink | EntryType::HardLink, _) if member.link_target.is_empty() => {
            return Err(invalid(&member.path, "link: it has no target"));
        }
        (EntryType::Symlink, _) => Kind::Symlink(OsString::from_vec(member.link_target.clone())),
        (EntryType::HardLink, _) => Kind::HardLink(clean(&member.link_target)),
        (EntryType::Fifo, _) => Kind::Fifo,
        (EntryType::CharDevice, Some((major, minor))) => {
            Kind::CharDevice(rustix::fs::makedev(major as u32, minor as u32))
        }
        // An empty file still hides what lower layers have there, and can be a hard link's target.
        (EntryType::CharDevice | EntryType::BlockDevice, _) => Kind::File(None),
        (EntryType::GlobalHeader, _) => return Err(invalid(&member.path, "type")),
        (EntryType::Other(flag), _) => {
            return Err(UnpackError::UnknownType { entry: shown(&member.path), kind: char::from(flag) });
        }
    })
}

fn attributes(member: Member, limits: &Limits) -> Result<Attributes, UnpackError> {
    // The kernel takes the low 32 bits of each.
    let number = |value: Option<i64>, field| value.map(|n| n as u32).ok_or_else(|| invalid(&member.path, field));
    let owner = |value, field| number(value, field).map(|id| (id != u32::MAX).then_some(id));
    let (mode, uid, gid) = (number(member.mode, "mode")?, owner(member.uid, "uid")?, owner(member.gid, "gid")?);
    let mtime = member.mtime.filter(|(seconds, _)| (0..=MTIME_MAX_SECONDS).contains(seconds)).unwrap_or_default();
    let mut xattrs = member.xattrs;
    let mut room = limits.xattr_bytes;
    xattrs.retain(|(name, value)| match room.checked_sub(name.len() + value.len()) {
        Some(left) if is_allowed_xattr(name) => {
            room = left;
            true
        }
        _ => false,
    });
    Ok(Attributes { mode: mode & 0o7777, uid, gid, mtime, xattrs })
}

/// The others would instruct overlayfs (`trusted.*`), or are the host's to set (SELinux labels).
pub(crate) fn is_allowed_xattr(name: &[u8]) -> bool {
    name.starts_with(b"user.")
        || matches!(name, b"security.capability" | b"system.posix_acl_access" | b"system.posix_acl_default")
}

/// The path relative to the root, of normal components only. As in a chroot, `..` of the root is the root.
pub(crate) fn clean(raw: &[u8]) -> PathBuf {
    let mut path = PathBuf::new();
    for part in raw.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => drop(path.pop()),
            name => path.push(OsStr::from_bytes(name)),
        }
    }
    path
}
