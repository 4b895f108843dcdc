//! Streams an object of unknown size as a multipart upload. S3 shows the object only once the upload is completed.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::StatusCode;
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::path::Path;
use object_store::{MultipartId, PutPayloadMut};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::executor::Task;
use crate::object::Object;
use crate::transport::Transport;

const MIB: u64 = 1 << 20;
/// S3's limit.
const MAX_PARTS: usize = 10_000;
/// The expected size fills at most these. They are all the same size, which some servers require.
const PLANNED_PARTS: usize = 9_000;
/// Beyond the planned parts, the size doubles after this many.
const PARTS_PER_DOUBLING: usize = 150;
const MIN_PART_BYTES: u64 = 8 * MIB;
const MAX_PART_BYTES: u64 = 1024 * MIB;
/// For the parts in flight and the one being filled. A larger part is the only one in memory.
const BUFFER_BYTES: u64 = 24 * MIB;
/// A part consists of such chunks, and the transport notices each one as progress.
const CHUNK_BYTES: usize = 64 << 10;
/// A backup ends in a checksum, so this identifies it.
const TAIL_BYTES: usize = 32;
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);
/// On a slow link a part takes minutes, and the sender of a backup gives up on a writer that blocks for that long. So
/// a full buffer still accepts one chunk in this period, up to [`MIN_PART_BYTES`].
const TRICKLE_PERIOD: Duration = Duration::from_secs(1);
/// The trickle ends if nothing was sent for this long, so that the sender notices a dead link.
const TRICKLE_MAX_IDLE: Duration = Duration::from_secs(30);

/// An object that does not exist until [`Upload::finish`]. Dropping it aborts the upload.
///
/// As with a file, `&Upload` implements [`Write`].
pub struct Upload {
    bucket: Bucket,
    path: Path,
    id: MultipartId,
    parts: Mutex<Parts>,
    is_complete: bool,
}

#[derive(Default)]
struct Parts {
    expected_bytes: u64,
    written_bytes: u64,
    tail: Vec<u8>,
    filling: PutPayloadMut,
    in_flight: VecDeque<Task<PartId>>,
    stored: Vec<PartId>,
    /// What is left of the chunk that a full buffer last accepted.
    trickle_bytes: usize,
    /// The server would accept an upload that lacks a part.
    failure: Option<Error>,
}

impl Parts {
    fn next_index(&self) -> usize {
        self.stored.len() + self.in_flight.len()
    }

    fn next_size(&self) -> u64 {
        part_size(self.expected_bytes, self.next_index())
    }

