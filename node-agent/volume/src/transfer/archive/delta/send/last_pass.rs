//! The last of a backup's passes, which names the files, and the preface.

use std::collections::{HashMap, HashSet};
use std::io::Write;
use std::path::Path;

use super::{Purpose, Sender, Sent};
use crate::layout::Layout;
use crate::transfer::archive::changes::Found;
use crate::transfer::archive::delta::blocks::Target;
use crate::transfer::archive::delta::{Frame, MAX_PREFACE_FRAMES, entry};
use crate::transfer::archive::digest::{self, PAGE_BYTES};
use crate::transfer::archive::entry::{Entry, Extent, Kind, passes_header};
use crate::transfer::archive::pack::Reference;
use crate::transfer::archive::scan::{Inode, LinkTable};
use crate::transfer::archive::walk::{Node, walk};
use crate::transfer::archive::{ArchiveError, Size, shown};

/// What a reader needs before the passes.
pub(crate) struct Preface {
    header: Vec<u8>,
    frames: Vec<Frame>,
    /// What the tree takes once it is unpacked.
    pub size: Size,
}

impl Preface {
    pub fn write(&self, out: &mut dyn Write) -> Result<(), ArchiveError> {
        out.write_all(&self.header).map_err(ArchiveError::Stream)?;
        self.frames.iter().try_for_each(|frame| frame.write(out))?;
        Frame::Sync.write(out)
    }

    /// Says that the file needs no data outside `extents`.
    fn keep_only(&mut self, id: u64, size: u64, extents: &[Extent]) {
        if self.frames.len() + extents.len() < MAX_PREFACE_FRAMES {
            self.frames.push(Frame::File { id, size });
            self.frames.extend(extents.iter().copied().map(Frame::Keep));
        }
    }
}

impl Sender {
    /// Sends the rest of a backup. Nothing may write to the tree meanwhile. After an error it can begin again.
    pub fn last_pass(
        &self,
        root: &Path,
        layout: Option<Layout>,
        out: &mut dyn Write,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Preface, ArchiveError> {
        let mut pass = LastPass {
            sender: self,
            target: Target { out, is_cancelled },
            last_id: self.last_id,
            named: HashSet::new(),
            links: LinkTable::default(),
            linked: HashMap::new(),
            entries: 0,
            tree_digest: 0,
            preface: Preface { header: passes_header(layout), frames: Vec::new(), size: Size::default() },
        };
        walk(root, &mut |node| pass.add(node))?;
        pass.finish()
    }
}

struct LastPass<'a> {
    sender: &'a Sender,
    target: Target<'a>,
    last_id: u64,
    /// The files of earlier passes that have got a name.
    named: HashSet<u64>,
    links: LinkTable,
    /// The digests of the contents of inodes with names that are still to come.
    linked: HashMap<Inode, u64>,
    entries: u64,
    tree_digest: u64,
    preface: Preface,
}

impl<'a> LastPass<'a> {
    fn add(&mut self, node: &Node<'_>) -> Result<(), ArchiveError> {
        self.target.check_cancelled()?;
        let inode = (node.stat.st_dev, node.stat.st_ino);
        let (entry, contents) = match self.links.visit(inode, node)? {
            Some(first_path) => return self.add_link(node, inode, first_path),
            None if node.is_regular_file() => self.add_file(node, inode)?,
            None => (node.entry()?, Reference { id: 0, digest: 0 }),
        };
        if self.links.has_more_names(inode) {
            self.linked.insert(inode, contents.digest);
        }
        self.preface.size.entries += 1;
        if node.is_directory() {
            self.preface.size.allocated_bytes += PAGE_BYTES as u64;
        }
        self.count(&entry, contents.digest);
        self.write(entry, contents.id)
    }

