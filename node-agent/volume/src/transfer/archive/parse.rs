//! Decodes an archive from an untrusted stream, in bounded memory.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::str::FromStr;

use rustix::fs::Timespec;
use tar::{EntryType, Header};

use super::ArchiveError::{self, Damaged};
use super::digest::{self, is_zero};
use super::entry::{Entry, Extent, Kind, Metadata, SELINUX_LABEL, XATTR_PREFIX};
use super::{
    BLOCK_BYTES, FORMAT_NAME, FORMAT_PREFIX, LAYOUT_LABEL, MAX_DEPTH, MAX_EXTENTS, MAX_METADATA_BYTES, over_limit,
    padding, parse_trailer, read_error, refused,
};
use crate::layout::Layout;

const BAD_FIELD: ArchiveError = Damaged("a header has an invalid field");
const BAD_MAP: ArchiveError = Damaged("a sparse file has an invalid map");
/// The record sizes of tar and pax. Other programs use a power of two, or do not pad.
const DEFAULT_RECORD_BYTES: [u64; 2] = [10_240, 5_120];

/// An entry whose data is next in the stream.
pub(super) struct Parsed {
    pub entry: Entry,
    /// Where the data belongs, in the order of the stream.
    pub extents: Vec<Extent>,
    pub sparse: bool,
}

/// The pax records of one entry.
#[derive(Default)]
struct Records {
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: u64,
}

pub(super) struct Parser<'a> {
    input: &'a mut dyn Read,
    checksum: crc32fast::Hasher,
    position: u64,
    has_trailer: bool,
    has_entries: bool,
}

impl<'a> Parser<'a> {
    pub fn new(input: &'a mut dyn Read) -> Self {
        Self { input, checksum: crc32fast::Hasher::new(), position: 0, has_trailer: false, has_entries: false }
    }

    pub fn position(&self) -> u64 {
        self.position
    }

    pub fn read(&mut self, buffer: &mut [u8]) -> Result<(), ArchiveError> {
        self.input.read_exact(buffer).map_err(read_error)?;
        self.checksum.update(buffer);
        self.position += buffer.len() as u64;
        Ok(())
    }

    /// Reads the part of a file that belongs at `offset`, and returns its digest.
    pub fn read_contents(&mut self, offset: u64, buffer: &mut [u8]) -> Result<u64, ArchiveError> {
        self.input.read_exact(buffer).map_err(read_error)?;
        self.position += buffer.len() as u64;
        Ok(digest::of_archived_contents(&mut self.checksum, offset, buffer))
    }

    /// Skips the padding after the previous data.
    fn block(&mut self) -> Result<[u8; BLOCK_BYTES], ArchiveError> {
        let mut block = [0; BLOCK_BYTES];
        let skipped = padding(self.position);
        self.read(&mut block[..skipped])?;
        self.read(&mut block)?;
        Ok(block)
    }

    /// The next entry, or `None` at the end. The caller must have read all data of the previous one.
    pub(crate) fn next_entry(&mut self) -> Result<Option<Parsed>, ArchiveError> {
        let mut records = Records::default();
        loop {
            let block = self.block()?;
            if is_zero(&block) {
                if records.bytes > 0 {
                    return Err(Damaged("a header is missing"));
                }
                return if self.has_entries { Ok(None) } else { Err(ArchiveError::NoEntries) };
            }
            let header = checked(&block)?;
            match header.entry_type() {
                EntryType::XGlobalHeader => {
                    self.check_format(&header.path_bytes())?;
                    self.extension(header, &mut Records::default())?;
                }
                EntryType::XHeader => {
                    let data = self.extension(header, &mut records)?;
                    records.add(&data).ok_or(Damaged("an extended header has an invalid record"))?;
                }
                long @ (EntryType::GNULongName | EntryType::GNULongLink) => {
                    let mut text = self.extension(header, &mut records)?;
                    text.pop_if(|last| *last == 0);
                    let key = if long == EntryType::GNULongName { "path" } else { "linkpath" };
                    records.values.insert(key.into(), text);
                }
                _ => {
                    self.has_entries = true;
                    return self.entry(header, &records).map(Some);
                }
            }
        }
    }

    /// Reads to the end of the stream. Returns the tree digest, if the archive has one.
    pub fn finish(&mut self) -> Result<Option<u64>, ArchiveError> {
        if !is_zero(&self.block()?) {
            return Err(Damaged("a header is missing"));
        }
        let mut tree_digest = None;
        if self.has_trailer {
            let checksum = self.checksum.clone().finalize();
            tree_digest = Some(parse_trailer(&self.block()?, checksum).ok_or(Damaged("its checksum does not match"))?);
        }
        // tar pads an archive with zeros.
        let mut rest = Vec::new();
        let limit = MAX_METADATA_BYTES as u64;
        Read::take(&mut *self.input, limit).read_to_end(&mut rest).map_err(ArchiveError::Stream)?;
        if !rest.chunks(BLOCK_BYTES).all(is_zero) {
            return Err(Damaged("data follows its end"));
        }
        let zeros = rest.len() as u64;
        if zeros == limit || (!self.has_trailer && zeros >= record_bytes(self.position + zeros)) {
            return Err(ArchiveError::Zeroed(self.position - 2 * BLOCK_BYTES as u64));
        }
        Ok(tree_digest)
    }

