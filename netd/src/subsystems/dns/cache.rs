//! Answers of the node's resolvers, kept in wire format and bounded in count, size and age. Pure.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, Record};

use super::respond::Question;
use super::wire;

/// The most answers kept.
pub(crate) const MAX_ENTRIES: usize = 2048;
/// The most bytes of answers kept.
pub(crate) const MAX_BYTES: usize = 512 * 1024;
/// No answer is kept longer than this many seconds.
const MAX_TTL: u32 = 30;

#[derive(Debug)]
struct Entry {
    bytes: Box<[u8]>,
    stored: Instant,
    /// Its key in `Cache::expiry`.
    expiry: (Instant, u64),
}

/// When full, it evicts the answer that would expire first.
#[derive(Debug, Default)]
pub(crate) struct Cache {
    entries: HashMap<Question, Entry>,
    /// The number makes keys unique.
    expiry: BTreeMap<(Instant, u64), Question>,
    inserted: u64,
    bytes: usize,
}

impl Cache {
    /// The cached answer, with its TTLs reduced by its age.
    pub fn get(&self, question: &Question, now: Instant) -> Option<Message> {
        let entry = self.entries.get(question).filter(|entry| now < entry.expiry.0)?;
        let age = u32::try_from(now.saturating_duration_since(entry.stored).as_secs()).ok()?;
        let mut message = wire::decode(&entry.bytes)?;
        for record in message.answers.iter_mut().chain(&mut message.authorities).chain(&mut message.additionals) {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(message)
    }

    /// Keeps an answer if it may be cached. `bytes` is the wire format of `message`.
    pub fn insert(&mut self, question: &Question, message: &Message, bytes: &[u8], now: Instant) {
        let Some(lifetime) = lifetime(message) else { return };
        self.remove(question);
        while let Some(((expires, _), first)) = self.expiry.first_key_value()
            && (*expires <= now || self.entries.len() >= MAX_ENTRIES || self.bytes + bytes.len() > MAX_BYTES)
        {
            self.remove(&first.clone());
        }
        self.inserted += 1;
        self.bytes += bytes.len();
        let expiry = (now + lifetime, self.inserted);
        self.expiry.insert(expiry, question.clone());
        self.entries.insert(question.clone(), Entry { bytes: bytes.into(), stored: now, expiry });
    }

    fn remove(&mut self, question: &Question) {
        if let Some(entry) = self.entries.remove(question) {
            self.expiry.remove(&entry.expiry);
            self.bytes -= entry.bytes.len();
        }
    }

    /// The number of answers and their bytes.
    #[cfg(test)]
    pub(crate) fn size(&self) -> (usize, usize) {
        (self.entries.len(), self.bytes)
    }
}

/// How long an answer may be cached. A negative answer needs a SOA record for that (RFC 2308).
fn lifetime(message: &Message) -> Option<Duration> {
    let minimum = |record: &Record| if let RData::SOA(soa) = &record.data { Some(soa.minimum) } else { None };
    let negative = message.authorities.iter().find_map(minimum);
    let limit = match message.response_code {
        _ if message.truncation => return None,
        ResponseCode::NoError if !message.answers.is_empty() => negative.unwrap_or(MAX_TTL),
        ResponseCode::NoError | ResponseCode::NXDomain => negative?,
        _ => return None,
    };
    let seconds = message.all_sections().map(|record| record.ttl).fold(limit.min(MAX_TTL), u32::min);
    (seconds > 0).then(|| Duration::from_secs(seconds.into()))
}
