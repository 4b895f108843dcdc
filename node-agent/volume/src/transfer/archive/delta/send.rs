//! The source's side. It remembers a fingerprint of each block that it has sent, and needs no disk space.

mod last_pass;

use std::collections::HashMap;
use std::io::Write;
use std::path::Path;

pub(crate) use self::last_pass::Preface;
use super::blocks::{Block, Differ, Target};
use super::{Frame, MAX_PREFACE_FRAMES};
use crate::layout::Layout;
use crate::transfer::archive::changes::{FILE_OVERHEAD_BYTES, Found, MAX_TABLE_BYTES, Pass, Stamp};
use crate::transfer::archive::entry::format_header;
use crate::transfer::archive::pack::{Reference, pack_listing};
use crate::transfer::archive::scan::{Inode, pieces};
use crate::transfer::archive::walk::{Node, walk};
use crate::transfer::archive::{ArchiveError, BUFFER_BYTES, Summary, over_limit, shown};

/// Opening a file takes about as long as reading this much.
const OPEN_COST_BYTES: u64 = 32 << 10;

/// What the target has of a file.
struct Sent {
    reference: Reference,
    /// `None` if only the fingerprints can tell whether the file has changed.
    stamp: Option<Stamp>,
    blocks: Vec<Block>,
    /// The target once had data where it now has none.
    has_lost_blocks: bool,
    /// As of the stamp.
    may_have_xattrs: bool,
}

impl Sent {
    fn new(id: u64) -> Self {
        let reference = Reference { id, digest: 0 };
        Self { reference, stamp: None, blocks: Vec::new(), has_lost_blocks: false, may_have_xattrs: true }
    }

    fn bytes(&self) -> u64 {
        self.blocks.iter().map(|block| block.extent.bytes).sum()
    }

    /// Whether the file is unchanged, as far as that can be told without opening it. A write that was in progress may
    /// have filled a hole since.
    fn is_current(&self, node: &Node<'_>) -> bool {
        let stamp = Stamp::of(&node.stat);
        self.stamp == Some(stamp) && self.bytes() == stamp.size
    }

    fn matches(&self, found: &Found<'_>) -> bool {
        let sent = self.blocks.iter().map(|block| block.extent);
        self.stamp == Some(found.stamp) && pieces(&found.extents, BUFFER_BYTES as u64).eq(sent)
    }
}

/// The memory that a file takes in the table.
fn table_bytes(blocks: usize) -> usize {
    FILE_OVERHEAD_BYTES + blocks * size_of::<Block>()
}

enum Purpose {
    /// With the header, until the first pass has sent it.
    Move(Option<Vec<u8>>),
    /// With the numbers of the files that were removed.
    Backup(Vec<u64>),
}

/// It cannot be used after an error, except one of [`Self::last_pass`].
pub(crate) struct Sender {
    purpose: Purpose,
    /// Those that the current pass has visited.
    files: HashMap<Inode, Sent>,
    unseen: HashMap<Inode, Sent>,
    table_bytes: usize,
    max_table_bytes: usize,
    last_id: u64,
    work_bytes: u64,
    differ: Differ,
}

impl Sender {
    /// It ends with [`Self::finish`].
    pub fn for_move(layout: Option<Layout>) -> Result<Self, ArchiveError> {
        Self::new(Purpose::Move(Some(format_header(layout))))
    }

    /// It ends with [`Self::last_pass`], which also sends the files that were too many to remember.
    pub fn for_backup() -> Result<Self, ArchiveError> {
        Self::new(Purpose::Backup(Vec::new()))
    }

    fn new(purpose: Purpose) -> Result<Self, ArchiveError> {
        Ok(Self {
            purpose,
            files: HashMap::new(),
            unseen: HashMap::new(),
            table_bytes: 0,
            max_table_bytes: MAX_TABLE_BYTES,
            last_id: 0,
            work_bytes: 0,
            differ: Differ::new()?,
        })
    }

    #[cfg(test)]
    pub fn limit_table(&mut self, bytes: usize) {
        self.max_table_bytes = bytes;
    }

    /// The work of the latest pass, as bytes read.
    pub fn work_bytes(&self) -> u64 {
        self.work_bytes
    }

    /// The work of the next pass if nothing changes.
    pub fn unsettled_bytes(&self) -> u64 {
        self.files.values().filter(|sent| sent.stamp.is_none()).map(|sent| OPEN_COST_BYTES + sent.bytes()).sum()
    }

    /// Sends what has changed in a tree that is in use.
    pub fn precopy(
        &mut self,
        pass: &Pass<'_>,
        out: &mut dyn Write,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), ArchiveError> {
        self.begin_pass(out)?;
        let mut target = Target { out: &mut *out, is_cancelled };
        if pass.visit_nodes(&mut |node| self.visit(node, Some(pass), &mut target))? {
            self.remove_unseen(out)?;
        }
        Frame::Sync.write(out)
    }

