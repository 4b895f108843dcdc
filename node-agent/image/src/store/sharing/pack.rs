//! Writes an unpacked layer as a tar archive that unpacks to the same tree.
//!
//! The archive is canonical: equal trees give equal bytes, so its hash identifies the tree. Nodes compare these hashes,
//! and the format must not change.

use std::{
    collections::{HashMap, HashSet, hash_map::Entry},
    ffi::OsStr,
    fs::{self, File, Metadata},
    io::{self, Read, Write},
    os::unix::{
        ffi::{OsStrExt, OsStringExt},
        fs::{FileTypeExt, MetadataExt},
    },
    path::{Path, PathBuf},
};

use rustix::io::Errno;
use tar::{EntryType, Header};

use super::pax::append_pax_record;
use crate::unpack::is_allowed_xattr;

const BLOCK_BYTES: usize = 512;
const NAME_FIELD_BYTES: usize = 100;
/// Linux's limit for one attribute's value, and for the list of names.
const XATTR_BYTES: usize = 64 << 10;
const BUFFER_BYTES: usize = 128 << 10;
const OPAQUE: &[u8] = b"trusted.overlay.opaque";

type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// `implied` are the directories that the original archive had no entry for. This one has none either.
pub(super) fn pack(root: &Path, implied: &[String], out: &mut dyn Write) -> io::Result<()> {
    let implied: HashSet<&Path> = implied.iter().map(Path::new).chain([Path::new("")]).collect();
    let mut packer = Packer { out, links: HashMap::new(), buffer: vec![0; BUFFER_BYTES] };
    let mut pending = vec![PathBuf::new()];
    while let Some(path) = pending.pop() {
        let on_disk = root.join(&path);
        let metadata = fs::symlink_metadata(&on_disk)?;
        if metadata.file_type().is_char_device() && metadata.rdev() == 0 {
            let name = [b".wh.", path.file_name().unwrap_or_default().as_bytes()].concat();
            packer.marker(&path.with_file_name(OsStr::from_bytes(&name)))?;
            continue;
        }
        let xattrs = xattrs(&on_disk)?;
        if !metadata.is_dir() || !implied.contains(path.as_path()) {
            packer.entry(&path, &on_disk, &metadata, &xattrs)?;
        }
        if metadata.is_dir() {
            if xattrs.iter().any(|(name, value)| name == OPAQUE && value == b"y") {
                packer.marker(&path.join(".wh..wh..opq"))?;
            }
            let names = fs::read_dir(&on_disk)?.map(|child| Ok(child?.file_name()));
            let mut names = names.collect::<io::Result<Vec<_>>>()?;
            names.sort_unstable();
            pending.extend(names.into_iter().rev().map(|name| path.join(name)));
        }
    }
    packer.out.write_all(&[0; 2 * BLOCK_BYTES])
}

struct Packer<'a> {
    out: &'a mut dyn Write,
    /// The first path of each inode that has several.
    links: HashMap<u64, PathBuf>,
    buffer: Vec<u8>,
}

