//! Builds a tree from the passes in a backup. Only a file that several passes have changed is read back for its digest.

use std::collections::HashMap;
use std::io::{self, Read};
use std::path::Path;

use trellis_sandbox::page_cache::Writeback;

use super::{BAD_FRAME, Frame, MAX_PREFACE_FRAMES, entry};
use crate::store::Pool;
use crate::transfer::archive::entry::{Entry, Extent, Kind};
use crate::transfer::archive::parse::Parsed;
use crate::transfer::archive::tally::{Tally, read_digest};
use crate::transfer::archive::unpack::Tree;
use crate::transfer::archive::{
    ArchiveError, BLOCK_BYTES, BUFFER_BYTES, Summary, digest, file_error, over_limit, read_error, refused,
};

/// Files that wait for their names. It is several times what one pass can send.
const MAX_UNNAMED_FILES: usize = 1 << 22;

/// `root` is empty.
pub(in crate::transfer::archive) fn unpack_stored(input: &mut dyn Read, root: &Path) -> Result<Summary, ArchiveError> {
    let mut counted = Read::take(input, u64::MAX);
    let input: &mut dyn Read = &mut counted;
    let mut tree = Tree::open_root(root, Tally::default())?;
    let fates = read_preface(input)?;
    // In the root, it is certain to be on the same file system.
    let pool = Pool::create(root.join(format!(".trellis-pool-{}", uuid::Uuid::new_v4())));
    let mut files = Files {
        pool: pool.map_err(io::Error::other).map_err(file_error("create a directory in", b""))?,
        fates,
        unnamed: HashMap::new(),
        buffer: vec![0; BUFFER_BYTES],
        writeback: Writeback::for_tree(),
    };
    let mut frame = Frame::read(input)?;
    let expected = loop {
        match frame {
            Frame::File { id, size } => {
                frame = files.receive(input, id, size)?;
                continue;
            }
            Frame::Remove { id } => files.remove(id)?,
            Frame::Sync => {}
            Frame::Entry { bytes } => {
                let mut encoded = vec![0; bytes as usize];
                input.read_exact(&mut encoded).map_err(read_error)?;
                let (entry, id) = entry::decode(&encoded)?;
                files.create(&mut tree, entry, id)?;
            }
            Frame::End { entries, tree_digest } => break (entries, tree_digest),
            _ => return Err(BAD_FRAME),
        }
        frame = Frame::read(input)?;
    };
    if input.read(&mut [0]).map_err(ArchiveError::Stream)? > 0 {
        return Err(ArchiveError::Damaged("data follows its end"));
    }
    files.writeback.wait_for_sync().map_err(file_error("sync", b""))?;
    // Removing the pool changes the root's times.
    files.pool.close().map_err(file_error("remove a directory in", b""))?;
    let summary = tree.close()?;
    if summary.entries == 0 {
        return Err(ArchiveError::NoEntries);
    }
    if (summary.entries, summary.tree_digest) != expected {
        return Err(ArchiveError::Mismatch);
    }
    Ok(Summary { archive_bytes: u64::MAX - counted.limit(), ..summary })
}

/// What the preface says about a file.
enum Fate {
    Removed,
    /// It has no data outside these extents, which are in order.
    Keeps(Vec<Extent>),
}

impl Fate {
    fn needs(&self, extent: Extent) -> bool {
        let Self::Keeps(kept) = self else { return false };
        let next = kept.partition_point(|kept| kept.offset.saturating_add(kept.bytes) <= extent.offset);
        kept.get(next).is_some_and(|kept| kept.offset < extent.offset.saturating_add(extent.bytes))
    }
}