    fn check_format(&mut self, name: &[u8]) -> Result<(), ArchiveError> {
        if name == FORMAT_NAME.as_bytes() {
            self.has_trailer = true;
        } else if name.starts_with(FORMAT_PREFIX.as_bytes()) {
            return Err(ArchiveError::NewerFormat);
        }
        Ok(())
    }

    fn extension(&mut self, header: &Header, records: &mut Records) -> Result<Vec<u8>, ArchiveError> {
        let size = header.entry_size().map_err(|_| BAD_FIELD)?;
        records.bytes = records.bytes.saturating_add(size);
        if records.bytes > MAX_METADATA_BYTES as u64 {
            return Err(over_limit(&header.path_bytes(), MAX_METADATA_BYTES, "bytes of extended headers"));
        }
        let mut data = vec![0; size as usize];
        self.read(&mut data)?;
        Ok(data)
    }

    fn entry(&mut self, header: &Header, records: &Records) -> Result<Parsed, ArchiveError> {
        let short_name = header.path_bytes();
        let name = records.get("GNU.sparse.name").or(records.get("path")).unwrap_or(&short_name);
        let path = normalize(name)?;
        let short_target = header.link_name_bytes().unwrap_or_default();
        let target = records.get("linkpath").unwrap_or(&short_target);
        let stored = records.number("size", header.entry_size())?;
        let sparse = records.values.keys().any(|key| key.starts_with(b"GNU.sparse."));
        let mut extents = Vec::new();
        let kind = match header.entry_type() {
            EntryType::Regular if sparse && records.get("GNU.sparse.major") == Some(b"1") => {
                let size = records.get("GNU.sparse.realsize").and_then(decimal).ok_or(BAD_MAP)?;
                extents = self.sparse_map(size, stored)?;
                Kind::File { size }
            }
            entry_type if sparse || entry_type == EntryType::GNUSparse => {
                return Err(refused(name, "its sparse format is not supported; use tar --format=posix"));
            }
            EntryType::Regular | EntryType::Continuous => {
                extents.push(Extent { offset: 0, bytes: stored });
                Kind::File { size: stored }
            }
            _ if stored != 0 => return Err(refused(name, "it has data but is not a regular file")),
            EntryType::Directory => Kind::Directory,
            EntryType::Link => Kind::HardLink(normalize(target)?),
            EntryType::Symlink => Kind::Symlink(target.to_vec()),
            EntryType::Fifo => Kind::Fifo,
            entry_type @ (EntryType::Block | EntryType::Char) => Kind::Device {
                block: entry_type == EntryType::Block,
                major: header.device_major().ok().flatten().ok_or(BAD_FIELD)?,
                minor: header.device_minor().ok().flatten().ok_or(BAD_FIELD)?,
            },
            _ => return Err(refused(name, "its type is not supported")),
        };
        let metadata = metadata(name, header, records)?;
        Ok(Parsed { entry: Entry { path, kind, metadata }, extents, sparse })
    }

    /// Decimal lines: the number of extents, then the offset and length of each.
    fn sparse_map(&mut self, size: u64, stored: u64) -> Result<Vec<Extent>, ArchiveError> {
        let start = self.position;
        let count = self.decimal_line()?;
        if count > MAX_EXTENTS as u64 {
            return Err(BAD_MAP);
        }
        let (mut extents, mut end, mut total) = (Vec::new(), 0, 0_u64);
        for _ in 0..count {
            let (offset, bytes) = (self.decimal_line()?, self.decimal_line()?);
            if offset < end || offset > size || bytes > size - offset {
                return Err(BAD_MAP);
            }
            end = offset + bytes;
            total += bytes;
            extents.push(Extent { offset, bytes });
        }
        let skipped = padding(self.position);
        self.read(&mut [0; BLOCK_BYTES][..skipped])?;
        if total.checked_add(self.position - start) == Some(stored) { Ok(extents) } else { Err(BAD_MAP) }
    }

    fn decimal_line(&mut self) -> Result<u64, ArchiveError> {
        let mut line = [0; 21];
        for length in 0..line.len() {
            self.read(&mut line[length..=length])?;
            if line[length] == b'\n' {
                return decimal(&line[..length]).ok_or(BAD_MAP);
            }
        }
        Err(BAD_MAP)
    }
}

impl Records {
    fn get(&self, key: &str) -> Option<&[u8]> {
        self.values.get(key.as_bytes()).map(Vec::as_slice)
    }

    /// The record's value if there is one, and otherwise the header's.
    fn number(&self, key: &str, in_header: io::Result<u64>) -> Result<u64, ArchiveError> {
        self.get(key).map_or(in_header.ok(), decimal).ok_or(BAD_FIELD)
    }

