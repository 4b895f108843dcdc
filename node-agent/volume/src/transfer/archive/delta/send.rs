//! The source's side. It remembers a fingerprint of each block that it has sent, and needs no disk space.

use std::collections::HashMap;
use std::io::{self, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, Tag, UnboundKey};
use ring::error::Unspecified;
use trellis_proto::pki::Key;

use super::Frame;
use crate::layout::Layout;
use crate::transfer::archive::changes::{FILE_OVERHEAD_BYTES, Found, MAX_TABLE_BYTES, Pass, Stamp};
use crate::transfer::archive::entry::{Extent, format_header};
use crate::transfer::archive::pack::{Reference, pack_listing};
use crate::transfer::archive::scan::{Inode, pieces};
use crate::transfer::archive::walk::walk;
use crate::transfer::archive::{ArchiveError, BUFFER_BYTES, Summary, digest, file_error, over_limit, shown};

struct Block {
    extent: Extent,
    fingerprint: Tag,
}

/// What the target has of a file.
struct Sent {
    reference: Reference,
    /// `None` if only the fingerprints can tell whether the file has changed.
    stamp: Option<Stamp>,
    blocks: Vec<Block>,
}

/// It cannot be used after an error.
pub(crate) struct Sender {
    /// Until the first pass has sent it.
    header: Option<Vec<u8>>,
    /// Those that the current pass has visited.
    files: HashMap<Inode, Sent>,
    unseen: HashMap<Inode, Sent>,
    table_bytes: usize,
    last_id: u64,
    key: LessSafeKey,
    is_cancelled: Box<dyn Fn() -> bool + Send>,
}

