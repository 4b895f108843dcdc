//! Reading the log back at start.
//!
//! Finished segments must be whole: a flaw in one is corruption, and the member refuses to
//! start rather than forget what it has acknowledged. The last segment may end in a torn
//! tail: nothing behind the last fsync was acknowledged, so it is cut off there. Each commit says how far the file was
//! durable before it: a flaw in front of that is no torn tail, but corruption, too. What is whole counts
//! from now on, and may never have reached the disk: it is written again.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use openraft::EntryPayload;

use super::memory::{Memory, Place};
use super::record::{self, Found, Head, MAGIC, MAGIC_LEN, Record};
use super::reserve::Reserve;
use crate::raft::config::{LogId, Vote};
use crate::raft::disk::{Disk, SyncSite};

/// What was found.
pub(super) struct Recovered {
    pub memory: Memory,
    /// Number for the next segment.
    pub next_segment: u64,
    pub segments: Vec<u64>,
    /// The last segment was left open, and the log must continue there.
    pub open_tail: Option<OpenTail>,
}

/// The unused part of the last segment. It holds only zeros.
#[derive(Clone, Copy)]
pub(super) struct OpenTail {
    pub offset: u64,
    pub file_bytes: u64,
}

/// One segment's content.
struct Segment {
    number: u64,
    records: Vec<(Record, Place)>,
    first_segment: u64,
    open_tail: Option<OpenTail>,
}