    fn wait_until_in_flight(&mut self, at_most: usize) -> Result<(), Error> {
        while self.failure.is_none()
            && self.in_flight.len() > at_most
            && let Some(oldest) = self.in_flight.pop_front()
        {
            self.record(oldest.wait());
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn record(&mut self, sent: Result<PartId, Error>) {
        match sent {
            Ok(part) => self.stored.push(part),
            Err(error) => self.failure = Some(error),
        }
    }

    /// Returns how many bytes may be written now.
    fn wait_for_room(&mut self, transport: &Transport) -> Result<usize, Error> {
        let size = self.next_size();
        let (at_most, filled) = (max_in_flight(size), self.filling.content_length());
        while self.failure.is_none()
            && self.in_flight.len() > at_most
            && let Some(oldest) = self.in_flight.front()
        {
            let trickle = self.trickle_bytes.min((MIN_PART_BYTES as usize).saturating_sub(filled));
            if trickle > 0 {
                return Ok(trickle);
            }
            match oldest.wait_for(TRICKLE_PERIOD) {
                Some(sent) => {
                    self.in_flight.pop_front();
                    self.record(sent);
                }
                None if transport.idle_time() < TRICKLE_MAX_IDLE => self.trickle_bytes = CHUNK_BYTES,
                None => {}
            }
        }
        self.failure.clone().map_or(Ok((size as usize - filled).min(CHUNK_BYTES)), Err)
    }
}

fn part_size(expected_bytes: u64, index: usize) -> u64 {
    let planned = expected_bytes.div_ceil(PLANNED_PARTS as u64).next_multiple_of(MIB);
    let doublings = index.checked_sub(PLANNED_PARTS).map_or(0, |extra| extra / PARTS_PER_DOUBLING + 1);
    (planned.clamp(MIN_PART_BYTES, MAX_PART_BYTES) << doublings).min(MAX_PART_BYTES)
}

/// While another part of that size is being filled.
fn max_in_flight(part_bytes: u64) -> usize {
    (BUFFER_BYTES / part_bytes).saturating_sub(1) as usize
}

fn empty_part() -> PutPayloadMut {
    PutPayloadMut::new().with_block_size(CHUNK_BYTES)
}

impl Upload {
    pub(crate) fn start(bucket: Bucket, path: Path) -> Result<Self, Error> {
        let (store, key) = (bucket.store.clone(), path.clone());
        let created = async move { store.create_multipart(&key).await };
        // Without the answer, a cancelled upload could not be aborted.
        let id = bucket.executor.spawn_with_grace(ABORT_TIMEOUT, created).wait()?;
        let parts = Mutex::new(Parts { filling: empty_part(), ..Parts::default() });
        Ok(Self { bucket, path, id, parts, is_complete: false })
    }

    /// Sizes the parts for an object of about `bytes`. Call it within the first 8 MiB.
    pub fn expect_size(&self, bytes: u64) {
        let mut parts = self.parts();
        parts.expected_bytes = parts.expected_bytes.max(bytes);
    }

    /// Creates or replaces the object, and returns its size.
    pub fn finish(mut self) -> Result<u64, Error> {
        let mut parts = std::mem::take(&mut *self.parts());
        if !parts.filling.is_empty() {
            self.send_part(&mut parts)?;
        }
        parts.wait_until_in_flight(0)?;
        let (store, path, id) = (self.bucket.store.clone(), self.path.clone(), self.id.clone());
        let stored = std::mem::take(&mut parts.stored);
        let completed = self.bucket.executor.spawn(async move { store.complete_multipart(&path, &id, stored).await });
        match (completed.wait(), self.is_stored(&parts)) {
            // Also if only the response was lost.
            (_, Ok(true)) => {}
            (Err(error), _) => return Err(error),
            (Ok(_), Ok(false)) => return Err(Error::Mismatch),
            (Ok(_), Err(error)) if error.status() == Some(StatusCode::NOT_FOUND) => return Err(error),
            // The server has confirmed the object. The credentials may not allow reading it.
            (Ok(_), Err(_)) => {}
        }
        self.is_complete = true;
        Ok(parts.written_bytes)
    }

    fn is_stored(&self, parts: &Parts) -> Result<bool, Error> {
        let object = Object::open(self.bucket.clone(), self.path.clone())?;
        if object.size() != parts.written_bytes {
            return Ok(false);
        }
        Ok(parts.tail.is_empty() || object.fetch(object.size() - parts.tail.len() as u64)? == parts.tail)
    }

    fn send_part(&self, parts: &mut Parts) -> Result<(), Error> {
        let index = parts.next_index();
        if index == MAX_PARTS {
            return Err(Error::Limit(MAX_PARTS, "parts in an upload"));
        }
        let data = std::mem::replace(&mut parts.filling, empty_part()).freeze();
        let (store, path, id) = (self.bucket.store.clone(), self.path.clone(), self.id.clone());
        let request = self.bucket.executor.spawn(async move { store.put_part(&path, &id, index, data).await });
        parts.in_flight.push_back(request);
        Ok(())
    }

    fn parts(&self) -> MutexGuard<'_, Parts> {
        self.parts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Write for &Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut parts = self.parts();
        let size = parts.next_size();
        if parts.filling.content_length() as u64 >= size {
            parts.wait_until_in_flight(max_in_flight(size))?;
            self.send_part(&mut parts)?;
        }
        let room = parts.wait_for_room(&self.bucket.transport)?;
        let taken = &bytes[..bytes.len().min(room)];
        parts.trickle_bytes = parts.trickle_bytes.saturating_sub(taken.len());
        parts.filling.extend_from_slice(taken);
        parts.written_bytes += taken.len() as u64;
        parts.tail = tail(&[&parts.tail[..], tail(taken)].concat()).to_vec();
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn tail(bytes: &[u8]) -> &[u8] {
    &bytes[bytes.len().saturating_sub(TAIL_BYTES)..]
}

impl Drop for Upload {
    fn drop(&mut self) {
        if self.is_complete {
            return;
        }
        self.parts().in_flight.clear();
        let (store, path, id) = (self.bucket.store.clone(), self.path.clone(), self.id.clone());
        let abort = async move { Ok(tokio::time::timeout(ABORT_TIMEOUT, store.abort_multipart(&path, &id)).await) };
        // If this fails, the parts stay invisible until a lifecycle rule of the bucket deletes them.
        drop(self.bucket.executor.spawn_cleanup(abort).wait());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// `None` if the parts run out.
    fn peak_memory(expected: u64, actual: u64) -> Option<u64> {
        let (mut sent, mut peak) = (0, 0);
        for index in 0..MAX_PARTS {
            let size = part_size(expected, index);
            sent += size;
            peak = peak.max(size * (max_in_flight(size) as u64 + 1));
            if sent >= actual {
                return Some(peak);
            }
        }
        None
    }

    #[test]
    fn large_objects_fit_the_part_limit_in_bounded_memory() {
        for size in [1, 10 * GIB, 79 * GIB, 200 * GIB] {
            assert!(peak_memory(size, size).is_some_and(|peak| peak <= 24 * MIB), "{size}");
        }
        assert_eq!(peak_memory(560 * GIB, 560 * GIB), Some(64 * MIB));
        assert_eq!(peak_memory(5120 * GIB, 5120 * GIB), Some(583 * MIB));
    }

    #[test]
    fn a_wrong_estimate_is_tolerated() {
        assert_eq!(peak_memory(0, 70 * GIB), Some(24 * MIB));
        assert!(peak_memory(0, 300 * GIB).is_some());
        assert!(peak_memory(500 * GIB, 1000 * GIB).is_some());
        assert_eq!(part_size(u64::MAX, MAX_PARTS), MAX_PART_BYTES);
    }
}