impl Packer<'_> {
    /// An empty file whose name is all that counts.
    fn marker(&mut self, path: &Path) -> io::Result<()> {
        self.header(blank(EntryType::Regular), path, &[], Vec::new())
    }

    fn entry(&mut self, path: &Path, on_disk: &Path, metadata: &Metadata, xattrs: &Xattrs) -> io::Result<()> {
        let kind = metadata.file_type();
        let mut header = blank(EntryType::Regular);
        header.set_mode(metadata.mode() & 0o7777);
        header.set_uid(metadata.uid().into());
        header.set_gid(metadata.gid().into());
        let mut records = Vec::new();
        match (u64::try_from(metadata.mtime()), metadata.mtime_nsec()) {
            (Ok(seconds), 0) => header.set_mtime(seconds),
            (_, nanos) => {
                append_pax_record(&mut records, b"mtime", format!("{}.{nanos:09}", metadata.mtime()).as_bytes())
            }
        }
        for (name, value) in xattrs.iter().filter(|(name, _)| is_allowed_xattr(name)) {
            append_pax_record(&mut records, &[b"SCHILY.xattr.", &name[..]].concat(), value);
        }
        let (entry_type, target) = match self.earlier_name(path, metadata) {
            Some(first) => (EntryType::Link, first.into_os_string().into_vec()),
            None if kind.is_dir() => (EntryType::Directory, Vec::new()),
            None if kind.is_symlink() => (EntryType::Symlink, fs::read_link(on_disk)?.into_os_string().into_vec()),
            None if kind.is_fifo() => (EntryType::Fifo, Vec::new()),
            None if kind.is_char_device() => {
                header.set_device_major(rustix::fs::major(metadata.rdev()))?;
                header.set_device_minor(rustix::fs::minor(metadata.rdev()))?;
                (EntryType::Char, Vec::new())
            }
            None if kind.is_file() => {
                header.set_size(metadata.len());
                self.header(header, path, &[], records)?;
                return self.contents(on_disk, metadata.len());
            }
            None => return Err(io::Error::other(format!("{} has a type that layers cannot hold", path.display()))),
        };
        header.set_entry_type(entry_type);
        self.header(header, path, &target, records)
    }

    fn earlier_name(&mut self, path: &Path, metadata: &Metadata) -> Option<PathBuf> {
        if metadata.is_dir() || metadata.nlink() < 2 {
            return None;
        }
        match self.links.entry(metadata.ino()) {
            Entry::Occupied(first) => Some(first.get().clone()),
            Entry::Vacant(slot) => {
                slot.insert(path.to_owned());
                None
            }
        }
    }

    /// The `tar` crate's setters would normalize a link's target.
    fn header(&mut self, mut header: Header, path: &Path, target: &[u8], mut records: Vec<u8>) -> io::Result<()> {
        // With the prefix, no archive begins like a compressed one.
        let path = [b"./", path.as_os_str().as_bytes()].concat();
        let fields = header.as_old_mut();
        for (key, value, field) in [("path", &path[..], &mut fields.name), ("linkpath", target, &mut fields.linkname)] {
            if value.len() > NAME_FIELD_BYTES {
                append_pax_record(&mut records, key.as_bytes(), value);
            }
            let length = value.len().min(NAME_FIELD_BYTES);
            field[..length].copy_from_slice(&value[..length]);
        }
        if !records.is_empty() {
            let mut extension = blank(EntryType::XHeader);
            extension.as_old_mut().name[..3].copy_from_slice(b"pax");
            extension.set_size(records.len() as u64);
            extension.set_cksum();
            self.out.write_all(extension.as_bytes())?;
            self.out.write_all(&records)?;
            self.pad(records.len() as u64)?;
        }
        header.set_cksum();
        self.out.write_all(header.as_bytes())
    }

    fn contents(&mut self, on_disk: &Path, bytes: u64) -> io::Result<()> {
        let (mut file, mut left) = (File::open(on_disk)?, bytes);
        while left > 0 {
            let piece = &mut self.buffer[..left.min(BUFFER_BYTES as u64) as usize];
            file.read_exact(piece)?;
            self.out.write_all(piece)?;
            left -= piece.len() as u64;
        }
        self.pad(bytes)
    }

    fn pad(&mut self, bytes: u64) -> io::Result<()> {
        self.out.write_all(&[0; BLOCK_BYTES][..(bytes.wrapping_neg() % BLOCK_BYTES as u64) as usize])
    }
}

fn blank(entry_type: EntryType) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(entry_type);
    header.set_mode(0);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    header.set_mtime(0);
    header
}

/// Sorted by name.
fn xattrs(path: &Path) -> io::Result<Xattrs> {
    // No name fits in one byte. Most files have no attributes, and need no buffers.
    match rustix::fs::llistxattr(path, &mut [0_u8; 1][..]) {
        Ok(_) | Err(Errno::NOTSUP) => return Ok(Vec::new()),
        Err(Errno::RANGE) => {}
        Err(error) => return Err(error.into()),
    }
    let (mut names, mut value) = (vec![0_u8; XATTR_BYTES], vec![0_u8; XATTR_BYTES]);
    let listed = rustix::fs::llistxattr(path, &mut names[..])?;
    let mut all = Vec::new();
    for name in names[..listed].split(|byte| *byte == 0).filter(|name| is_allowed_xattr(name) || *name == OPAQUE) {
        let length = rustix::fs::lgetxattr(path, name, &mut value[..])?;
        all.push((name.to_vec(), value[..length].to_vec()));
    }
    all.sort_unstable();
    Ok(all)
}
