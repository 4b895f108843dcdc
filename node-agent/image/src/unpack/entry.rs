//! One tar entry, read and checked before anything is done with it.

use std::{
    ffi::OsString,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use super::{Limits, UnpackError, stream};
use crate::members::Member;

/// What the entry is.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Kind {
    File,
    Folder,
    Symlink(OsString),
    HardLink(PathBuf),
    Fifo,
    /// A device node below `dev/`.
    Device,
    /// `.wh.<name>`: hides the name in the layers below.
    Whiteout(OsString),
    /// `.wh..wh..opq`: hides everything in the folder in the layers below.
    Opaque,
}

/// A checked header.
#[derive(Debug)]
pub(super) struct Header {
    /// Relative, of normal components only; empty for the root itself. For whiteouts: the folder
    /// they lie in.
    pub path: PathBuf,
    pub kind: Kind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Seconds since 1970 (signed) and nanoseconds.
    pub mtime: (i64, i64),
    pub xattrs: Vec<(String, Vec<u8>)>,
}

impl Header {
    pub fn shown(&self) -> String {
        self.path.display().to_string()
    }

    pub fn read(entry: &Member, limits: &Limits) -> Result<Self, UnpackError> {
        let raw = entry.path();
        let shown = String::from_utf8_lossy(&raw).into_owned();
        if raw.len() > limits.path_bytes {
            let entry = shown.chars().take(80).collect();
            return Err(UnpackError::TooMany { entry, what: "bytes in a path", limit: limits.path_bytes as u64 });
        }
        let mut path = clean(&raw).ok_or_else(|| UnpackError::Escapes { entry: shown.clone() })?;
        let extensions = Extensions::read(entry, &shown, limits)?;
        let header = &entry.header;
        let number = |value: std::io::Result<u64>, what: &'static str| {
            let value =
                value.map_err(|e| UnpackError::Conflict { entry: shown.clone(), what: format!("{what}: {e}") })?;
            u32::try_from(value).map_err(|_| UnpackError::Conflict {
                entry: shown.clone(),
                what: format!("{what} {value} is too large"),
            })
        };
        // Some writers leave the field blank for root.
        let blank = |field: &[u8; 8]| field.iter().all(|b| matches!(b, 0 | b' '));
        let owner = |field: &[u8; 8], value, what| if blank(field) { Ok(0) } else { number(value, what) };
        let old = header.as_old();
        let uid = extensions.uid.map_or_else(|| owner(&old.uid, header.uid(), "uid"), Ok)?;
        let gid = extensions.gid.map_or_else(|| owner(&old.gid, header.gid(), "gid"), Ok)?;
        // To chown, -1 means "do not change": the file would belong to root, even with a set-uid bit.
        if uid == u32::MAX || gid == u32::MAX {
            return Err(UnpackError::Conflict { entry: shown, what: format!("owner {uid}:{gid} is too large") });
        }
        let mode =
            header.mode().map_err(|e| UnpackError::Conflict { entry: shown.clone(), what: format!("mode: {e}") })?;
        let mtime = extensions.mtime.unwrap_or_else(|| (i64::try_from(header.mtime().unwrap_or(0)).unwrap_or(0), 0));
        let mut kind = kind(entry, &path, &shown)?;
        if let Some((folder, whiteout)) = whiteout(&path) {
            // Docker has stored a second whiteout as a hard link to the first: the name makes it one, and
            // nobody looks where the link leads.
            if !matches!(kind, Kind::File | Kind::HardLink(_)) {
                return Err(UnpackError::Conflict {
                    entry: shown,
                    what: "a whiteout that is no plain file".to_owned(),
                });
            }
            (path, kind) = (folder, whiteout?);
        }
        Ok(Self { path, kind, mode: mode & 0o7777, uid, gid, mtime, xattrs: extensions.xattrs })
    }
}

