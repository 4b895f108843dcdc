//! Reads a tar archive entry by entry, with the results of Go's `archive/tar`, which Docker and containerd use.
//!
//! The `tar` crate disagrees with Go about blank numbers, the sizes of links and PAX records, so the two can see
//! different files in one archive. It also reads extension headers of any size into memory.

mod block;
mod pax;
mod sparse;

use std::io::{self, Read, Seek, SeekFrom};

use crate::unpack::UnpackError;
use block::{BLOCK_BYTES, Block, Format};
use pax::Pax;
pub(crate) use sparse::SparseMap;

/// An entry's type flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryType {
    File,
    HardLink,
    Symlink,
    CharDevice,
    BlockDevice,
    Directory,
    Fifo,
    /// PAX records for the whole archive. Go does not apply them.
    GlobalHeader,
    Other(u8),
}

impl EntryType {
    fn new(flag: u8, path: &[u8]) -> Self {
        match flag {
            0 if path.ends_with(b"/") => Self::Directory,
            0 | b'0' | b'7' | b'S' => Self::File,
            b'1' => Self::HardLink,
            b'2' => Self::Symlink,
            b'3' => Self::CharDevice,
            b'4' => Self::BlockDevice,
            b'5' => Self::Directory,
            b'6' => Self::Fifo,
            b'g' => Self::GlobalHeader,
            other => Self::Other(other),
        }
    }

    /// The other types have none, whatever size their header states.
    fn has_content(self) -> bool {
        matches!(self, Self::File | Self::GlobalHeader | Self::Other(_))
    }
}

/// A header, merged with the extension headers before it. A number that does not parse is `None`.
#[derive(Debug)]
pub struct Member {
    pub(crate) kind: EntryType,
    pub path: Vec<u8>,
    pub link_target: Vec<u8>,
    pub mode: Option<i64>,
    pub uid: Option<i64>,
    pub gid: Option<i64>,
    /// Seconds since 1970 and nanoseconds.
    pub mtime: Option<(i64, i64)>,
    /// Major and minor number.
    pub device: Option<(i64, i64)>,
    /// Names and values.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// Bytes of content in the archive.
    pub size: u64,
    /// Where the content begins in the archive.
    pub offset: u64,
    /// Where the content belongs, if the file has holes.
    pub(crate) sparse: Option<SparseMap>,
}

/// The extension headers before an entry. A second one of a kind replaces the first.
#[derive(Default)]
struct Extensions {
    long_name: Vec<u8>,
    long_link: Vec<u8>,
    pax: Pax,
}

/// The members of an archive. Reading from it gives the current member's content.
pub struct Members<R> {
    source: R,
    /// Returns how many bytes it skipped.
    skip: fn(&mut R, u64) -> io::Result<u64>,
    extension_bytes: u64,
    position: u64,
    /// Content of the current member that was not read yet, and what fills its last block.
    left: u64,
    padding: u64,
}

impl<R: Read> Members<R> {
    /// Reads a stream. No extension header or sparse map may be larger than `extension_bytes`.
    pub fn new(source: R, extension_bytes: u64) -> Self {
        let skip = |source: &mut R, bytes: u64| io::copy(&mut source.take(bytes), &mut io::sink());
        Self { source, skip, extension_bytes, position: 0, left: 0, padding: 0 }
    }

    /// Skips contents by seeking.
    pub fn seeking(source: R, extension_bytes: u64) -> Self
    where
        R: Seek,
    {
        let skip = |source: &mut R, bytes: u64| {
            let distance = i64::try_from(bytes).map_err(io::Error::other)?;
            source.seek(SeekFrom::Current(distance)).map(|_| bytes)
        };
        Self { skip, ..Self::new(source, extension_bytes) }
    }

    /// The next member; `None` at the end of the archive.
    #[expect(clippy::should_implement_trait, reason = "the content is read between two calls")]
    pub fn next(&mut self) -> Result<Option<Member>, UnpackError> {
        let mut extensions = Extensions::default();
        while let Some(header) = self.header().map_err(UnpackError::Stream)? {
            match header.type_flag() {
                b'L' => extensions.long_name = block::text(&self.extension(&header)?).to_vec(),
                b'K' => extensions.long_link = block::text(&self.extension(&header)?).to_vec(),
                b'x' | b'g' => {
                    let records = Pax::parse(&self.extension(&header)?);
                    extensions.pax = records.ok_or_else(|| invalid(&header.path(), "PAX record"))?;
                    if header.type_flag() == b'g' {
                        return Ok(Some(self.describe(&header, Extensions::default())));
                    }
                }
                _ => return self.member(&header, extensions).map(Some),
            }
        }
        Ok(None)
    }

