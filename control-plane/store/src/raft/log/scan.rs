//! Reads a damaged log without changing it, for a [salvage](crate::raft::salvage).
//!
//! After a damaged place the scan continues at the next record whose checksum holds.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::memory::Place;
use super::record::{self, Found, MAGIC, Record};
use crate::raft::config::{Entry, LogId};
use crate::raft::disk::Disk;

/// An entry that can be read.
#[derive(Clone, Copy)]
pub(in crate::raft) struct Intact {
    pub id: LogId,
    /// False if the damage before it may hide that a new leader replaced the preceding entries.
    pub follows_predecessor: bool,
    place: Place,
}

/// How much the damage since the last intact entry can hide.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Hidden {
    #[default]
    Nothing,
    OneRecord,
    Anything,
}

#[derive(Default)]
pub(in crate::raft) struct Scan {
    dir: PathBuf,
    /// By index. Damage leaves gaps.
    pub entries: BTreeMap<u64, Intact>,
    /// The highest term in any record.
    pub term: u64,
    /// The highest index that a record calls committed or purged.
    pub committed: Option<u64>,
    /// Each damaged place, in words.
    pub damage: Vec<String>,
    hidden: Hidden,
}

impl Scan {
    /// # Errors
    /// The disk's, or `Unsupported` if a newer release wrote the log.
    pub fn of(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let mut numbers: Vec<u64> = disk.list(dir)?.iter().filter_map(|name| record::parse_name(name)).collect();
        numbers.sort_unstable();
        let mut scan = Self { dir: dir.to_owned(), ..Self::default() };
        for (position, &number) in numbers.iter().enumerate() {
            if position > 0 && numbers[position - 1] + 1 != number {
                scan.damaged(number - 1, "is missing", Hidden::Anything);
            }
            let mut bytes = Vec::new();
            disk.reader(&scan.path(number))?.read_to_end(&mut bytes)?;
            record::check_format(&bytes, number, &scan.path(number))?;
            scan.segment(&bytes, number, position + 1 == numbers.len())?;
        }
        Ok(scan)
    }

    pub fn load(&self, disk: &dyn Disk, entry: &Intact) -> io::Result<Entry> {
        super::load(disk, &self.dir, entry.id, entry.place)
    }

    /// Whether no intact entry follows the last damage.
    pub fn ends_in_damage(&self) -> bool {
        self.hidden != Hidden::Nothing
    }

    fn path(&self, segment: u64) -> PathBuf {
        self.dir.join(record::file_name(segment))
    }

    fn damaged(&mut self, segment: u64, how: &str, hidden: Hidden) {
        self.damage.push(format!("{} {how}", record::file_name(segment)));
        self.hidden = if self.hidden == Hidden::Nothing { hidden } else { Hidden::Anything };
    }

    fn segment(&mut self, bytes: &[u8], number: u64, is_last: bool) -> io::Result<()> {
        if bytes.len() <= MAGIC.len() {
            self.damaged(number, "is truncated", Hidden::Anything);
        } else if !bytes.starts_with(MAGIC) {
            self.damaged(number, "has a damaged header", Hidden::Nothing);
        }
        let mut at = MAGIC.len();
        while at < bytes.len() {
            match record::decode(&bytes[at..], number)? {
                Found::Record(found, length) => {
                    self.record(found, Place { segment: number, offset: at as u64, length: length as u32 });
                    at += length;
                }
                // Only the last segment ends in preallocated zeros.
                Found::End if is_last => break,
                Found::End | Found::Broken => {
                    let skipped = record::next_intact(&bytes[at..], number);
                    let is_one = record::stated_length(&bytes[at..]) == Some(skipped);
                    let hidden = if is_one { Hidden::OneRecord } else { Hidden::Anything };
                    self.damaged(number, &format!("is damaged at byte {at}"), hidden);
                    at += skipped;
                }
            }
        }
        Ok(())
    }

    fn record(&mut self, record: Record, place: Place) {
        match record {
            Record::Head(head) => {
                self.term = self.term.max(head.vote.map_or(0, |vote| vote.leader_id.term));
                self.committed = self.committed.max(head.committed.max(head.purged).map(|id| id.index));
            }
            Record::Entry(entry) => self.entry(entry.log_id, place),
            Record::Vote(vote) => self.term = self.term.max(vote.leader_id.term),
            Record::Committed(id) | Record::Purge { upto: id, .. } => {
                self.committed = self.committed.max(Some(id.index));
            }
            Record::Truncate(keep) => drop(self.entries.split_off(&keep.map_or(0, |index| index + 1))),
            Record::Synced(_) => {}
        }
    }

    fn entry(&mut self, id: LogId, place: Place) {
        let term = id.committed_leader_id().term;
        self.term = self.term.max(term);
        // In case the record of a truncation is the damaged one.
        drop(self.entries.split_off(&id.index));
        // A replacement takes two records, a truncation and an entry, and a leader never replaces its own entries.
        let previous_term = self.entries.last_key_value().map(|(_, entry)| entry.id.committed_leader_id().term);
        let follows_predecessor = self.hidden != Hidden::Anything || previous_term.is_none_or(|before| before == term);
        self.entries.insert(id.index, Intact { id, follows_predecessor, place });
        self.hidden = Hidden::Nothing;
    }
}
