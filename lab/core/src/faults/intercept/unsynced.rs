//! What files contained before their unsynced writes, so that a failed sync can discard those.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt,
};

use super::files::OpenFile;
use crate::faults::volume::Device;

const PAGE_BYTES: u64 = 4096;
const MAX_PAGES: usize = (256 << 20) / PAGE_BYTES as usize;
const MAX_FILES: usize = 512;

/// A device and an inode.
type FileId = (Device, u64);

struct Original {
    file: File,
    length: u64,
    /// Those that were overwritten, by their offsets.
    pages: BTreeMap<u64, Vec<u8>>,
    writers: BTreeSet<i32>,
}

#[derive(Default)]
pub(super) struct Unsynced {
    files: BTreeMap<FileId, Original>,
    /// The threads whose writes another thread's sync has discarded. Their own next sync must not succeed.
    uninformed: BTreeSet<(i32, FileId)>,
}

impl Unsynced {
    /// Call it before the write. After an error, the file's earlier writes stay, as if the kernel had flushed them.
    pub fn record(&mut self, thread: i32, file: &OpenFile, range: &Range<u64>) -> io::Result<()> {
        self.save(thread, file, range).inspect_err(|_| self.keep(Some(file)))
    }

    fn save(&mut self, thread: i32, file: &OpenFile, range: &Range<u64>) -> io::Result<()> {
        let mut pages: usize = self.files.values().map(|original| original.pages.len()).sum();
        let is_full = self.files.len() >= MAX_FILES;
        let original = match self.files.entry(id(file)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(_) if is_full => return Err(io::ErrorKind::QuotaExceeded.into()),
            Entry::Vacant(entry) => entry.insert(Original {
                file: File::options().read(true).write(true).open(&file.link)?,
                length: file.length,
                pages: BTreeMap::new(),
                writers: BTreeSet::new(),
            }),
        };
        original.writers.insert(thread);
        original.length = original.length.min(file.length);
        let overwritten = range.start / PAGE_BYTES * PAGE_BYTES..range.end.min(original.length);
        for offset in overwritten.step_by(PAGE_BYTES as usize) {
            let Entry::Vacant(entry) = original.pages.entry(offset) else { continue };
            pages += 1;
            if pages > MAX_PAGES {
                return Err(io::ErrorKind::QuotaExceeded.into());
            }
            let page = entry.insert(vec![0; PAGE_BYTES.min(original.length - offset) as usize]);
            original.file.read_exact_at(page, offset)?;
        }
        Ok(())
    }

    /// For a sync that succeeds. `None` stands for all files.
    pub fn keep(&mut self, file: Option<&OpenFile>) {
        self.files.retain(|other, _| file.is_some_and(|file| id(file) != *other));
    }

    /// For a sync that fails.
    pub fn discard(&mut self, thread: i32, file: &OpenFile) -> io::Result<()> {
        let Some(original) = self.files.remove(&id(file)) else { return Ok(()) };
        let others = original.writers.iter().filter(|writer| **writer != thread);
        self.uninformed.extend(others.map(|writer| (*writer, id(file))));
        original.restore()
    }

    /// Whether the thread has lost writes to the file without getting an error. It is true only once.
    pub(crate) fn take_error(&mut self, thread: i32, file: &OpenFile) -> bool {
        self.uninformed.remove(&(thread, id(file)))
    }

    pub(crate) fn has_unreported_errors(&self) -> bool {
        !self.uninformed.is_empty()
    }
}

impl Original {
    fn restore(&self) -> io::Result<()> {
        let length = self.length.min(self.file.metadata()?.len());
        for (offset, page) in self.pages.range(..length) {
            self.file.write_all_at(page, *offset)?;
        }
        self.file.set_len(length)?;
        // The kernel may have flushed the discarded data already.
        self.file.sync_data()
    }
}

fn id(file: &OpenFile) -> FileId {
    (file.device, file.inode)
}