    /// The end marker may be missing, and so may the padding of the last file: `umoci insert` omits both.
    fn header(&mut self) -> io::Result<Option<Block>> {
        let rest = self.left + self.padding;
        if rest > 0 && (self.skip)(&mut self.source, rest)? < self.left {
            return Err(truncated());
        }
        self.position += rest;
        (self.left, self.padding) = (0, 0);
        let Some(header) = self.block()? else { return Ok(None) };
        if header.is_zero() {
            return match self.block() {
                Ok(Some(next)) if !next.is_zero() => Err(io::Error::other("data follows an empty header")),
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
                _ => Ok(None),
            };
        }
        if !header.has_valid_checksum() {
            return Err(io::Error::other("a header's checksum is wrong"));
        }
        Ok(Some(header))
    }

    /// `None` if the source has ended.
    fn block(&mut self) -> io::Result<Option<Block>> {
        let mut block = Block([0; BLOCK_BYTES as usize]);
        let mut read = 0;
        while read < block.0.len() {
            match self.source.read(&mut block.0[read..]) {
                Ok(0) if read == 0 => return Ok(None),
                Ok(0) => return Err(truncated()),
                Ok(n) => read += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        self.position += BLOCK_BYTES;
        Ok(Some(block))
    }

    fn extension(&mut self, header: &Block) -> Result<Vec<u8>, UnpackError> {
        let path = header.path();
        let size = self.expect_content(&path, header.size())?;
        self.check_extension_size(&path, size)?;
        let mut bytes = Vec::new();
        self.read_to_end(&mut bytes).map_err(UnpackError::Stream)?;
        Ok(bytes)
    }

    fn check_extension_size(&self, path: &[u8], size: u64) -> Result<(), UnpackError> {
        let limit = self.extension_bytes;
        if size > limit {
            return Err(UnpackError::TooMany { entry: shown(path), what: "bytes in an extension header", limit });
        }
        Ok(())
    }

    /// The member without its content.
    fn describe(&self, header: &Block, extensions: Extensions) -> Member {
        let Extensions { long_name, long_link, pax } = extensions;
        let name = |long: Vec<u8>, key| match long.is_empty() {
            true => pax.get(key).map(<[u8]>::to_vec),
            false => Some(long),
        };
        let path = name(long_name, "path").unwrap_or_else(|| header.path());
        Member {
            kind: EntryType::new(header.type_flag(), &path),
            path,
            link_target: name(long_link, "linkpath").unwrap_or_else(|| header.link_target().to_vec()),
            mode: header.mode(),
            uid: pax.get("uid").map_or(header.uid(), pax::decimal),
            gid: pax.get("gid").map_or(header.gid(), pax::decimal),
            mtime: pax.get("mtime").and_then(pax::time).or(header.mtime().map(|seconds| (seconds, 0))),
            device: header.device(),
            xattrs: pax.xattrs(),
            size: 0,
            offset: self.position,
            sparse: None,
        }
    }

    fn member(&mut self, header: &Block, extensions: Extensions) -> Result<Member, UnpackError> {
        let size = extensions.pax.get("size").map_or(header.size(), pax::decimal);
        let pax_sparse = sparse::PaxSparse::find(&extensions.pax, size);
        let mut member = self.describe(header, extensions);
        if !member.kind.has_content() {
            return Ok(member);
        }
        if header.type_flag() == b'S' {
            member.sparse = Some(self.gnu_sparse_map(&member.path, header)?);
        }
        self.expect_content(&member.path, size)?;
        if let Some(sparse) = pax_sparse.filter(|_| member.sparse.is_none()) {
            member.path = sparse.name.clone().unwrap_or(member.path);
            member.sparse = Some(self.pax_sparse_map(&member.path, sparse)?);
        }
        (member.size, member.offset) = (self.left, self.position);
        if member.sparse.as_ref().is_some_and(|map| map.data_bytes() != member.size) {
            return Err(invalid(&member.path, "sparse map"));
        }
        Ok(member)
    }

    fn expect_content(&mut self, path: &[u8], size: Option<i64>) -> Result<u64, UnpackError> {
        let size = size.and_then(|size| u64::try_from(size).ok());
        let fits = |size: &u64| self.position.checked_add(size + BLOCK_BYTES).is_some_and(|end| end <= i64::MAX as u64);
        let size = size.filter(fits).ok_or_else(|| invalid(path, "size"))?;
        (self.left, self.padding) = (size, size.next_multiple_of(BLOCK_BYTES) - size);
        Ok(size)
    }
}

impl<R: Read> Read for Members<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
        if wanted == 0 {
            return Ok(0);
        }
        let n = self.source.read(&mut buffer[..wanted])?;
        if n == 0 {
            return Err(truncated());
        }
        self.left -= n as u64;
        self.position += n as u64;
        Ok(n)
    }
}

fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the archive ends within an entry")
}

pub(crate) fn invalid(path: &[u8], field: &str) -> UnpackError {
    UnpackError::Conflict { entry: shown(path), what: format!("invalid {field}") }
}

/// A path for an error message.
pub(crate) fn shown(path: &[u8]) -> String {
    String::from_utf8_lossy(path).chars().take(200).collect()
}
