//! The one thread that writes the log: it takes whatever has queued up meanwhile, writes it in
//! one go, makes it durable with one fsync, and only then reports each job as done. Order in
//! the file is the order of the jobs, votes and entries alike: that is what Raft's safety
//! rests on.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use openraft::EntryPayload;
use openraft::storage::IOFlushed;
use tokio::sync::{mpsc, oneshot};

use super::SyncTimes;
use super::memory::{Memory, Place};
use super::record::{self, Head, MAGIC, MAGIC_LEN, Record};
use super::recover::OpenTail;
use super::reserve::Reserve;
use super::spare::{Segment, Spares};
use crate::raft::config::{Entry, LogId, TypeConfig, Vote};
use crate::raft::disk::{Disk, DiskFile, SyncSite, gently, is_full};
use crate::raft::space::{CHECK_PERIOD, Space};

/// Most bytes in one write: beyond this, waiting longer only adds latency.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Bounds a record without its payload, a segment's head, and the records that end a commit.
const RECORD_BYTES: u64 = 160;
/// Bounds an entry that lists the members.
const MEMBERSHIP_BYTES: u64 = 2048;

/// Whom to tell that a job is durable.
pub(super) enum Done {
    Raft(IOFlushed<TypeConfig>),
    Caller(oneshot::Sender<io::Result<()>>),
}

impl Done {
    fn tell(self, result: io::Result<()>) {
        match self {
            Done::Raft(callback) => callback.io_completed(result),
            // A caller that went away needs no answer.
            Done::Caller(sender) => drop(sender.send(result)),
        }
    }
}

/// Work for the writer.
pub(super) enum Job {
    Append {
        append: u64,
        entries: Vec<Entry>,
        done: Done,
    },
    Vote {
        vote: Vote,
        done: Done,
    },
    Truncate {
        keep: Option<u64>,
        done: Done,
    },
    Purge {
        upto: LogId,
        done: Done,
    },
    /// Begins a new segment, so that a purge can remove the current one.
    Rotate {
        done: Done,
    },
}

impl Job {
    /// At least what it takes in a segment.
    fn max_bytes(&self) -> u64 {
        match self {
            Job::Append { entries, .. } => entries.iter().map(max_entry_bytes).sum(),
            Job::Vote { .. } | Job::Truncate { .. } | Job::Purge { .. } | Job::Rotate { .. } => RECORD_BYTES,
        }
    }

    /// Removes the first entries of an append that is larger than `bytes`, and returns them as a job of their own.
    fn split_front(&mut self, bytes: u64) -> Option<Job> {
        let Job::Append { append, entries, .. } = self else { return None };
        let mut total = 0;
        let fitting = entries.iter().take_while(|entry| {
            total += max_entry_bytes(entry);
            total <= bytes
        });
        let count = fitting.count().max(1);
        if count >= entries.len() {
            return None;
        }
        // The remainder reports for both: a failure of this part breaks the log.
        let done = Done::Caller(oneshot::channel().0);
        Some(Job::Append { append: *append, entries: entries.drain(..count).collect(), done })
    }
}

fn max_entry_bytes(entry: &Entry) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(payload) => RECORD_BYTES + payload.0.len() as u64,
        EntryPayload::Blank => RECORD_BYTES,
        EntryPayload::Membership(_) => MEMBERSHIP_BYTES,
    }
}

/// The largest job that fits a new segment of this size.
fn max_job_bytes(segment_bytes: u64) -> u64 {
    segment_bytes.saturating_sub(2 * RECORD_BYTES)
}

pub(super) type SharedMemory = Arc<Mutex<Memory>>;