impl Sender {
    pub fn new(layout: Option<Layout>, is_cancelled: Box<dyn Fn() -> bool + Send>) -> Result<Self, ArchiveError> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, Key::generate().as_bytes()).map_err(fingerprint_error)?;
        Ok(Self {
            header: Some(format_header(layout)),
            files: HashMap::new(),
            unseen: HashMap::new(),
            table_bytes: 0,
            last_id: 0,
            key: LessSafeKey::new(key),
            is_cancelled,
        })
    }

    /// Sends what has changed in a tree that is in use.
    pub fn precopy(&mut self, pass: &Pass<'_>, out: &mut dyn Write) -> Result<(), ArchiveError> {
        self.begin_pass(out)?;
        if pass.visit(&mut |found| self.visit(found, Some(pass), out))? {
            self.remove_unseen(out)?;
        }
        Frame::Sync.write(out)
    }

    /// Sends the rest. Nothing may write to the tree meanwhile.
    pub fn finish(mut self, root: &Path, out: &mut dyn Write) -> Result<Summary, ArchiveError> {
        self.begin_pass(out)?;
        walk(root, &mut |node| Found::open(node)?.map_or(Ok(()), |found| self.visit(&found, None, out)))?;
        self.remove_unseen(out)?;
        Frame::Listing.write(out)?;
        pack_listing(root, &|inode| Some(self.files.get(&inode)?.reference), out)
    }

    fn begin_pass(&mut self, out: &mut dyn Write) -> Result<(), ArchiveError> {
        self.unseen.extend(self.files.drain());
        self.table_bytes = 0;
        let Some(header) = self.header.take() else { return Ok(()) };
        Frame::Begin { bytes: header.len() as u64 }.write(out)?;
        out.write_all(&header).map_err(ArchiveError::Stream)
    }

    fn remove_unseen(&mut self, out: &mut dyn Write) -> Result<(), ArchiveError> {
        self.unseen.drain().try_for_each(|(_, sent)| Frame::Remove { id: sent.reference.id }.write(out))
    }

    /// `pass` is `None` in the last one.
    fn visit(&mut self, found: &Found<'_>, pass: Option<&Pass<'_>>, out: &mut dyn Write) -> Result<(), ArchiveError> {
        if self.files.contains_key(&found.inode) {
            return Ok(());
        }
        let extents = || pieces(&found.extents, BUFFER_BYTES as u64);
        self.table_bytes += FILE_OVERHEAD_BYTES + extents().count() * size_of::<Block>();
        if self.table_bytes > MAX_TABLE_BYTES {
            return Err(over_limit(found.path, MAX_TABLE_BYTES, "bytes for the fingerprints of a move"));
        }
        let mut sent = self.unseen.remove(&found.inode).unwrap_or_else(|| {
            self.last_id += 1;
            Sent { reference: Reference { id: self.last_id, digest: 0 }, stamp: None, blocks: Vec::new() }
        });
        if sent.stamp != Some(found.stamp) || !extents().eq(sent.blocks.iter().map(|block| block.extent)) {
            sent.stamp = pass.and_then(|pass| pass.settle(found));
            if !self.send_changes(found, &mut sent, out)? {
                if pass.is_none() {
                    return Err(ArchiveError::Changed { path: shown(found.path) });
                }
                sent.stamp = None;
            }
        }
        self.files.insert(found.inode, sent);
        Ok(())
    }

    /// Returns false if the file ended early. The target then has zeros for the rest.
    fn send_changes(&self, found: &Found<'_>, sent: &mut Sent, out: &mut dyn Write) -> Result<bool, ArchiveError> {
        let size = found.stamp.size;
        Frame::File { id: sent.reference.id, size }.write(out)?;
        let is_sparse = found.extents.iter().map(|extent| extent.bytes).sum::<u64>() < size;
        let mut old = std::mem::take(&mut sent.blocks).into_iter().peekable();
        let mut buffer = vec![0; size.min(BUFFER_BYTES as u64) as usize];
        let mut is_whole = true;
        sent.reference.digest = 0;
        for extent in pieces(&found.extents, BUFFER_BYTES as u64) {
            if (self.is_cancelled)() {
                return Err(ArchiveError::Stream(io::ErrorKind::BrokenPipe.into()));
            }
            let data = &mut buffer[..extent.bytes as usize];
            match found.file.read_exact_at(data, extent.offset) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    is_whole = false;
                    break;
                }
                read => read.map_err(file_error("read", found.path))?,
            }
            let end = extent.offset + extent.bytes;
            while let Some(gone) = old.next_if(|block| block.extent.offset < end && block.extent != extent) {
                Frame::Hole(gone.extent).write(out)?;
            }
            let fingerprint = self.fingerprint(data)?;
            sent.blocks.push(Block { extent, fingerprint });
            sent.reference.digest = sent.reference.digest.wrapping_add(digest::of_contents(extent.offset, data));
            let before = old.next_if(|block| block.extent == extent);
            if before.is_some_and(|block| block.fingerprint.as_ref() == fingerprint.as_ref()) {
                continue;
            }
            if is_sparse && data.chunks(digest::PAGE_BYTES).all(digest::is_zero) {
                Frame::Hole(extent).write(out)?;
            } else {
                Frame::Data(extent).write(out)?;
                out.write_all(data).map_err(ArchiveError::Stream)?;
            }
        }
        old.try_for_each(|gone| Frame::Hole(gone.extent).write(out))?;
        Ok(is_whole)
    }

    /// Poly1305 as a keyed hash: several times faster than SHA-256, and unlike a CRC not blind to pages that hold their
    /// own CRC. The nonce can repeat because the tag never leaves this process. As associated data, the block is
    /// neither copied nor encrypted.
    fn fingerprint(&self, data: &[u8]) -> Result<Tag, ArchiveError> {
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        self.key.seal_in_place_separate_tag(nonce, Aad::from(data), &mut []).map_err(fingerprint_error)
    }
}

fn fingerprint_error(_: Unspecified) -> ArchiveError {
    file_error("fingerprint", b"")(io::ErrorKind::InvalidInput)
}