fn kind(entry: &Member, path: &Path, shown: &str) -> Result<Kind, UnpackError> {
    use tar::EntryType as T;
    let target = || {
        entry.link_name().filter(|t| !t.is_empty()).ok_or_else(|| UnpackError::Conflict {
            entry: shown.to_owned(),
            what: "a link without a target".to_owned(),
        })
    };
    Ok(match entry.header.entry_type() {
        T::Regular | T::Continuous => Kind::File,
        T::Directory => Kind::Folder,
        T::Symlink => Kind::Symlink(OsString::from_vec(target()?)),
        T::Link => {
            let target = target()?;
            let shown_target = String::from_utf8_lossy(&target).into_owned();
            let path = clean(&target)
                .filter(|p| !p.as_os_str().is_empty())
                .ok_or_else(|| UnpackError::HardLink { entry: shown.to_owned(), target: shown_target })?;
            Kind::HardLink(path)
        }
        T::Fifo => Kind::Fifo,
        T::Char | T::Block if path.parent().is_some_and(|folder| folder.starts_with("dev")) => Kind::Device,
        T::Char => return Err(UnpackError::Device { entry: shown.to_owned(), kind: "character device" }),
        T::Block => return Err(UnpackError::Device { entry: shown.to_owned(), kind: "block device" }),
        other => return Err(UnpackError::UnknownType { entry: shown.to_owned(), kind: char::from(other.as_byte()) }),
    })
}

/// Splits `dir/.wh.name`; None when the name is an ordinary one.
fn whiteout(path: &Path) -> Option<(PathBuf, Result<Kind, UnpackError>)> {
    use std::os::unix::ffi::OsStrExt;
    let name = path.file_name()?.as_bytes();
    let hidden = name.strip_prefix(b".wh.")?;
    let folder = path.parent().unwrap_or_else(|| Path::new("")).to_owned();
    let kind = match hidden {
        b".wh..opq" => Ok(Kind::Opaque),
        b"" | b"." | b".." => Err(UnpackError::Escapes { entry: path.display().to_string() }),
        other => Ok(Kind::Whiteout(OsString::from_vec(other.to_vec()))),
    };
    Some((folder, kind))
}

/// The path inside the root, of normal components only; `None` if it climbs out of the root or holds a NUL. A leading
/// slash, as ko, Buildpacks and Nix write it, means the root.
fn clean(raw: &[u8]) -> Option<PathBuf> {
    use std::{ffi::OsStr, os::unix::ffi::OsStrExt};
    if raw.contains(&0) {
        return None;
    }
    let mut path = PathBuf::new();
    for part in raw.split(|b| *b == b'/') {
        match part {
            b"" | b"." => {}
            b".." => path.pop().then_some(())?,
            name => path.push(OsStr::from_bytes(name)),
        }
    }
    Some(path)
}

/// What a PAX header adds.
#[derive(Default)]
struct Extensions {
    uid: Option<u32>,
    gid: Option<u32>,
    mtime: Option<(i64, i64)>,
    xattrs: Vec<(String, Vec<u8>)>,
}

impl Extensions {
    fn read(entry: &Member, shown: &str, limits: &Limits) -> Result<Self, UnpackError> {
        let mut all = Self::default();
        let mut bytes = 0;
        for record in entry.pax() {
            let (key, value) = record.map_err(stream)?;
            let Ok(key) = std::str::from_utf8(key) else { continue };
            let conflict = |what: String| UnpackError::Conflict { entry: shown.to_owned(), what };
            let text = || std::str::from_utf8(value).map_err(|_| conflict(format!("PAX {key} is not text")));
            let parsed = |t: &str| t.parse::<u64>().map_err(|_| conflict(format!("PAX {key} {t:?} is no number")));
            let narrow = |n: u64| u32::try_from(n).map_err(|_| conflict(format!("PAX {key} {n} is too large")));
            match key {
                "uid" => all.uid = Some(narrow(parsed(text()?)?)?),
                "gid" => all.gid = Some(narrow(parsed(text()?)?)?),
                "mtime" => all.mtime = time(text()?),
                _ => {
                    let Some(name) = key.strip_prefix("SCHILY.xattr.") else { continue };
                    // Others would instruct overlayfs (trusted.*) or are the host's to give (SELinux labels).
                    let allowed = name == "security.capability" || name.starts_with("user.");
                    if allowed && bytes + name.len() + value.len() <= limits.xattr_bytes {
                        bytes += name.len() + value.len();
                        all.xattrs.push((name.to_owned(), value.to_vec()));
                    } else {
                        tracing::debug!(entry = shown, name, "skipping an extended attribute");
                    }
                }
            }
        }
        Ok(all)
    }
}

/// PAX times are decimal seconds, perhaps with a fraction.
fn time(text: &str) -> Option<(i64, i64)> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds = seconds.parse().ok()?;
    let nanos: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    Some((seconds, nanos.parse::<u32>().ok()?.into()))
}