pub(super) fn lock(memory: &SharedMemory) -> MutexGuard<'_, Memory> {
    memory.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) struct Writer {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    memory: SharedMemory,
    segment_bytes: u64,
    cache_bytes: usize,
    file: Box<dyn DiskFile>,
    spares: Spares,
    /// The file's number and what the next head will say.
    head: Head,
    offset: u64,
    /// Up to here the file can be written even if the disk is full.
    allocated: u64,
    /// The file is durable up to there; its head is not before the first commit.
    synced: bool,
    segments: VecDeque<u64>,
    buffer: Vec<u8>,
    broken: Option<String>,
}

#[derive(Default)]
struct Batch {
    committed: Option<LogId>,
    places: Vec<(u64, Vec<(u64, Place)>)>,
    done: Vec<Done>,
    has_vote: bool,
    purged: bool,
}

/// The segments that recovery has found.
pub(super) struct Start {
    pub segments: Vec<u64>,
    pub next_segment: u64,
    pub open_tail: Option<OpenTail>,
}

impl Writer {
    /// Starts a fresh segment, or continues the last one if it was left open.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        memory: SharedMemory,
        sizes: (u64, usize),
        start: Start,
        mut spares: Spares,
    ) -> io::Result<Self> {
        let mut segments = VecDeque::from(start.segments);
        let mut number = start.next_segment;
        match start.open_tail {
            Some(_) => number -= 1,
            None => segments.push_back(number),
        }
        let head = {
            let known = lock(&memory);
            Head {
                segment: number,
                first_segment: known.first_segment().unwrap_or(number),
                vote: known.vote,
                committed: known.committed,
                purged: known.purged,
            }
        };
        let (segment, offset) = match start.open_tail {
            Some(tail) => {
                let file = disk.open(&dir.join(record::file_name(number)))?;
                (Segment { file, allocated_bytes: tail.file_bytes }, tail.offset)
            }
            None => begin(&*disk, &dir, &head, &mut spares, 0)?,
        };
        Ok(Self {
            disk,
            dir,
            memory,
            segment_bytes: sizes.0,
            cache_bytes: sizes.1,
            file: segment.file,
            spares,
            head,
            offset,
            allocated: segment.allocated_bytes,
            synced: start.open_tail.is_some(),
            segments,
            buffer: Vec::new(),
            broken: None,
        })
    }

    pub(super) fn run(
        mut self,
        mut jobs: mpsc::Receiver<(Job, Option<LogId>)>,
        space: &Weak<Space>,
        times: &SyncTimes,
    ) {
        // A job that did not fit the allocated space, and starts the next batch.
        let mut deferred = None;
        while let Some((mut first, mut committed)) = deferred.take().or_else(|| jobs.blocking_recv()) {
            times.begin();
            self.buffer.clear();
            // Each part must fit a reserved file, in case the disk is full.
            if !self.fits(first.max_bytes())
                && let Some(front) = first.split_front(max_job_bytes(self.spares.reserve().file_bytes()))
            {
                deferred = Some((std::mem::replace(&mut first, front), committed.take()));
            }
            let mut batch = Batch { committed, ..Batch::default() };
            // Staged even when preparing failed: the job's owner must be told.
            let prepared = self.prepare(&first, space);
            let mut result = prepared.and(self.stage(first, &mut batch));
            while self.buffer.len() < BATCH_BYTES && result.is_ok() && deferred.is_none() {
                let Ok((job, committed)) = jobs.try_recv() else { break };
                if !self.fits(job.max_bytes()) || matches!(job, Job::Rotate { .. }) {
                    deferred = Some((job, committed));
                    break;
                }
                batch.committed = committed;
                result = self.stage(job, &mut batch);
            }
            let result = result.and_then(|()| self.commit(&batch, space));
            times.end();
            self.report(batch, result);
        }
    }

    fn fits(&self, job_bytes: u64) -> bool {
        self.offset + self.buffer.len() as u64 + job_bytes + RECORD_BYTES <= self.allocated
    }

    fn allocate(&mut self, job_bytes: u64) -> io::Result<()> {
        if !self.fits(job_bytes) {
            let end = self.offset + job_bytes + RECORD_BYTES;
            self.file.preallocate(end)?;
            self.allocated = end;
        }
        Ok(())
    }

    /// Finds space for a job before it is encoded: a record's checksum ties it to its segment.
    fn prepare(&mut self, job: &Job, space: &Weak<Space>) -> io::Result<()> {
        let job_bytes = job.max_bytes();
        if let Some(why) = &self.broken {
            // After a failed fsync nobody knows what is on disk: never write on.
            return Err(io::Error::other(format!("the log failed before: {why}")));
        }
        if self.offset >= self.segment_bytes || matches!(job, Job::Rotate { .. }) {
            self.rotate(job_bytes, space)?;
        } else if self.offset >= self.segment_bytes / 4 {
            self.spares.begin();
        }
        match self.allocate(job_bytes) {
            Err(error) if is_full(&error) && job_bytes <= max_job_bytes(self.segment_bytes) => {
                self.rotate(job_bytes, space)
            }
            Err(error) if is_full(&error) => wait_for_space(space, || self.allocate(job_bytes)),
            allocated => allocated,
        }
    }

    fn stage(&mut self, job: Job, batch: &mut Batch) -> io::Result<()> {
        let segment = self.head.segment;
        match job {
            Job::Append { append, entries, done } => {
                batch.done.push(done);
                let mut places = Vec::with_capacity(entries.len());
                for entry in &entries {
                    let start = self.buffer.len();
                    record::encode_entry(&mut self.buffer, segment, entry)?;
                    let place = Place {
                        segment,
                        offset: self.offset + start as u64,
                        length: (self.buffer.len() - start) as u32,
                    };
                    places.push((entry.log_id.index, place));
                }
                batch.places.push((append, places));
            }
            Job::Vote { vote, done } => {
                batch.done.push(done);
                batch.has_vote = true;
                self.head.vote = Some(vote);
                record::encode(&mut self.buffer, segment, &Record::Vote(vote))?;
            }
            Job::Rotate { done } => batch.done.push(done),
            Job::Truncate { keep, done } => {
                batch.done.push(done);
                record::encode(&mut self.buffer, segment, &Record::Truncate(keep))?;
            }
            Job::Purge { upto, done } => {
                batch.done.push(done);
                batch.purged = true;
                let first_segment = lock(&self.memory).first_segment().unwrap_or(segment);
                self.head.purged = self.head.purged.max(Some(upto));
                self.head.first_segment = self.head.first_segment.max(first_segment);
                let first_segment = self.head.first_segment;
                record::encode(&mut self.buffer, segment, &Record::Purge { upto, first_segment })?;
            }
        }
        Ok(())
    }

    fn commit(&mut self, batch: &Batch, space: &Weak<Space>) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        if let Some(id) = batch.committed.filter(|id| Some(*id) > self.head.committed) {
            self.head.committed = Some(id);
            record::encode(&mut self.buffer, self.head.segment, &Record::Committed(id))?;
        }
        if self.synced {
            record::encode(&mut self.buffer, self.head.segment, &Record::Synced(self.offset))?;
        }
        wait_for_space(space, || self.file.write_at(self.offset, &self.buffer))?;
        self.file.sync(if batch.has_vote { SyncSite::Vote } else { SyncSite::Append })?;
        self.offset += self.buffer.len() as u64;
        self.synced = true;
        Ok(())
    }

    fn report(&mut self, batch: Batch, result: io::Result<()>) {
        match &result {
            Ok(()) => {
                let mut memory = lock(&self.memory);
                for (append, places) in &batch.places {
                    memory.placed(*append, places, self.cache_bytes);
                }
            }
            Err(e) => {
                tracing::error!(error = %e, "cannot write the Raft log; stopping this member");
                self.broken.get_or_insert_with(|| e.to_string());
            }
        }
        for done in batch.done {
            done.tell(match &result {
                Ok(()) => Ok(()),
                Err(e) => Err(io::Error::new(e.kind(), e.to_string())),
            });
        }
        if batch.purged && result.is_ok() {
            self.drop_segments();
        }
    }

    /// Begins the next segment. The finished one must be durable and end with its last record first.
    fn rotate(&mut self, job_bytes: u64, space: &Weak<Space>) -> io::Result<()> {
        self.pad_for_reserve(space)?;
        wait_for_space(space, || self.file.set_len(self.offset))?;
        self.file.sync(SyncSite::Append)?;
        self.head.segment += 1;
        self.segments.push_back(self.head.segment);
        self.synced = false;
        let (segment, offset) =
            wait_for_space(space, || begin(&*self.disk, &self.dir, &self.head, &mut self.spares, job_bytes))?;
        self.file = segment.file;
        self.allocated = segment.allocated_bytes;
        self.offset = offset;
        Ok(())
    }

    /// Keeps a segment as long as a reserved file, so that it can become one when it is purged.
    fn pad_for_reserve(&mut self, space: &Weak<Space>) -> io::Result<()> {
        let reserve = self.spares.reserve();
        let file_bytes = reserve.file_bytes();
        if self.offset >= file_bytes || self.allocated < file_bytes || !reserve.wants_segments() {
            return Ok(());
        }
        let padding = record::padding(self.head.segment, (file_bytes - self.offset) as usize)?;
        wait_for_space(space, || self.file.write_at(self.offset, &padding))?;
        self.offset += padding.len() as u64;
        Ok(())
    }

    /// Removes segments that hold nothing live. Should a crash bring one back, the first
    /// segment named in a newer one voids it.
    fn drop_segments(&mut self) {
        let live = self.segments.partition_point(|s| *s < self.head.first_segment);
        let dead: Vec<_> = self.segments.drain(..live).map(|s| self.dir.join(record::file_name(s))).collect();
        remove(self.spares.reserve(), dead);
    }
}

