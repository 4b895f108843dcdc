//! One member of an archive, and its headers.

use std::collections::BTreeMap;

use rustix::fs::Timespec;
use tar::{EntryType, Header};
use trellis_image::sharing::append_pax_record as record;

use super::{BLOCK_BYTES, FORMAT_NAME, LAYOUT_LABEL, PASSES_FORMAT_NAME, padding};
use crate::layout::Layout;

pub(super) const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";
/// The host's policy assigns this label, so it is neither exported nor imported.
pub(super) const SELINUX_LABEL: &[u8] = b"security.selinux";

/// A range of a file that holds data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub offset: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kind {
    Directory,
    File {
        size: u64,
    },
    /// Another name for the entry at this path.
    HardLink(Vec<u8>),
    Symlink(Vec<u8>),
    Fifo,
    Device {
        block: bool,
        major: u32,
        minor: u32,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Metadata {
    /// Permissions, with the setuid, setgid and sticky bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub modified: Timespec,
    pub accessed: Timespec,
    /// ACLs and file capabilities are among them.
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    /// Relative to the root, whose own path is empty.
    pub path: Vec<u8>,
    pub kind: Kind,
    pub metadata: Metadata,
}

impl Entry {
    /// Everything that precedes the entry's data. `sparse` lists the extents of a file with holes.
    pub fn encode(&self, sparse: Option<&[Extent]>) -> Vec<u8> {
        let mut records = self.metadata.records();
        let mut name = [b"./", &self.path[..]].concat();
        if self.kind == Kind::Directory && !self.path.is_empty() {
            name.push(b'/');
        }
        let (mut header, mut size, mut map) = (Header::new_ustar(), 0, Vec::new());
        match (&self.kind, sparse) {
            (Kind::File { size: real_size }, Some(extents)) => {
                record(&mut records, b"GNU.sparse.major", b"1");
                record(&mut records, b"GNU.sparse.minor", b"0");
                record(&mut records, b"GNU.sparse.name", &name);
                record(&mut records, b"GNU.sparse.realsize", real_size.to_string().as_bytes());
                map = sparse_map(extents, *real_size);
                size = map.len() as u64 + extents.iter().map(|extent| extent.bytes).sum::<u64>();
            }
            (Kind::File { size: real_size }, None) => size = *real_size,
            (Kind::HardLink(target), _) => link(&mut header, &mut records, &[b"./", &target[..]].concat()),
            (Kind::Symlink(target), _) => link(&mut header, &mut records, target),
            (Kind::Device { major, minor, .. }, _) => {
                // Fails only for the oldest header format.
                let _ = header.set_device_major(*major).and(header.set_device_minor(*minor));
            }
            (Kind::Directory | Kind::Fifo, _) => {}
        }
        record(&mut records, b"path", &name);
        record(&mut records, b"size", size.to_string().as_bytes());
        header.set_mode(self.metadata.mode);
        header.set_uid(self.metadata.uid.into());
        header.set_gid(self.metadata.gid.into());
        header.set_mtime(u64::try_from(self.metadata.modified.tv_sec).unwrap_or(0));
        let mut out = extension(EntryType::XHeader, "PaxHeader", &records);
        out.extend(finish(header, self.kind.entry_type(), &name, size));
        out.extend(map);
        out
    }
}

impl Kind {
    fn entry_type(&self) -> EntryType {
        match self {
            Self::Directory => EntryType::Directory,
            Self::File { .. } => EntryType::Regular,
            Self::HardLink(_) => EntryType::Link,
            Self::Symlink(_) => EntryType::Symlink,
            Self::Fifo => EntryType::Fifo,
            Self::Device { block: true, .. } => EntryType::Block,
            Self::Device { block: false, .. } => EntryType::Char,
        }
    }
}

impl Metadata {
    fn records(&self) -> Vec<u8> {
        let mut records = Vec::new();
        record(&mut records, b"uid", self.uid.to_string().as_bytes());
        record(&mut records, b"gid", self.gid.to_string().as_bytes());
        record(&mut records, b"mtime", format_time(self.modified).as_bytes());
        record(&mut records, b"atime", format_time(self.accessed).as_bytes());
        for (name, value) in &self.xattrs {
            let mut key = XATTR_PREFIX.to_vec();
            for byte in name {
                match byte {
                    b'%' => key.extend(b"%25"),
                    b'=' => key.extend(b"%3D"),
                    _ => key.push(*byte),
                }
            }
            record(&mut records, &key, value);
        }
        records
    }
}

/// The start of every archive.
pub(super) fn format_header(layout: Option<Layout>) -> Vec<u8> {
    global_header(FORMAT_NAME, layout)
}

/// The start of stored passes. It takes two blocks.
pub(super) fn passes_header(layout: Option<Layout>) -> Vec<u8> {
    global_header(PASSES_FORMAT_NAME, layout)
}

fn global_header(name: &str, layout: Option<Layout>) -> Vec<u8> {
    let mut records = Vec::new();
    let mut comment = "A Trellis volume".to_owned();
    if let Some(layout) = layout {
        comment = format!("{comment}{LAYOUT_LABEL}{}", serde_json::json!(layout));
    }
    record(&mut records, b"comment", comment.as_bytes());
    extension(EntryType::XGlobalHeader, name, &records)
}

fn extension(entry_type: EntryType, name: &str, records: &[u8]) -> Vec<u8> {
    let mut header = Header::new_ustar();
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    let mut out = finish(header, entry_type, name.as_bytes(), records.len() as u64).to_vec();
    out.extend(records);
    out.resize(out.len() + padding(records.len() as u64), 0);
    out
}

fn finish(mut header: Header, entry_type: EntryType, name: &[u8], size: u64) -> [u8; BLOCK_BYTES] {
    copy_prefix(&mut header.as_old_mut().name, name);
    header.set_entry_type(entry_type);
    header.set_size(size);
    header.set_cksum();
    *header.as_bytes()
}

fn link(header: &mut Header, records: &mut Vec<u8>, target: &[u8]) {
    copy_prefix(&mut header.as_old_mut().linkname, target);
    record(records, b"linkpath", target);
}

/// The pax record has the whole text.
fn copy_prefix(field: &mut [u8], text: &[u8]) {
    let bytes = text.len().min(field.len());
    field[..bytes].copy_from_slice(&text[..bytes]);
}

fn format_time(time: Timespec) -> String {
    let nanos = i128::from(time.tv_sec) * 1_000_000_000 + i128::from(time.tv_nsec);
    let sign = if nanos < 0 { "-" } else { "" };
    format!("{sign}{}.{:09}", nanos.abs() / 1_000_000_000, nanos.abs() % 1_000_000_000)
}

/// GNU tar sets the length of a file from a final empty extent.
fn sparse_map(extents: &[Extent], size: u64) -> Vec<u8> {
    let mut map = format!("{}\n", extents.len() + 1).into_bytes();
    for Extent { offset, bytes } in extents.iter().chain([&Extent { offset: size, bytes: 0 }]) {
        map.extend_from_slice(format!("{offset}\n{bytes}\n").as_bytes());
    }
    map.resize(map.len() + padding(map.len() as u64), 0);
    map
}
