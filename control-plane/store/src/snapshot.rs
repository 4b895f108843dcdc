//! Snapshots of the whole state, streamed.
//!
//! ```text
//! "TRLSTORE" version:u8
//! record*      record = length:u32le crc32:u32le postcard(Record)
//! ```
//! Order: Head, then every version that is live or that the history mentions (by revision),
//! the history's events (naming versions by revision), system entries, remembered requests,
//! End with the count of records. The history is in it because all members must be able to
//! continue a watch from the same revision; each version is written once however many
//! events mention it. Further Ends, each with zeros after its count, may pad it.
//!
//! Taking a [`Capture`] copies pointers only; encoding happens without any lock.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::history::{Event, History, HistoryLimits};
use super::index::Objects;
use super::requests::{Remembered, Requests};
use super::state::State;
use super::{Key, Store, SysValue, Versioned};

const MAGIC: &[u8; 8] = b"TRLSTORE";
/// A new version must also compute its checksums differently, or it is taken for a damaged version byte.
const VERSION: u8 = 1;
/// Largest record accepted on reading: an object at its limit with generous index keys.
const MAX_RECORD: u32 = 16 * 1024 * 1024;
/// A record's length and checksum.
const PREFIX_BYTES: u64 = 8;
/// The range of sizes of a record that pads a snapshot. The smallest holds any [`Record::End`].
const MIN_PADDING_BYTES: u64 = 32;
const MAX_PADDING_BYTES: u64 = 1024 * 1024;
/// About what a system entry or a remembered request takes, besides its key and value.
const SMALL_RECORD_BYTES: usize = 64;

#[derive(Deserialize)]
enum Record {
    Head(Head),
    Version { live: bool, version: Versioned },
    Event(EventRecord),
    System { key: String, value: Bytes, revision: u64 },
    Request { key: [u8; 16], at_millis: u64, revisions: Vec<u64> },
    End { records: u64 },
}

