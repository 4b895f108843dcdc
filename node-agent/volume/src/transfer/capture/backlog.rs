//! Keeps a volume's last pass, so that its Pods can thaw before that is sent.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

use crate::transfer::archive::ArchiveError;
use crate::transfer::context::Context;
use crate::transfer::local_copy;
use crate::transfer::trash::room::Loan;

/// A pass of this size needs no room on a disk. A larger one goes there in steps of this size.
const MEMORY_BYTES: usize = 4 << 20;
const READ_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Backlog {
    overflow: Option<Overflow>,
    /// What follows the overflow.
    tail: Vec<u8>,
}

/// A file without a name, which the kernel frees after any error, crash or power cut.
struct Overflow {
    file: File,
    bytes: u64,
    directory: PathBuf,
    _loan: Loan,
}

impl Overflow {
    fn create(ctx: &Context, directory: &Path) -> io::Result<Self> {
        local_copy::check(ctx, directory, &|| false)?;
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?);
        Ok(Self { file, bytes: 0, directory: directory.to_owned(), _loan: Loan::on(directory) })
    }

    fn send(&self, out: &mut dyn Write) -> Result<(), ArchiveError> {
        let mut buffer = vec![0; READ_BYTES];
        for offset in (0..self.bytes).step_by(READ_BYTES) {
            let part = &mut buffer[..(self.bytes - offset).min(READ_BYTES as u64) as usize];
            self.file.read_exact_at(part, offset).map_err(ArchiveError::Spool)?;
            out.write_all(part).map_err(ArchiveError::Stream)?;
        }
        // A failed writeback is reported only here, and the reads above may have returned zeros for it.
        self.file.sync_data().map_err(ArchiveError::Spool)
    }
}

impl Backlog {
    /// It overflows to `own_disk`, or else to the data directory, and fails if that has no room.
    pub fn writer<'a>(&'a mut self, ctx: &'a Context, own_disk: &'a Path) -> impl Write + 'a {
        Writer { backlog: self, ctx, own_disk }
    }

    /// On the disk that it takes room of.
    pub fn directory(&self) -> Option<&PathBuf> {
        self.overflow.as_ref().map(|overflow| &overflow.directory)
    }

    pub fn send(self, out: &mut dyn Write) -> Result<(), ArchiveError> {
        if let Some(overflow) = &self.overflow {
            overflow.send(out)?;
        }
        out.write_all(&self.tail).map_err(ArchiveError::Stream)
    }
}

struct Writer<'a> {
    backlog: &'a mut Backlog,
    ctx: &'a Context,
    own_disk: &'a Path,
}

impl Writer<'_> {
    fn spill(&mut self) -> io::Result<()> {
        let ctx = self.ctx;
        let Backlog { overflow, tail } = &mut *self.backlog;
        let existing = match overflow.take() {
            Some(existing) => existing,
            None => Overflow::create(ctx, self.own_disk).or_else(|_| Overflow::create(ctx, &ctx.data_dir))?,
        };
        let overflow = overflow.insert(existing);
        local_copy::check(ctx, &overflow.directory, &|| false)?;
        overflow.file.write_all(tail)?;
        overflow.bytes += tail.len() as u64;
        tail.clear();
        Ok(())
    }
}

impl Write for Writer<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.backlog.tail.len() == MEMORY_BYTES {
            self.spill()?;
        }
        let taken = data.len().min(MEMORY_BYTES - self.backlog.tail.len());
        self.backlog.tail.extend_from_slice(&data[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::transfer::tests::{NODE_PATH, Node};

    #[test]
    fn a_pass_that_overflows_to_a_disk_is_sent_unchanged() {
        let node = Node::new(NODE_PATH);
        let absent = node.disk.join("absent");
        // No step of the backlog is a multiple of this pattern's length.
        let pattern: Vec<u8> = (0..251).collect();
        let data = pattern.repeat(3 * MEMORY_BYTES / pattern.len());
        let cases = [
            (MEMORY_BYTES, &node.disk, None),
            (MEMORY_BYTES + 1, &node.disk, Some(&node.disk)),
            (data.len(), &node.disk, Some(&node.disk)),
            (data.len(), &absent, Some(&node.ctx.data_dir)),
        ];
        for (bytes, own_disk, directory) in cases {
            let mut backlog = Backlog::default();
            let mut writer = backlog.writer(&node.ctx, own_disk);
            for part in data[..bytes].chunks(100_000) {
                writer.write_all(part).unwrap();
            }
            drop(writer);
            assert_eq!(backlog.directory(), directory, "{bytes} bytes");
            let mut sent = Vec::new();
            backlog.send(&mut sent).unwrap();
            let is_unchanged = sent == data[..bytes];
            assert!(is_unchanged, "{bytes} bytes");
        }
    }
}
