//! Records of the log's segment files.
//!
//! ```text
//! segment = "TRLLOG" 0 version:u8  record*
//! record  = length:u32le crc:u32le kind:u8 postcard(body)      length counts kind and body
//! ```
//! The checksum is seeded with the segment's number, so that bytes of another segment are
//! never taken for this one's. A length of 0 is the preallocated rest of the last segment.
//! The first record of each segment is a [`Head`]: all that older segments said about votes
//! and bounds, so that they can be dropped whole.

use std::io;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::raft::config::{Entry, LogId, Vote};
use crate::raft::format::{self, Encoded};

/// First bytes of a segment; the last one is the format version. A new format must also seed its checksums
/// differently, because that is how [`check_format`] tells it from a damaged version byte.
pub(super) const MAGIC: &[u8; 8] = b"TRLLOG\0\x01";
pub(super) const MAGIC_LEN: u64 = 8;
const PREFIX: usize = 8;
/// Largest record accepted on reading: a transaction at its limit, and room.
const MAX_RECORD: u32 = 32 * 1024 * 1024;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Head {
    pub segment: u64,
    /// Segments before this one hold nothing any more.
    pub first_segment: u64,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
}

impl Encoded for Head {
    type Format = (u64, u64, Option<format::Vote>, Option<format::LogId>, Option<format::LogId>);

    fn to_format(&self) -> Self::Format {
        (self.segment, self.first_segment, self.vote.to_format(), self.committed.to_format(), self.purged.to_format())
    }

    fn from_format((segment, first_segment, vote, committed, purged): Self::Format) -> Self {
        let [committed, purged] = [committed, purged].map(Encoded::from_format);
        Self { segment, first_segment, vote: Encoded::from_format(vote), committed, purged }
    }
}

#[derive(Debug, PartialEq)]
pub(super) enum Record {
    Head(Head),
    Entry(Entry),
    Vote(Vote),
    Committed(LogId),
    /// Entries after this index are void; `None`: all.
    Truncate(Option<u64>),
    Purge {
        upto: LogId,
        first_segment: u64,
    },
    /// What lies before this offset of the file was durable when this was written.
    Synced(u64),
}

const HEAD: u8 = 1;
const ENTRY: u8 = 2;
const VOTE: u8 = 3;
const COMMITTED: u8 = 4;
const TRUNCATE: u8 = 5;
const PURGE: u8 = 6;
const SYNCED: u8 = 7;
/// Most that the length of a [`Record::Synced`] can be: its kind and a varint.
const SYNCED_LENGTH: u32 = 11;

fn seeded(segment: u64, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&segment.to_le_bytes());
    hasher.update(bytes);
    hasher.finalize()
}

fn put(out: &mut Vec<u8>, segment: u64, kind: u8, body: &impl Serialize) -> io::Result<()> {
    let start = out.len();
    out.extend_from_slice(&[0; PREFIX]);
    out.push(kind);
    let mut bytes = postcard::to_io(body, std::mem::take(out)).map_err(io::Error::other)?;
    let payload = start + PREFIX;
    let length = u32::try_from(bytes.len() - payload).map_err(io::Error::other)?;
    let crc = seeded(segment, &bytes[payload..]);
    bytes[start..start + 4].copy_from_slice(&length.to_le_bytes());
    bytes[start + 4..payload].copy_from_slice(&crc.to_le_bytes());
    *out = bytes;
    Ok(())
}

/// Appends an encoded entry; cheaper than through [`encode`], which wants to own it.
pub(super) fn encode_entry(out: &mut Vec<u8>, segment: u64, entry: &Entry) -> io::Result<()> {
    put(out, segment, ENTRY, &entry.to_format())
}

/// Appends an encoded record.
pub(super) fn encode(out: &mut Vec<u8>, segment: u64, record: &Record) -> io::Result<()> {
    match record {
        Record::Head(head) => put(out, segment, HEAD, &head.to_format()),
        Record::Entry(entry) => put(out, segment, ENTRY, &entry.to_format()),
        Record::Vote(vote) => put(out, segment, VOTE, &vote.to_format()),
        Record::Committed(id) => put(out, segment, COMMITTED, &id.to_format()),
        Record::Truncate(keep) => put(out, segment, TRUNCATE, keep),
        Record::Purge { upto, first_segment } => put(out, segment, PURGE, &(upto.to_format(), first_segment)),
        Record::Synced(offset) => put(out, segment, SYNCED, offset),
    }
}

/// A record of at least `bytes` that says nothing: [`Record::Synced`] up to 0. Every release ignores the zeros after it.
pub(super) fn padding(segment: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let mut payload = vec![SYNCED, 0];
    payload.resize(payload.len().max(bytes.saturating_sub(PREFIX)), 0);
    let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
    Ok([&length.to_le_bytes()[..], &seeded(segment, &payload).to_le_bytes(), &payload].concat())
}