/// The same for writing, by reference: a snapshot is many small records, and copying each would
/// cost more than encoding it. Variants and fields stand in [`Record`]'s order.
#[derive(Serialize)]
enum RecordRef<'a> {
    Head(&'a Head),
    Version { live: bool, version: &'a Versioned },
    Event(EventRecord),
    System { key: &'a str, value: &'a Bytes, revision: u64 },
    Request { key: [u8; 16], at_millis: u64, revisions: &'a [u64] },
    End { records: u64 },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Head {
    revision: u64,
    sys_revision: u64,
    logged_millis: u64,
    feature_level: u32,
    floor: u64,
    dropped: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
struct EventRecord {
    revision: u64,
    txn_end: u64,
    old: Option<u64>,
    new: Option<u64>,
}

/// Why a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The source failed.
    #[error("reading the snapshot: {0}")]
    Io(#[from] io::Error),
    /// Not a snapshot of the store.
    #[error("not a store snapshot (it does not begin with TRLSTORE)")]
    Magic,
    /// A newer program wrote it.
    #[error("unsupported snapshot version {0} (this program reads {VERSION}): upgrade this member")]
    Version(u8),
    /// Bits flipped or were lost.
    #[error("snapshot record {0} is damaged: {1}")]
    Damaged(u64, String),
}

/// The state at one moment, by reference.
#[derive(Clone, Debug)]
pub struct Capture {
    head: Head,
    live: Vec<Arc<Versioned>>,
    events: Vec<Event>,
    system: Vec<(String, SysValue)>,
    requests: Vec<Remembered>,
}

impl Store {
    /// Captures the present state; copies pointers, so apply waits only briefly.
    pub fn capture(&self) -> Capture {
        self.read(|s| {
            let (events, floor, dropped) = s.history().parts();
            Capture {
                head: Head {
                    revision: s.revision,
                    sys_revision: s.sys_revision,
                    logged_millis: s.logged_millis,
                    feature_level: s.feature_level,
                    floor,
                    dropped: dropped.clone(),
                },
                live: s.objects().iter().cloned().collect(),
                events: events.iter().cloned().collect(),
                system: s.system.iter().map(|(k, v)| (k.clone(), v.clone())).collect(),
                requests: s.requests.iter().cloned().collect(),
            }
        })
    }

    /// A generous estimate of what [`Capture::write_padded`] needs.
    pub(crate) fn snapshot_bytes_without_history(&self) -> u64 {
        self.read(|s| {
            let system: usize = s.system.iter().map(|(key, entry)| key.len() + entry.value.len()).sum();
            let small_records = (s.system.len() + s.requests.len()) * SMALL_RECORD_BYTES;
            (s.objects().bytes() + system + small_records) as u64
        })
    }
}

impl Capture {
    /// The revision it is of.
    pub fn revision(&self) -> u64 {
        self.head.revision
    }

    /// The number of live objects.
    pub fn objects(&self) -> usize {
        self.live.len()
    }

    /// Leaves out the history and the remembered requests. A backup must not contain deleted objects.
    #[must_use]
    pub fn without_history(self) -> Self {
        let head = Head { floor: self.head.revision, ..self.head };
        Self { head, events: Vec::new(), requests: Vec::new(), ..self }
    }

    /// Writes it.
    pub fn write_to(&self, out: &mut impl Write) -> io::Result<()> {
        self.write_records(out).map(drop)
    }

    /// Writes at least `bytes`, to fill a preallocated file. It leaves out the history, which grows with every write,
    /// and on which no outcome depends.
    pub(crate) fn write_padded(&self, out: &mut impl Write, bytes: u64) -> io::Result<()> {
        let mut current = self.clone();
        current.events.clear();
        current.head.floor = current.head.revision;
        current.write_records(out)?.pad_to(bytes)
    }

    fn write_records<'a, W: Write>(&self, out: &'a mut W) -> io::Result<Sink<'a, W>> {
        out.write_all(MAGIC)?;
        out.write_all(&[VERSION])?;
        let mut sink = Sink { out, records: 0, bytes: MAGIC.len() as u64 + 1, buffer: Vec::new() };
        sink.put(&RecordRef::Head(&self.head))?;
        for (version, live) in self.versions() {
            sink.put(&RecordRef::Version { live, version })?;
        }
        for e in &self.events {
            sink.put(&RecordRef::Event(EventRecord {
                revision: e.revision,
                txn_end: e.txn_end,
                old: e.old.as_ref().map(|v| v.revision),
                new: e.new.as_ref().map(|v| v.revision),
            }))?;
        }
        for (key, value) in &self.system {
            sink.put(&RecordRef::System { key, value: &value.value, revision: value.revision })?;
        }
        for r in &self.requests {
            sink.put(&RecordRef::Request {
                key: r.key.to_be_bytes(),
                at_millis: r.at_millis,
                revisions: &r.revisions,
            })?;
        }
        let records = sink.records;
        sink.put(&RecordRef::End { records })?;
        Ok(sink)
    }

    /// Each version once, by revision, and whether it is live.
    fn versions(&self) -> Vec<(&Versioned, bool)> {
        let told = self.events.iter().flat_map(|e| [&e.old, &e.new]).flatten();
        let mut versions: Vec<(&Versioned, bool)> = told.map(|v| (&**v, false)).collect();
        versions.extend(self.live.iter().map(|v| (&**v, true)));
        // Live ones first among equals: those are kept.
        versions.sort_unstable_by_key(|(v, live)| (v.revision, !live));
        versions.dedup_by_key(|(v, _)| v.revision);
        versions
    }
}

struct Sink<'a, W> {
    out: &'a mut W,
    records: u64,
    bytes: u64,
    buffer: Vec<u8>,
}

impl<W: Write> Sink<'_, W> {
    fn put(&mut self, record: &RecordRef<'_>) -> io::Result<()> {
        self.put_padded(record, 0)
    }

    /// Every release can read this: decoding stops at the first End and ignores the rest of a record, and [`check`]
    /// looks at the last End.
    fn pad_to(&mut self, bytes: u64) -> io::Result<()> {
        while self.bytes < bytes {
            let gap = bytes - self.bytes;
            let record_bytes = if gap < MAX_PADDING_BYTES + MIN_PADDING_BYTES { gap } else { MAX_PADDING_BYTES };
            let body_bytes = record_bytes.saturating_sub(PREFIX_BYTES);
            self.put_padded(&RecordRef::End { records: self.records }, body_bytes as usize)?;
        }
        Ok(())
    }

    fn put_padded(&mut self, record: &RecordRef<'_>, min_body_bytes: usize) -> io::Result<()> {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        let mut buffer = postcard::to_io(record, buffer).map_err(io::Error::other)?;
        buffer.resize(buffer.len().max(min_body_bytes), 0);
        let length = u32::try_from(buffer.len()).map_err(io::Error::other)?;
        self.out.write_all(&length.to_le_bytes())?;
        self.out.write_all(&crc32fast::hash(&buffer).to_le_bytes())?;
        self.out.write_all(&buffer)?;
        self.bytes += PREFIX_BYTES + u64::from(length);
        self.buffer = buffer;
        self.records += 1;
        Ok(())
    }
}

struct Source<'a, R> {
    input: &'a mut R,
    records: u64,
}