    /// Sends the rest of a move. Nothing may write to the tree meanwhile.
    pub fn finish(
        mut self,
        root: &Path,
        out: &mut dyn Write,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Summary, ArchiveError> {
        self.begin_pass(out)?;
        let mut target = Target { out: &mut *out, is_cancelled };
        walk(root, &mut |node| self.visit(node, None, &mut target))?;
        self.remove_unseen(out)?;
        Frame::Listing.write(out)?;
        pack_listing(root, &|inode| Some(self.files.get(&inode)?.reference), out)
    }

    fn begin_pass(&mut self, out: &mut dyn Write) -> Result<(), ArchiveError> {
        self.unseen.extend(self.files.drain());
        self.table_bytes = 0;
        self.work_bytes = 0;
        let Purpose::Move(header) = &mut self.purpose else { return Ok(()) };
        let Some(header) = header.take() else { return Ok(()) };
        Frame::Begin { bytes: header.len() as u64 }.write(out)?;
        out.write_all(&header).map_err(ArchiveError::Stream)
    }

    fn remove_unseen(&mut self, out: &mut dyn Write) -> Result<(), ArchiveError> {
        for (_, sent) in self.unseen.drain() {
            let id = sent.reference.id;
            Frame::Remove { id }.write(out)?;
            if let Purpose::Backup(removed) = &mut self.purpose
                && removed.len() < MAX_PREFACE_FRAMES
            {
                removed.push(id);
            }
        }
        Ok(())
    }

    /// `pass` is `None` in the last one.
    fn visit(&mut self, node: &Node<'_>, pass: Option<&Pass<'_>>, target: &mut Target<'_>) -> Result<(), ArchiveError> {
        let inode = (node.stat.st_dev, node.stat.st_ino);
        if !node.is_regular_file() || self.files.contains_key(&inode) {
            return Ok(());
        }
        target.check_cancelled()?;
        if let Some(blocks) = self.unseen.get(&inode).filter(|sent| sent.is_current(node)).map(|sent| sent.blocks.len())
        {
            if self.reserve(node.path, blocks)? {
                self.files.extend(self.unseen.remove_entry(&inode));
            }
            return Ok(());
        }
        let found = match Found::open(node) {
            Ok(Some(found)) => found,
            Err(error) if pass.is_none() => return Err(error),
            // It can be a race with the application, and is left to the last pass.
            Ok(None) | Err(_) => return Ok(()),
        };
        if !self.reserve(node.path, pieces(&found.extents, BUFFER_BYTES as u64).count())? {
            return Ok(());
        }
        let mut sent = self.unseen.remove(&inode).unwrap_or_else(|| {
            self.last_id += 1;
            Sent::new(self.last_id)
        });
        if !sent.matches(&found) {
            self.update(&found, &mut sent, pass, target)?;
        }
        self.files.insert(inode, sent);
        Ok(())
    }

    /// Whether the table has room for a file.
    fn reserve(&mut self, path: &[u8], blocks: usize) -> Result<bool, ArchiveError> {
        let needed = self.table_bytes + table_bytes(blocks);
        if needed <= self.max_table_bytes {
            self.table_bytes = needed;
            return Ok(true);
        }
        match self.purpose {
            Purpose::Move(_) => Err(over_limit(path, self.max_table_bytes, "bytes for the fingerprints of a move")),
            Purpose::Backup(_) => Ok(false),
        }
    }

    fn update(
        &mut self,
        found: &Found<'_>,
        sent: &mut Sent,
        pass: Option<&Pass<'_>>,
        target: &mut Target<'_>,
    ) -> Result<(), ArchiveError> {
        sent.stamp = pass.and_then(|pass| pass.settle(found));
        // No name fits in one byte.
        sent.may_have_xattrs = rustix::fs::flistxattr(&found.file, &mut [0_u8; 1][..]).is_err();
        let old = std::mem::take(&mut sent.blocks);
        let id = sent.reference.id;
        let changes = self.differ.send(found, id, &old, &mut |block| sent.blocks.push(block), target)?;
        sent.blocks.shrink_to_fit();
        sent.reference.digest = changes.digest;
        sent.has_lost_blocks |= changes.has_lost_blocks;
        self.work_bytes += OPEN_COST_BYTES + sent.bytes();
        if !changes.is_whole {
            if pass.is_none() {
                return Err(ArchiveError::Changed { path: shown(found.path) });
            }
            sent.stamp = None;
        }
        Ok(())
    }
}
