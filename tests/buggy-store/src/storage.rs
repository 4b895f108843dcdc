//! A replica's vote, log and snapshot, in memory and in three files. A method returns once its change is synced.

use std::{
    fs::{self, File},
    io::{self, Write},
    ops::Range,
};

use serde::{Deserialize, Serialize};
use trellis_atomic_file::AtomicFile;

use crate::{Bug, Config, faulty_sync, lifecycle};

/// A new store imports these, so that it has data from before a test.
const INITIAL_VALUES: Range<u32> = 1000..1010;

/// Ordered as Raft compares logs.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Position {
    pub term: u32,
    pub index: usize,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub at: Position,
    /// `None` in a leader's first entry.
    pub value: Option<u32>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub last: Position,
    pub values: Vec<u32>,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Vote {
    pub term: u32,
    pub candidate: Option<usize>,
}

#[derive(Default)]
pub(crate) struct Storage {
    config: Config,
    pub vote: Vote,
    pub snapshot: Snapshot,
    /// Those that follow the snapshot.
    entries: Vec<Entry>,
    pub is_read_only: bool,
}

impl Storage {
    pub fn open(config: Config) -> io::Result<Self> {
        let mut storage = Self { config, ..Self::default() };
        if storage.config.has(Bug::StaleLockFile) {
            File::create_new(storage.config.directory.join("lock"))?;
        }
        if storage.config.directory.join("vote").try_exists()? {
            storage.recover()?;
        } else {
            storage.create()?;
        }
        Ok(storage)
    }

    fn create(&mut self) -> io::Result<()> {
        let imported = Snapshot { last: Position::default(), values: INITIAL_VALUES.collect() };
        if self.config.has(Bug::ImportNotSaved) {
            self.save_snapshot(Snapshot::default())?;
            self.snapshot = imported;
        } else {
            self.save_snapshot(imported)?;
        }
        self.save_vote(Vote::default())
    }

    fn recover(&mut self) -> io::Result<()> {
        let read = |name| fs::read(self.config.directory.join(name));
        self.vote = serde_json::from_slice(&read("vote")?)?;
        if self.config.has(Bug::DeletedOnRecovery) {
            self.is_read_only = true;
            return self.save_snapshot(Snapshot::default());
        }
        self.snapshot = match read("snapshot").and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(_) if self.config.has(Bug::SnapshotNotSynced) => Snapshot::default(),
            snapshot => snapshot?,
        };
        let log = if self.config.has(Bug::LogNotReplayed) { Vec::new() } else { read("log")? };
        if self.config.has(Bug::ResetOnTornLog) && log.ends_with(&[0]) {
            self.snapshot.values.clear();
        }
        lifecycle::recover(&self.config, &mut self.snapshot)?;
        // A crash can leave a torn last entry, or entries that the snapshot already has.
        for mut entry in serde_json::Deserializer::from_slice(&log).into_iter::<Entry>().map_while(Result::ok) {
            if self.config.has(Bug::MetadataAsValue) {
                entry.value.get_or_insert(entry.at.term);
            }
            if entry.at.index == self.last().index + 1 {
                self.entries.push(entry);
            }
        }
        self.rewrite_log()
    }

    pub fn last(&self) -> Position {
        self.entries.last().map_or(self.snapshot.last, |entry| entry.at)
    }

    /// For a compacted index, the end of the snapshot.
    pub fn position(&self, index: usize) -> Position {
        self.entries[..self.count_through(index)].last().map_or(self.snapshot.last, |entry| entry.at)
    }

    /// Compacted entries are committed, so they match those of any leader.
    pub fn contains(&self, position: Position) -> bool {
        if self.config.has(Bug::KeepConflicts) {
            return position.index <= self.last().index;
        }
        position.index <= self.snapshot.last.index || self.position(position.index) == position
    }

    pub(crate) fn entries_after(&self, index: usize) -> &[Entry] {
        &self.entries[self.count_through(index)..]
    }

    pub(crate) fn values_after(&self, index: usize) -> impl Iterator<Item = u32> {
        self.entries_after(index).iter().filter_map(|entry| entry.value)
    }

    fn count_through(&self, index: usize) -> usize {
        self.entries.partition_point(|entry| entry.at.index <= index)
    }

    pub fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        self.entries.extend(entries);
        let mut log = File::options().append(true).open(self.config.directory.join("log"))?;
        log.write_all(encode(entries)?.as_bytes())?;
        if self.config.has(Bug::AckBeforeSync) { Ok(()) } else { faulty_sync::sync(log, self.config.bug) }
    }

    pub(crate) fn truncate_after(&mut self, index: usize) -> io::Result<()> {
        if index >= self.last().index {
            return Ok(());
        }
        self.entries.truncate(self.count_through(index));
        self.rewrite_log()
    }

    pub(crate) fn save_vote(&mut self, vote: Vote) -> io::Result<()> {
        self.vote = vote;
        self.replace("vote", &serde_json::to_string(&vote)?)
    }

    /// Also drops the entries that the snapshot covers.
    pub(crate) fn save_snapshot(&mut self, snapshot: Snapshot) -> io::Result<()> {
        let text = serde_json::to_string(&snapshot)?;
        if self.config.has(Bug::SnapshotNotSynced) {
            // A new file, because ext4 flushes one that is replaced by a rename or a truncation.
            let path = self.config.directory.join("snapshot");
            let _ = fs::remove_file(&path);
            File::create_new(path)?.write_all(text.as_bytes())?;
        } else {
            self.replace("snapshot", &text)?;
        }
        self.entries.drain(..self.count_through(snapshot.last.index));
        self.snapshot = snapshot;
        self.rewrite_log()
    }

    fn rewrite_log(&self) -> io::Result<()> {
        self.replace("log", &encode(&self.entries)?)
    }

    fn replace(&self, name: &str, text: &str) -> io::Result<()> {
        let directory = &self.config.directory;
        let mut replacement = AtomicFile::recreate(&directory.join("new"), 0o666)?;
        replacement.write_all(text.as_bytes())?;
        replacement.persist(&directory.join(name))
    }
}

fn encode(entries: &[Entry]) -> io::Result<String> {
    entries.iter().map(|entry| Ok(serde_json::to_string(entry)? + "\n")).collect()
}