impl<'a, R: Read> Source<'a, R> {
    fn begin(input: &'a mut R) -> Result<Self, SnapshotError> {
        let mut start = [0; 9];
        input.read_exact(&mut start)?;
        if &start[..8] != MAGIC {
            return Err(SnapshotError::Magic);
        }
        let mut source = Self { input, records: 0 };
        match start[8] {
            VERSION => Ok(source),
            found if found > VERSION && source.body().is_err() => Err(SnapshotError::Version(found)),
            _ => Err(source.damaged("the version byte before it is invalid".into())),
        }
    }

    fn next(&mut self) -> Result<Record, SnapshotError> {
        let body = self.body()?;
        let record = postcard::from_bytes(&body).map_err(|e| self.damaged(e.to_string()))?;
        self.records += 1;
        Ok(record)
    }

    /// The next record, encoded, as its checksum says it was written.
    fn body(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let mut head = [0; 8];
        self.input.read_exact(&mut head)?;
        let word = |i: usize| u32::from_le_bytes([head[i], head[i + 1], head[i + 2], head[i + 3]]);
        let (length, crc) = (word(0), word(4));
        if length > MAX_RECORD {
            return Err(self.damaged(format!("its length is {length}, the limit {MAX_RECORD}")));
        }
        let mut body = vec![0; length as usize];
        self.input.read_exact(&mut body)?;
        if crc32fast::hash(&body) != crc {
            return Err(self.damaged("its checksum does not match".into()));
        }
        Ok(body)
    }

    fn damaged(&self, why: String) -> SnapshotError {
        SnapshotError::Damaged(self.records, why)
    }
}

/// Reads `input` to its end: whether that is what [`Capture::write_to`] wrote, by the checksums. Holds one record at a
/// time, and builds nothing.
pub fn check(input: &mut impl BufRead) -> Result<(), SnapshotError> {
    let mut source = Source::begin(input)?;
    let mut last = Vec::new();
    while !source.input.fill_buf()?.is_empty() {
        last = source.body()?;
        source.records += 1;
    }
    match postcard::from_bytes(&last) {
        Ok(Record::End { records }) if records + 1 == source.records => Ok(()),
        _ => Err(source.damaged("records are missing from here on".into())),
    }
}

/// Reads what [`Capture::write_to`] wrote.
pub fn read_from(input: &mut impl Read, limits: HistoryLimits) -> Result<State, SnapshotError> {
    read_selected(input, limits, |_| true)
}

/// Like [`read_from`], but holds only the selected objects in memory. The history must not mention any other.
pub fn read_selected(
    input: &mut impl Read,
    limits: HistoryLimits,
    is_selected: impl Fn(&Key) -> bool,
) -> Result<State, SnapshotError> {
    let mut source = Source::begin(input)?;
    let Record::Head(head) = source.next()? else {
        return Err(source.damaged("the first record is not the header".into()));
    };
    let mut versions: BTreeMap<u64, Arc<Versioned>> = BTreeMap::new();
    let mut objects = Objects::default();
    let mut history = History::restore(limits, head.floor, head.dropped);
    let mut system = BTreeMap::new();
    let mut requests = Requests::default();
    loop {
        match source.next()? {
            Record::Head(_) => return Err(source.damaged("a second head".into())),
            Record::Version { version, .. } if !is_selected(&version.key) => {}
            Record::Version { live, version } => {
                let version = Arc::new(version);
                versions.insert(version.revision, version.clone());
                if live {
                    objects.put(version);
                }
            }
            Record::Event(e) => {
                let find = |revision: Option<u64>| match revision {
                    None => Ok(None),
                    Some(r) => versions.get(&r).cloned().map(Some).ok_or(r),
                };
                let missing = |r: u64| source.damaged(format!("version {r} is missing"));
                history.push(Event {
                    revision: e.revision,
                    txn_end: e.txn_end,
                    old: find(e.old).map_err(missing)?,
                    new: find(e.new).map_err(missing)?,
                });
            }
            Record::System { key, value, revision } => {
                system.insert(key, SysValue { value, revision });
            }
            Record::Request { key, at_millis, revisions } => requests.remember(Remembered {
                key: u128::from_be_bytes(key),
                at_millis,
                revisions: revisions[..].into(),
            }),
            Record::End { records } if records + 1 == source.records => break,
            Record::End { records } => {
                return Err(source.damaged(format!("it counts {records} records before it")));
            }
        }
    }
    history.trim();
    Ok(State {
        revision: head.revision,
        sys_revision: head.sys_revision,
        logged_millis: head.logged_millis,
        feature_level: head.feature_level,
        objects,
        history,
        requests,
        system,
    })
}