    fn add_link(&mut self, node: &Node<'_>, inode: Inode, first_path: Vec<u8>) -> Result<(), ArchiveError> {
        let contents = self.linked.remove(&inode).unwrap_or(0);
        if self.links.has_more_names(inode) {
            self.linked.insert(inode, contents);
        }
        let entry = node.entry()?;
        self.count(&entry, contents);
        self.write(Entry { kind: Kind::HardLink(first_path), ..entry }, 0)
    }

    fn add_file(&mut self, node: &Node<'_>, inode: Inode) -> Result<(Entry, Reference), ArchiveError> {
        match self.claim(inode) {
            Some(sent) if sent.is_current(node) => {
                let size = sent.bytes();
                self.count_contents(
                    sent.reference.id,
                    size,
                    &[Extent { offset: 0, bytes: size }],
                    sent.has_lost_blocks,
                );
                let entry = if sent.may_have_xattrs { node.entry()? } else { node.entry_without_xattrs()? };
                Ok((entry, sent.reference))
            }
            sent => Ok((node.entry()?, self.send_contents(node, sent)?)),
        }
    }

    /// What earlier passes have sent of the inode. Only one name can have it.
    fn claim(&mut self, inode: Inode) -> Option<&'a Sent> {
        let sender = self.sender;
        let sent = sender.files.get(&inode).or_else(|| sender.unseen.get(&inode))?;
        self.named.insert(sent.reference.id).then_some(sent)
    }

    fn send_contents(&mut self, node: &Node<'_>, sent: Option<&Sent>) -> Result<Reference, ArchiveError> {
        let changed = || ArchiveError::Changed { path: shown(node.path) };
        let found = Found::open(node)?.ok_or_else(changed)?;
        let unsent = Sent::new(self.last_id + 1);
        let sent = sent.unwrap_or_else(|| {
            self.last_id += 1;
            &unsent
        });
        let mut reference = sent.reference;
        let mut has_lost_blocks = sent.has_lost_blocks;
        if !sent.matches(&found) {
            let changes = self.sender.differ.send(&found, reference.id, &sent.blocks, &mut |_| (), &mut self.target)?;
            if !changes.is_whole {
                return Err(changed());
            }
            reference.digest = changes.digest;
            has_lost_blocks |= changes.has_lost_blocks;
        }
        self.count_contents(reference.id, found.stamp.size, &found.extents, has_lost_blocks);
        Ok(reference)
    }

    fn count_contents(&mut self, id: u64, size: u64, extents: &[Extent], has_lost_blocks: bool) {
        let bytes: u64 = extents.iter().map(|extent| extent.bytes).sum();
        self.preface.size.allocated_bytes += bytes.next_multiple_of(PAGE_BYTES as u64);
        if has_lost_blocks {
            self.preface.keep_only(id, size, extents);
        }
    }

    fn count(&mut self, entry: &Entry, contents: u64) {
        self.entries += 1;
        self.tree_digest = self.tree_digest.wrapping_add(digest::of_entry(digest::of_metadata(entry), contents));
    }

    fn write(&mut self, entry: Entry, id: u64) -> Result<(), ArchiveError> {
        let encoded = entry::encode(entry, id);
        Frame::Entry { bytes: encoded.len() as u64 }.write(self.target.out)?;
        self.target.out.write_all(&encoded).map_err(ArchiveError::Stream)
    }

    fn finish(mut self) -> Result<Preface, ArchiveError> {
        Frame::End { entries: self.entries, tree_digest: self.tree_digest }.write(self.target.out)?;
        let removed_earlier = match &self.sender.purpose {
            Purpose::Backup(removed) => removed.as_slice(),
            Purpose::Move(_) => &[],
        };
        let known = self.sender.files.values().chain(self.sender.unseen.values()).map(|sent| sent.reference.id);
        let removed = known.filter(|id| !self.named.contains(id)).chain(removed_earlier.iter().copied());
        let room = MAX_PREFACE_FRAMES - self.preface.frames.len();
        self.preface.frames.extend(removed.take(room).map(|id| Frame::Remove { id }));
        Ok(self.preface)
    }
}