/// Repeats `write` while the disk is full, unless the member stops. Unlike a failed fsync, it is safe to repeat.
fn wait_for_space<T>(space: &Weak<Space>, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        let result = write();
        let Some(space) = space.upgrade() else { return result };
        let stalled = result.as_ref().is_err_and(is_full) && !space.is_closed();
        space.set_stalled(stalled);
        if !stalled {
            return result;
        }
        std::thread::sleep(CHECK_PERIOD);
    }
}

/// Removes files beside the log: the file system takes its time for each, and appends would wait.
fn remove(reserve: &Arc<Reserve>, files: Vec<PathBuf>) {
    if files.is_empty() {
        return;
    }
    let reserve = reserve.clone();
    let each = move || {
        for file in files {
            if let Err(error) = gently(|| reserve.recycle(&file)) {
                tracing::warn!(file = %file.display(), %error, "a purged log segment cannot be removed");
            }
        }
    };
    if let Err(error) = std::thread::Builder::new().name("raft-purge".into()).spawn(each) {
        tracing::warn!(%error, "cannot start a thread to remove purged log segments; they remain until the next start");
    }
}

/// Begins a segment and makes its name durable; its head becomes so with the first commit, and until
/// then nothing rests on it: older segments are dropped only after a commit.
fn begin(disk: &dyn Disk, dir: &Path, head: &Head, spares: &mut Spares, job_bytes: u64) -> io::Result<(Segment, u64)> {
    let mut segment = spares.take(head.segment, job_bytes + 2 * RECORD_BYTES)?;
    let mut bytes = MAGIC.to_vec();
    debug_assert_eq!(bytes.len() as u64, MAGIC_LEN);
    record::encode(&mut bytes, head.segment, &Record::Head(head.clone()))?;
    segment.file.write_at(0, &bytes)?;
    disk.sync_dir(dir, SyncSite::LogDir)?;
    Ok((segment, bytes.len() as u64))
}