/// What lies at the start of some bytes of a segment.
#[derive(Debug, PartialEq)]
pub(super) enum Found {
    /// A record and the bytes it takes.
    Record(Record, usize),
    /// Nothing was ever written here.
    End,
    /// Written, but not whole.
    Broken,
}

/// Decodes the record at the start of `bytes`.
pub(super) fn decode(bytes: &[u8], segment: u64) -> io::Result<Found> {
    if bytes.is_empty() {
        return Ok(Found::End);
    }
    let Some((prefix, rest)) = bytes.split_at_checked(PREFIX) else {
        return Ok(Found::Broken);
    };
    let word = |i: usize| u32::from_le_bytes([prefix[i], prefix[i + 1], prefix[i + 2], prefix[i + 3]]);
    let (length, crc) = (word(0), word(4));
    if length == 0 {
        // The rest of the file tells whether this is the preallocated end or a hole in front
        // of something written.
        return Ok(if is_zero(bytes) { Found::End } else { Found::Broken });
    }
    if length > MAX_RECORD || rest.len() < length as usize {
        return Ok(Found::Broken);
    }
    let payload = &rest[..length as usize];
    if seeded(segment, payload) != crc {
        return Ok(Found::Broken);
    }
    let record = body(payload[0], &payload[1..])?;
    Ok(Found::Record(record, PREFIX + length as usize))
}

/// A loop over the bytes of a preallocated segment would slow each start of a debug build.
fn is_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()])
}

fn body(kind: u8, bytes: &[u8]) -> io::Result<Record> {
    fn read<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
        // The checksum held, so it was written like this: by a newer program.
        postcard::from_bytes(bytes).map_err(|e| io::Error::new(io::ErrorKind::Unsupported, format!("log record: {e}")))
    }
    Ok(match kind {
        HEAD => Record::Head(Encoded::from_format(read(bytes)?)),
        ENTRY => Record::Entry(Encoded::from_format(read(bytes)?)),
        VOTE => Record::Vote(Encoded::from_format(read(bytes)?)),
        COMMITTED => Record::Committed(Encoded::from_format(read(bytes)?)),
        TRUNCATE => Record::Truncate(read(bytes)?),
        PURGE => {
            let (upto, first_segment) = read(bytes)?;
            Record::Purge { upto: Encoded::from_format(upto), first_segment }
        }
        SYNCED => Record::Synced(read(bytes)?),
        other => {
            let text = format!("log record of kind {other}: written by a newer version");
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        }
    })
}

/// Up to where a segment was durable, as far as whole records say that lie anywhere in `bytes`: behind a flaw nobody
/// knows where the next one begins. O(bytes).
pub(super) fn synced_offset(bytes: &[u8], segment: u64) -> u64 {
    let said = |at: usize| {
        let prefix = bytes.get(at..at + 4)?;
        let length = u32::from_le_bytes([prefix[0], prefix[1], prefix[2], prefix[3]]);
        if !(2..=SYNCED_LENGTH).contains(&length) || bytes.get(at + PREFIX) != Some(&SYNCED) {
            return None;
        }
        match decode(&bytes[at..], segment) {
            Ok(Found::Record(Record::Synced(offset), _)) => Some(offset),
            _ => None,
        }
    };
    (0..bytes.len()).filter_map(said).max().unwrap_or(0)
}

/// Fails with `Unsupported` if a newer release wrote the segment. No checksum covers the version byte, but a first
/// record that is valid in this format shows that the byte is merely damaged.
pub(super) fn check_format(bytes: &[u8], segment: u64, path: &Path) -> io::Result<()> {
    let Some((header, records)) = bytes.split_at_checked(MAGIC.len()) else { return Ok(()) };
    let (found, known) = (header[7], MAGIC[7]);
    if header[..7] != MAGIC[..7] || found <= known || matches!(decode(records, segment), Ok(Found::Record(..))) {
        return Ok(());
    }
    let text = format!("{} has log format {found}, this program reads {known}: update it", path.display());
    Err(io::Error::new(io::ErrorKind::Unsupported, text))
}

/// The bytes that the record at the start of `bytes` takes according to its prefix, which may be damaged.
pub(super) fn stated_length(bytes: &[u8]) -> Option<usize> {
    Some(PREFIX + u32::from_le_bytes(*bytes.first_chunk()?) as usize)
}

/// The offset of the first intact record after the start of `bytes`, or else their length.
pub(super) fn next_intact(bytes: &[u8], segment: u64) -> usize {
    let is_intact = |rest: &[u8]| {
        rest.get(PREFIX).is_some_and(|kind| (HEAD..=SYNCED).contains(kind))
            && stated_length(rest) != Some(PREFIX)
            && matches!(decode(rest, segment), Ok(Found::Record(..)))
    };
    (1..bytes.len()).find(|at| is_intact(&bytes[*at..])).unwrap_or(bytes.len())
}

/// Name of a segment's file.
pub(super) fn file_name(segment: u64) -> String {
    format!("{segment:016x}.log")
}

/// The number in a segment's file name.
pub(super) fn parse_name(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_suffix(".log")?, 16).ok()
}
