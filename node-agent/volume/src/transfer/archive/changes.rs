//! Tells which files may have changed since an earlier pass read them.
//!
//! Linux sets a file's ctime when a write begins, and when a mapping first writes to a clean page. An equal [`Stamp`]
//! therefore proves equal contents if the file's pages were clean and no write was in progress when it was read.
//! Seeking and reading wait for a buffered write; [`Pass::settle`] rules out the rest. Names play no part, and a reused
//! inode has a new ctime.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use rustix::fs::{OFlags, Stat};

use super::entry::Extent;
use super::scan::{Inode, extents};
use super::walk::{Node, Visitor, walk};
use super::{ArchiveError, file_error};

/// A newer ctime proves nothing: the next write could get the same one.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Readers do not wait for direct I/O. This is longer than the kernel retries a request to a disk.
const DIRECT_IO_SETTLE_TIME: SignedDuration = SignedDuration::from_secs(300);
/// ext4, XFS and Btrfs. Others, such as tmpfs, do not notice every write through a mapping.
const RELIABLE_FILE_SYSTEMS: [u32; 3] = [0xef53, 0x5846_5342, 0x9123_683e];
/// Of memory, for what the passes over one volume remember.
pub(super) const MAX_TABLE_BYTES: usize = 128 << 20;
/// One file's share of that, without its pieces.
pub(super) const FILE_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    changed_nanos: i128,
    pub size: u64,
}

impl Stamp {
    pub fn of(stat: &Stat) -> Self {
        let changed_nanos = i128::from(stat.st_ctime) * 1_000_000_000 + i128::from(stat.st_ctime_nsec);
        Self { changed_nanos, size: u64::try_from(stat.st_size).unwrap_or(0) }
    }
}

/// A regular file, as a pass found it.
pub(super) struct Found<'a> {
    pub path: &'a [u8],
    pub inode: Inode,
    pub stamp: Stamp,
    pub file: File,
    pub extents: Vec<Extent>,
}

impl<'a> Found<'a> {
    /// `None` for other types of files.
    pub fn open(node: &Node<'a>) -> Result<Option<Self>, ArchiveError> {
        if !node.is_regular_file() {
            return Ok(None);
        }
        let (file, stamp) = (node.open_while_in_use()?, Stamp::of(&node.stat));
        let extents = extents(&file, stamp.size).map_err(file_error("find the holes of", node.path))?;
        Ok(Some(Self { path: node.path, inode: (node.stat.st_dev, node.stat.st_ino), stamp, file, extents }))
    }
}

/// One reading of a tree that is in use.
pub(crate) struct Pass<'a> {
    root: &'a Path,
    began: Timestamp,
    pub(super) has_reliable_times: bool,
    /// Inode numbers. One of another file system only causes a needless comparison.
    mapped_writable: HashSet<u64>,
    open_for_direct_io: HashSet<u64>,
}

impl<'a> Pass<'a> {
    /// `writers` are the IDs of the processes that use the tree.
    pub fn begin(root: &'a Path, writers: &[i32]) -> Self {
        let file_system = rustix::fs::statfs(root).map(|found| found.f_type as u32);
        let mut pass = Self {
            root,
            began: Timestamp::now(),
            has_reliable_times: file_system.is_ok_and(|magic| RELIABLE_FILE_SYSTEMS.contains(&magic)),
            mapped_writable: HashSet::new(),
            open_for_direct_io: HashSet::new(),
        };
        for pid in writers {
            if pass.inspect(&Path::new("/proc").join(pid.to_string())).is_err_and(|error| !has_exited(&error)) {
                pass.has_reliable_times = false;
            }
        }
        pass
    }

    fn inspect(&mut self, process: &Path) -> io::Result<()> {
        let maps = fs::read(process.join("maps"))?;
        self.mapped_writable.extend(String::from_utf8_lossy(&maps).lines().filter_map(writable_mapping));
        for descriptor in fs::read_dir(process.join("fdinfo"))? {
            // It may have been closed.
            let Ok(info) = fs::read_to_string(descriptor?.path()) else { continue };
            let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
            let flags = field("flags:").and_then(|octal| u32::from_str_radix(octal, 8).ok());
            let flags = OFlags::from_bits_retain(flags.unwrap_or(0));
            if flags.contains(OFlags::DIRECT) && flags.intersects(OFlags::WRONLY | OFlags::RDWR) {
                // Linux shows it since 5.14.
                let inode = field("ino:").and_then(|number| number.parse().ok());
                self.open_for_direct_io.insert(inode.ok_or(io::ErrorKind::Unsupported)?);
            }
        }
        Ok(())
    }

    /// Visits the regular files that can be opened. Returns whether it reached the end of the tree: errors other than
    /// those of `visit` can be races with the application, and are left to the last pass.
    pub(super) fn visit(
        &self,
        visit: &mut dyn FnMut(&Found<'_>) -> Result<(), ArchiveError>,
    ) -> Result<bool, ArchiveError> {
        self.visit_nodes(&mut |node| {
            let Ok(Some(found)) = Found::open(node) else { return Ok(()) };
            visit(&found)
        })
    }

    /// Like [`Self::visit`], but visits every name and opens none.
    pub(super) fn visit_nodes(&self, visit: &mut Visitor<'_>) -> Result<bool, ArchiveError> {
        let mut visit_failed = false;
        let walked = walk(self.root, &mut |node| visit(node).inspect_err(|_| visit_failed = true));
        match walked {
            Err(error) if visit_failed => Err(error),
            walked => Ok(walked.is_ok()),
        }
    }

    /// Call it before reading the file. Returns its stamp, if every later write will change that.
    pub(super) fn settle(&self, found: &Found<'_>) -> Option<Stamp> {
        let (_, number) = found.inode;
        let min_age_nanos = match self.open_for_direct_io.contains(&number) {
            true => DIRECT_IO_SETTLE_TIME.as_nanos(),
            false => SETTLE_TIME.as_nanos().cast_signed(),
        };
        let is_old = self.began.as_nanosecond() - found.stamp.changed_nanos >= min_age_nanos;
        if !is_old || !self.has_reliable_times || self.mapped_writable.contains(&number) {
            return None;
        }
        trellis_sandbox::page_cache::write_back(&found.file).ok()?;
        Some(found.stamp)
    }
}

fn has_exited(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || rustix::io::Errno::from_io_error(error) == Some(rustix::io::Errno::SRCH)
}

/// The inode number in a line of `/proc/PID/maps`, if writes to the mapping reach the file.
pub(super) fn writable_mapping(line: &str) -> Option<u64> {
    let mut fields = line.split_ascii_whitespace();
    let [_, b'w', _, b's'] = fields.nth(1)?.as_bytes() else { return None };
    fields.nth(2)?.parse().ok()
}