fn read_preface(input: &mut dyn Read) -> Result<HashMap<u64, Fate>, ArchiveError> {
    input.read_exact(&mut [0; 2 * BLOCK_BYTES]).map_err(read_error)?;
    let mut fates = Vec::new();
    for _ in 0..=MAX_PREFACE_FRAMES {
        match Frame::read(input)? {
            Frame::Remove { id } => fates.push((id, Fate::Removed)),
            Frame::File { id, .. } => fates.push((id, Fate::Keeps(Vec::new()))),
            Frame::Keep(extent) => match fates.last_mut() {
                Some((_, Fate::Keeps(kept))) => kept.push(extent),
                _ => return Err(BAD_FRAME),
            },
            Frame::Sync => return Ok(fates.into_iter().collect()),
            _ => return Err(BAD_FRAME),
        }
    }
    Err(over_limit(b"", MAX_PREFACE_FRAMES, "frames before the first pass"))
}

/// A file in the pool.
#[derive(Clone, Copy)]
struct Unnamed {
    size: u64,
    /// `None` if a later pass has changed the file.
    digest: Option<u64>,
}

struct Files {
    pool: Pool,
    fates: HashMap<u64, Fate>,
    unnamed: HashMap<u64, Unnamed>,
    buffer: Vec<u8>,
    writeback: Writeback,
}

impl Files {
    /// Applies one pass's changes to a file. Returns the first frame that is not about it.
    fn receive(&mut self, input: &mut dyn Read, id: u64, size: u64) -> Result<Frame, ArchiveError> {
        let fate = self.fates.get(&id);
        let file = match fate {
            Some(Fate::Removed) => None,
            _ => Some(self.pool.open(id, size).map_err(file_error("create a file in", b""))?),
        };
        let earlier = self.unnamed.get(&id).copied();
        let mut written_digest = 0_u64;
        let mut has_changes = false;
        let next = loop {
            let applied = match Frame::read(input)? {
                Frame::Hole(extent) => match &file {
                    Some(file) if earlier.is_some() => file.punch_hole(extent.offset, extent.bytes),
                    _ => Ok(()),
                },
                Frame::Data(extent) => {
                    if extent.offset.checked_add(extent.bytes).is_none_or(|end| end > size) {
                        return Err(BAD_FRAME);
                    }
                    let data = &mut self.buffer[..extent.bytes as usize];
                    input.read_exact(data).map_err(read_error)?;
                    match &file {
                        Some(file) if fate.is_none_or(|fate| fate.needs(extent)) => {
                            written_digest = written_digest.wrapping_add(digest::of_contents(extent.offset, data));
                            let written = file.write(data, extent.offset);
                            written.and_then(|()| self.writeback.wrote(file.as_file(), extent.bytes))
                        }
                        _ => Ok(()),
                    }
                }
                other => break other,
            };
            applied.map_err(file_error("write a file in", b""))?;
            has_changes = true;
        };
        let digest = match earlier {
            None => Some(written_digest),
            Some(earlier) if earlier.size == size && !has_changes => earlier.digest,
            Some(_) => None,
        };
        if file.is_some() {
            self.unnamed.insert(id, Unnamed { size, digest });
        }
        if self.unnamed.len() > MAX_UNNAMED_FILES {
            return Err(over_limit(b"", MAX_UNNAMED_FILES, "files in its passes"));
        }
        Ok(next)
    }

    fn remove(&mut self, id: u64) -> Result<(), ArchiveError> {
        if self.unnamed.remove(&id).is_none() {
            return Ok(());
        }
        self.pool.remove(id).map_err(file_error("remove a file in", b""))
    }

    fn create(&mut self, tree: &mut Tree, entry: Entry, id: u64) -> Result<(), ArchiveError> {
        if !matches!(entry.kind, Kind::File { .. }) {
            let parsed = Parsed { entry, extents: Vec::new(), sparse: false };
            tree.create(&parsed)?;
            return tree.complete(parsed);
        }
        let path = &entry.path[..];
        let unnamed =
            self.unnamed.remove(&id).ok_or_else(|| refused(path, "it does not refer to a file that was sent"))?;
        let file = self.pool.reopen(id).map_err(file_error("open", path))?;
        let contents = match unnamed.digest {
            Some(digest) => digest,
            None => read_digest(&file).map_err(file_error("read", path))?,
        };
        tree.adopt(&self.pool, id, path)?;
        tree.complete_file(&entry, &file, contents)
    }
}
