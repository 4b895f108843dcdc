//! The parser for `/proc/PID/mountinfo`; see proc_pid_mountinfo(5).
//!
//! The `procfs` crate leaves the escapes in paths, and fails if any path is not UTF-8.
//!
//! The file is bytes, not text: one mount point that is not UTF-8 must not hide the others.

use std::borrow::Cow;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::{fs, io};

/// The calling process's table, for error messages.
pub const OWN_PATH: &str = "/proc/self/mountinfo";

/// One line of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mount {
    /// The ID that `statx` and `/proc/PID/fdinfo` report.
    pub id: u64,
    /// The directory of the file system that is mounted: `/`, except for a bind mount.
    pub root: PathBuf,
    /// Relative to the process's root directory.
    pub mount_point: PathBuf,
    /// Whether mounts below it propagate to a peer group.
    pub is_shared: bool,
    /// For example `ext4` or `cgroup2`.
    pub fs_type: String,
    /// The device, or whatever else was passed to `mount`. It may be empty.
    pub source: PathBuf,
    /// The superblock's options, such as `rw,memory`. Escapes remain, so that every comma is a separator.
    pub super_options: String,
}

/// The content of a `mountinfo` file.
#[derive(Clone, Debug, Default)]
pub struct MountTable(Vec<u8>);

impl MountTable {
    /// Wraps content that was read elsewhere.
    pub fn new(content: impl Into<Vec<u8>>) -> Self {
        Self(content.into())
    }

    /// Reads the calling process's table.
    pub fn own() -> io::Result<Self> {
        fs::read(OWN_PATH).map(Self)
    }

    /// Reads the table of a process or thread.
    pub fn of(pid: i32) -> io::Result<Self> {
        fs::read(format!("/proc/{pid}/mountinfo")).map(Self)
    }

    /// The mounts in the kernel's order. Malformed lines are skipped.
    pub fn mounts(&self) -> impl Iterator<Item = Mount> {
        self.lines().filter_map(parse_line)
    }

    /// Parses only the line with this ID.
    pub fn by_id(&self, id: u64) -> Option<Mount> {
        let prefix = format!("{id} ");
        self.lines().find(|line| line.starts_with(prefix.as_bytes())).and_then(parse_line)
    }

    /// The lines that have `text` in any field, including an overlay's layers, as the kernel wrote them.
    pub fn lines_mentioning(&self, text: &str) -> impl Iterator<Item = Cow<'_, str>> {
        let mentions = move |line: &&[u8]| String::from_utf8_lossy(&unescape(line)).contains(text);
        self.lines().filter(mentions).map(String::from_utf8_lossy)
    }

    fn lines(&self) -> impl Iterator<Item = &[u8]> {
        self.0.split(|byte| *byte == b'\n')
    }
}

fn parse_line(line: &[u8]) -> Option<Mount> {
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let [id, _parent, _device, root, mount_point, _options, rest @ ..] = fields.as_slice() else { return None };
    let separator = rest.iter().position(|field| *field == b"-")?;
    let (optional_fields, [_, fs_type, source, super_options, ..]) = rest.split_at(separator) else { return None };
    let path = |field: &[u8]| PathBuf::from(OsString::from_vec(unescape(field)));
    Some(Mount {
        id: str::from_utf8(id).ok()?.parse().ok()?,
        root: path(root),
        mount_point: path(mount_point),
        is_shared: optional_fields.iter().any(|field| field.starts_with(b"shared:")),
        fs_type: String::from_utf8_lossy(fs_type).into_owned(),
        source: path(source),
        super_options: String::from_utf8_lossy(super_options).into_owned(),
    })
}

/// The kernel writes space, tab, newline and backslash as a backslash and three octal digits.
fn unescape(mut escaped: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(escaped.len());
    loop {
        let (byte, rest) = match escaped {
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                ((high - b'0') * 64 + (middle - b'0') * 8 + (low - b'0'), rest)
            }
            [byte, rest @ ..] => (*byte, rest),
            [] => return bytes,
        };
        bytes.push(byte);
        escaped = rest;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::ffi::OsStrExt as _;
    use std::path::Path;

    use super::*;

    const TABLE: &[u8] = b"\
36 35 98:0 /a\\011b /with\\040space rw,noatime master:1 shared:2 - ext4 /dev/loop3 rw,errors=continue
3 35 0:40 / /caf\xe9 rw master:1 - tmpfs  rw
37 35 0:41 / /truncated rw - tmpfs
38 35 0:42 / /a\\040-\\040b rw - overlay - rw,upperdir=/my\\040lab/a\\054b
";

    #[test]
    fn every_field_is_parsed() {
        let expected = Mount {
            id: 36,
            root: "/a\tb".into(),
            mount_point: "/with space".into(),
            is_shared: true,
            fs_type: "ext4".into(),
            source: "/dev/loop3".into(),
            super_options: "rw,errors=continue".into(),
        };
        assert_eq!(MountTable::new(TABLE).by_id(36), Some(expected));
    }

    #[test]
    fn unusual_paths_and_sources_are_kept_and_malformed_lines_are_skipped() {
        let table = MountTable::new(TABLE);
        assert_eq!(table.mounts().map(|mount| mount.id).collect::<Vec<_>>(), [36, 3, 38]);
        let latin1 = table.by_id(3).unwrap();
        assert_eq!(latin1.mount_point.as_os_str().as_bytes(), b"/caf\xe9");
        assert_eq!((latin1.is_shared, latin1.source.as_path(), &*latin1.super_options), (false, Path::new(""), "rw"));
        let dashes = table.by_id(38).unwrap();
        assert_eq!((dashes.mount_point.as_path(), dashes.source.as_path()), (Path::new("/a - b"), Path::new("-")));
        assert_eq!(dashes.super_options, r"rw,upperdir=/my\040lab/a\054b");
    }

    #[test]
    fn only_three_octal_digits_are_an_escape() {
        assert_eq!(unescape(br"\040\011\012\134040\377"), b" \t\n\\040\xff");
        for literal in [r"\", r"\04", r"\089", r"\400", r"\+12"] {
            assert_eq!(unescape(literal.as_bytes()), literal.as_bytes());
        }
    }

    #[test]
    fn a_path_is_found_in_escaped_options() {
        let table = MountTable::new(TABLE);
        let found: Vec<_> = table.lines_mentioning("/my lab/").collect();
        assert!(matches!(found.as_slice(), [line] if line.starts_with("38 ")), "{found:?}");
    }

    #[test]
    fn the_kernels_table_has_a_root() {
        assert!(MountTable::own().unwrap().mounts().any(|mount| mount.mount_point == Path::new("/")));
    }
}