    /// Values may contain any byte, so records are split by their lengths.
    fn add(&mut self, mut data: &[u8]) -> Option<()> {
        while !data.is_empty() {
            let space = data.iter().position(|byte| *byte == b' ')?;
            let (record, rest) = data.split_at_checked(decimal(&data[..space])?)?;
            let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
            let equals = pair.iter().position(|byte| *byte == b'=')?;
            self.values.insert(pair[..equals].to_vec(), pair[equals + 1..].to_vec());
            data = rest;
        }
        Some(())
    }
}

/// Returns the layout of the archive's source, if it states one, and the whole stream.
pub fn peek_layout(mut input: impl Read) -> Result<(Option<Layout>, impl Read), ArchiveError> {
    let mut head = Vec::new();
    input.by_ref().take(2 * BLOCK_BYTES as u64).read_to_end(&mut head).map_err(ArchiveError::Stream)?;
    Ok((stated_layout(&head), io::Cursor::new(head).chain(input)))
}

fn stated_layout(head: &[u8]) -> Option<Layout> {
    let text = std::str::from_utf8(head).ok()?.strip_prefix(FORMAT_PREFIX)?;
    let (_, rest) = text.split_once(LAYOUT_LABEL)?;
    serde_json::from_str(rest.lines().next()?).ok()
}

/// The unit to which an archive of this length was padded.
fn record_bytes(length: u64) -> u64 {
    let default = DEFAULT_RECORD_BYTES.into_iter().find(|record| length.is_multiple_of(*record));
    // With any power of two, an archive that happens to be 1 MiB long could be nearly all padding.
    default.unwrap_or(1 << length.trailing_zeros().min(16))
}

fn checked(block: &[u8; BLOCK_BYTES]) -> Result<&Header, ArchiveError> {
    let header = Header::from_byte_slice(block);
    let mut expected = header.clone();
    expected.set_cksum();
    match (header.cksum(), expected.cksum()) {
        (Ok(found), Ok(expected)) if found == expected => Ok(header),
        _ => Err(Damaged("a header has a wrong checksum")),
    }
}

fn metadata(name: &[u8], header: &Header, records: &Records) -> Result<Metadata, ArchiveError> {
    // chown takes the highest value to mean "no change".
    let id = |id: u64| u32::try_from(id).ok().filter(|id| *id != u32::MAX).ok_or(BAD_FIELD);
    let modified = match records.get("mtime") {
        Some(text) => parse_time(text).ok_or(BAD_FIELD)?,
        None => Timespec { tv_sec: header.mtime().map_err(|_| BAD_FIELD)?.cast_signed(), tv_nsec: 0 },
    };
    let mut xattrs = BTreeMap::new();
    for (key, value) in &records.values {
        if let Some(name) = key.strip_prefix(XATTR_PREFIX).filter(|name| *name != SELINUX_LABEL) {
            xattrs.insert(unescape(name), value.clone());
        }
    }
    let has_text_acl = records.values.keys().any(|key| key.starts_with(b"SCHILY.acl."));
    if has_text_acl && !xattrs.keys().any(|name| name.starts_with(b"system.posix_acl_")) {
        return Err(refused(name, "its ACL is stored as text; use tar --xattrs --xattrs-include='*'"));
    }
    Ok(Metadata {
        mode: header.mode().map_err(|_| BAD_FIELD)? & 0o7777,
        uid: id(records.number("uid", header.uid())?)?,
        gid: id(records.number("gid", header.gid())?)?,
        modified,
        accessed: records.get("atime").and_then(parse_time).unwrap_or(modified),
        xattrs,
    })
}

fn unescape(mut name: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    loop {
        let (byte, rest) = match name {
            [b'%', b'2', b'5', rest @ ..] => (b'%', rest),
            [b'%', b'3', b'D', rest @ ..] => (b'=', rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return out,
        };
        out.push(byte);
        name = rest;
    }
}

fn decimal<T: FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn parse_time(text: &[u8]) -> Option<Timespec> {
    let text = std::str::from_utf8(text).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos: i128 = format!("{seconds}{fraction:0<9.9}").parse().ok()?;
    let tv_sec = i64::try_from(nanos.div_euclid(1_000_000_000)).ok()?;
    Some(Timespec { tv_sec, tv_nsec: nanos.rem_euclid(1_000_000_000) as _ })
}

/// A relative path without `.` or empty components.
pub(super) fn normalize(name: &[u8]) -> Result<Vec<u8>, ArchiveError> {
    let parts: Vec<&[u8]> = name.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b".")).collect();
    if name.starts_with(b"/") || parts.contains(&&b".."[..]) {
        return Err(refused(name, "its path leaves the volume"));
    }
    if parts.len() > MAX_DEPTH {
        return Err(over_limit(name, MAX_DEPTH, "directory levels"));
    }
    Ok(parts.join(&b'/'))
}