fn corrupt(dir: &Path, number: u64, offset: u64, why: &str) -> io::Error {
    let path = dir.join(record::file_name(number));
    let text = format!("the Raft log is damaged: {} at byte {offset}: {why}", path.display());
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// If a new segment would not fit the disk, the last one keeps its space: another process could take what is freed.
pub(super) fn recover(disk: &dyn Disk, dir: &Path, segment_bytes: u64, reserve: &Reserve) -> io::Result<Recovered> {
    disk.create_dir(dir)?;
    let keep_space = disk.available(dir).is_some_and(|bytes| bytes < segment_bytes);
    let mut numbers: Vec<u64> = disk.list(dir)?.iter().filter_map(|n| record::parse_name(n)).collect();
    numbers.sort_unstable();
    let last = numbers.last().copied();
    let mut segments = Vec::new();
    for number in &numbers {
        match read_segment(disk, dir, *number, Some(*number) == last, keep_space) {
            Ok(segment) => segments.extend(segment),
            // A log that was open in this process a moment ago still removes what it has purged. One that is
            // missed is found missing below.
            Err(error) if error.kind() == io::ErrorKind::NotFound && Some(*number) != last => {}
            Err(error) => return Err(error),
        }
    }
    let needed = segments.iter().map(|s| s.first_segment).max().unwrap_or(0);
    // Segments dropped before the crash may have come back with it.
    for old in numbers.iter().filter(|n| **n < needed) {
        if let Err(error) = reserve.recycle(&dir.join(record::file_name(*old)))
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
    }
    segments.retain(|s| s.number >= needed);
    let mut expected = needed;
    for segment in &segments {
        if segment.number != expected {
            return Err(corrupt(dir, expected, 0, "the segment is missing"));
        }
        expected += 1;
    }
    let kept = segments.iter().map(|s| s.number).collect();
    let open_tail = segments.last().and_then(|s| s.open_tail);
    let memory = replay(dir, segments)?;
    Ok(Recovered { memory, next_segment: expected, segments: kept, open_tail })
}

/// Reads one segment; `None`: the last one, torn before its head was whole, and removed.
fn read_segment(disk: &dyn Disk, dir: &Path, number: u64, last: bool, keep_space: bool) -> io::Result<Option<Segment>> {
    let path = dir.join(record::file_name(number));
    let mut bytes = Vec::new();
    disk.reader(&path)?.read_to_end(&mut bytes)?;
    if !bytes.starts_with(&MAGIC[..7]) || bytes.len() < MAGIC.len() {
        // A segment starts out as zeros, so a torn write leaves nothing else in place of the header.
        let torn = bytes.iter().zip(MAGIC).all(|(found, expected)| *found == 0 || found == expected);
        if last && torn && record::synced_offset(&bytes, number) == 0 {
            disk.remove(&path)?;
            return Ok(None);
        }
        return Err(corrupt(dir, number, 0, "the segment header is invalid"));
    }
    if bytes[7] != MAGIC[7] {
        record::check_format(&bytes, number, &path)?;
        return Err(corrupt(dir, number, 7, "the format byte is invalid"));
    }
    let mut at = MAGIC_LEN as usize;
    let mut segment = Segment { number, records: Vec::new(), first_segment: 0, open_tail: None };
    let (whole, broken) = loop {
        match record::decode(&bytes[at..], number)? {
            Found::Record(mut found, length) => {
                match &found {
                    Record::Head(Head { first_segment, .. }) | Record::Purge { first_segment, .. } => {
                        segment.first_segment = segment.first_segment.max(*first_segment);
                    }
                    _ => {}
                }
                if let Record::Entry(entry) = &mut found {
                    // Only its place is needed: the whole log need not fit memory.
                    entry.payload = EntryPayload::Blank;
                }
                let place = Place { segment: number, offset: at as u64, length: length as u32 };
                segment.records.push((found, place));
                at += length;
            }
            Found::End => break (at == bytes.len(), false),
            Found::Broken => break (false, true),
        }
    };
    if last && broken && record::synced_offset(&bytes[at..], number) > at as u64 {
        return Err(corrupt(dir, number, at as u64, "a synced record is incomplete"));
    }
    let headed = matches!(segment.records.first(), Some((Record::Head(h), _)) if h.segment == number);
    match (last, headed, whole) {
        (true, false, _) => {
            disk.remove(&path)?;
            return Ok(None);
        }
        (false, false, _) => return Err(corrupt(dir, number, MAGIC_LEN, "the segment header is missing")),
        (false, true, false) => {
            return Err(corrupt(dir, number, at as u64, "a record is incomplete"));
        }
        (true, true, _) => {
            let mut file = disk.open(&path)?;
            // The process before may have died between a write and its fsync, or at one that failed: then this was read
            // from memory, and after a failure the kernel holds it for written.
            file.write_at(0, &bytes[..at])?;
            // Erased or cut off, or what lies behind might one day look like a record again.
            if keep_space {
                let garbage = bytes[at..].iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
                file.write_at(at as u64, &vec![0; garbage])?;
                segment.open_tail = Some(OpenTail { offset: at as u64, file_bytes: bytes.len() as u64 });
            } else {
                file.set_len(at as u64)?;
            }
            file.sync(SyncSite::Repair)?;
        }
        (false, true, true) => {}
    }
    Ok(Some(segment))
}

fn replay(dir: &Path, segments: Vec<Segment>) -> io::Result<Memory> {
    let mut vote: Option<Vote> = None;
    let mut committed: Option<LogId> = None;
    let mut purged: Option<LogId> = None;
    let mut entries: BTreeMap<u64, (LogId, Place)> = BTreeMap::new();
    for (found, place) in segments.into_iter().flat_map(|s| s.records) {
        match found {
            Record::Head(head) => {
                vote = head.vote.or(vote);
                committed = head.committed.or(committed);
                purged = purged.max(head.purged);
            }
            Record::Entry(entry) => {
                entries.insert(entry.log_id.index, (entry.log_id, place));
            }
            Record::Vote(v) => vote = Some(v),
            Record::Committed(id) => committed = Some(id),
            Record::Truncate(keep) => {
                entries.split_off(&keep.map_or(0, |k| k + 1));
            }
            Record::Purge { upto, .. } => purged = purged.max(Some(upto)),
            Record::Synced(_) => {}
        }
    }
    let mut memory = Memory::default();
    (memory.vote, memory.committed, memory.purged) = (vote, committed, purged);
    for (index, (log_id, place)) in entries.split_off(&memory.first_index()) {
        if index != memory.next_index() {
            return Err(corrupt(dir, place.segment, place.offset, "entries before this one are missing"));
        }
        memory.recovered(log_id, place);
    }
    Ok(memory)
}
