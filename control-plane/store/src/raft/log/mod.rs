//! The Raft log on disk: segment files of checksummed records, one writer thread, group commit.
//!
//! Entries, votes, truncations and purges are records of one sequence, so that their order on
//! disk is their order in time ([`writer`]). Purging drops whole segments; each segment's head
//! repeats what older ones said ([`record`]). At start the sequence is read back ([`recover`]).
//! Segments are made and filled with zeros ahead ([`spare`]). The newest entries stay in memory for followers in step ([`memory`]); older ones are read
//! from disk. On a full disk the log continues in reserved files ([`reserve`]).

mod memory;
mod record;
mod recover;
mod reserve;
mod scan;
mod spare;
mod times;
mod writer;

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::Stream;
use memory::{Looked, Place};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use record::{Found, Record};
pub(super) use reserve::Reserve;
pub(super) use scan::Scan;
use spare::Spares;
pub(super) use times::SyncTimes;
use tokio::sync::{mpsc, oneshot};
use writer::{Done, Job, SharedMemory, Start, Writer, lock};

use super::config::{Entry, LogId, Tuning, TypeConfig, Vote};
use super::disk::Disk;
use super::space::Space;

/// Jobs that may wait for the writer; each is a batch of entries already.
const JOBS: usize = 256;
/// Most bytes of entries read in one go: one message to a follower stays below gRPC's limit.
const READ_BYTES: usize = 1024 * 1024;
/// Entries read at a time for applying.
const APPLY_ENTRIES: u64 = 256;

type PendingWrite = oneshot::Receiver<io::Result<()>>;

/// The log of one member. Clones share it; openraft holds one, each of its readers another.
#[derive(Debug, Clone)]
pub struct LogStore {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    memory: SharedMemory,
    jobs: mpsc::Sender<(Job, Option<LogId>)>,
    space: Arc<Space>,
    pub(super) sync_times: Arc<SyncTimes>,
    /// See [`LogStore::purging_in_background`]; holds the result of the last purge.
    background_purge: Option<Arc<tokio::sync::Mutex<Option<PendingWrite>>>>,
}

impl LogStore {
    /// Opens the log in `dir`, or begins one. Reads all of it; starts the writer thread, which
    /// ends when the last clone is dropped.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, tuning: &Tuning) -> io::Result<Self> {
        let reserve = Arc::new(Reserve::open(disk.clone(), dir, tuning.segment_bytes));
        let found = recover::recover(&*disk, dir, tuning.segment_bytes, &reserve)?;
        let memory: SharedMemory = Arc::new(std::sync::Mutex::new(found.memory));
        let sizes = (tuning.segment_bytes, tuning.cache_bytes);
        let spares = Spares::new(disk.clone(), dir, tuning.segment_bytes, reserve.clone())?;
        let start = Start { segments: found.segments, next_segment: found.next_segment, open_tail: found.open_tail };
        let writer = Writer::new(disk.clone(), dir.to_path_buf(), memory.clone(), sizes, start, spares)?;
        let (jobs, queue) = mpsc::channel(JOBS);
        let space = Space::new(disk.clone(), dir.to_path_buf(), tuning.segment_bytes, reserve);
        let weak = Arc::downgrade(&space);
        let sync_times = Arc::new(SyncTimes::default());
        let times = sync_times.clone();
        std::thread::Builder::new().name("raft-log".into()).spawn(move || writer.run(queue, &weak, &times))?;
        Ok(Self { disk, dir: dir.to_path_buf(), memory, jobs, space, sync_times, background_purge: None })
    }

    /// Makes a purge return before it is on disk, since openraft's main loop, and so the heartbeats, would wait for it.
    /// A snapshot covers the entries already.
    pub(super) fn purging_in_background(self) -> Self {
        Self { background_purge: Some(Arc::default()), ..self }
    }

    /// The writer deletes the segments that the entries in memory no longer need. No further entry may be removed from
    /// there until it has done so, or it would delete more than the purge record says.
    pub(super) async fn finish_purge(&self) -> io::Result<()> {
        let Some(last) = &self.background_purge else { return Ok(()) };
        let Some(result) = last.lock().await.take() else { return Ok(()) };
        result.await.map_err(|_| io::Error::other("the log's writer has stopped"))?
    }

    pub(super) fn space(&self) -> &Arc<Space> {
        &self.space
    }

    /// The last entry that only a snapshot has.
    pub(super) fn purged(&self) -> Option<LogId> {
        lock(&self.memory).purged
    }

    /// Whether a log was begun in `dir`, and something of it is left: it has a segment from its first start on.
    ///
    /// # Errors
    /// The folder is there, and cannot be read.
    pub fn exists(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
        match disk.list(dir) {
            Ok(names) => Ok(names.iter().any(|name| record::parse_name(name).is_some())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Bytes of live entries on disk.
    pub fn bytes(&self) -> u64 {
        lock(&self.memory).disk_bytes()
    }

    /// Nothing was ever written to it.
    pub(crate) fn is_blank(&self) -> bool {
        let memory = lock(&self.memory);
        memory.vote.is_none() && memory.last_log_id().is_none()
    }

    /// With it goes what was committed by now: the entries up to there are in the queue already, or on disk.
    async fn send(&self, job: Job) -> io::Result<()> {
        let stopped = |_| io::Error::other("the log's writer has stopped");
        let committed = lock(&self.memory).committed;
        self.jobs.send((job, committed)).await.map_err(stopped)
    }

    async fn durable(&self, job: impl FnOnce(Done) -> Job) -> io::Result<()> {
        let (tell, told) = oneshot::channel();
        self.send(job(Done::Caller(tell))).await?;
        told.await.map_err(|_| io::Error::other("the log's writer has stopped"))?
    }

    /// Later entries go into a new segment.
    pub(super) async fn begin_segment(&self) -> io::Result<()> {
        self.durable(|done| Job::Rotate { done }).await
    }

    async fn read(&self, start: u64, end: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let found = lock(&self.memory).look(start, end, max_bytes);
        let cold = found.iter().any(|(_, l)| matches!(l, Looked::OnDisk(_)));
        if !cold {
            let here = found.into_iter().filter_map(|(_, l)| match l {
                Looked::Here(entry) => Some(entry),
                Looked::OnDisk(_) => None,
            });
            return Ok(here.collect());
        }
        let (disk, dir) = (self.disk.clone(), self.dir.clone());
        let read = move || {
            let load = |(id, looked)| match looked {
                Looked::Here(entry) => Ok(entry),
                Looked::OnDisk(place) => load(&*disk, &dir, id, place),
            };
            found.into_iter().map(load).collect()
        };
        match tokio::task::spawn_blocking(read).await.map_err(io::Error::other)? {
            // Purged while it was read, and its segment removed or erased: as if it had been purged before.
            Err(_) if start < lock(&self.memory).first_index() => Ok(Vec::new()),
            read => read,
        }
    }
}

fn load(disk: &dyn Disk, dir: &Path, id: LogId, place: Place) -> io::Result<Entry> {
    let path = dir.join(record::file_name(place.segment));
    let bytes = disk.read_at(&path, place.offset, place.length as usize)?;
    match record::decode(&bytes, place.segment)? {
        Found::Record(Record::Entry(entry), _) if entry.log_id == id => Ok(entry),
        _ => {
            let text = format!("entry {id} is damaged in {} at byte {}", path.display(), place.offset);
            Err(io::Error::new(io::ErrorKind::InvalidData, text))
        }
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(s) => *s,
        Bound::Excluded(s) => s + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(e) => e + 1,
        Bound::Excluded(e) => *e,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = bounds(&range);
        let first = lock(&self.memory).first_index();
        self.read(start.max(first), end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(lock(&self.memory).vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, READ_BYTES).await
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // Piece by piece: a long range of large entries would not fit memory.
        let (start, end) = bounds(&range);
        let log = self.clone();
        let pieces = futures::stream::try_unfold(start, move |next| {
            let log = log.clone();
            async move {
                if next >= end {
                    return Ok(None);
                }
                let piece = log.read(next, end.min(next + APPLY_ENTRIES), READ_BYTES).await?;
                if piece.is_empty() && next < lock(&log.memory).first_index() {
                    // Ending here would make openraft take the rest for applied.
                    let text = format!("log entries from {next} must be applied, but were purged");
                    return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                }
                let after = next + piece.len() as u64;
                let items = futures::stream::iter(piece.into_iter().map(Ok::<_, io::Error>));
                Ok::<_, io::Error>((after > next).then_some((items, after)))
            }
        });
        Box::pin(futures::TryStreamExt::try_flatten(pieces))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let memory = lock(&self.memory);
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id: memory.last_log_id() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = *vote;
        self.durable(|done| Job::Vote { vote, done }).await?;
        // Readers compare it with the entries they read: only what is durable counts.
        lock(&self.memory).vote = Some(vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // Written with the next job: losing it costs nothing but time, and a job of its own would wake the writer.
        if committed.is_some() {
            lock(&self.memory).committed = committed;
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(lock(&self.memory).committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let append = lock(&self.memory).append(&entries);
        let done = Done::Raft(callback);
        self.send(Job::Append { append, entries, done }).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.finish_purge().await?;
        let keep = last_log_id.map(|id| id.index);
        lock(&self.memory).truncate(keep);
        // Waited for: what follows may be a snapshot, whose place the entries cut off here must not take after a crash.
        self.durable(|done| Job::Truncate { keep, done }).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.finish_purge().await?;
        lock(&self.memory).purge(log_id);
        let job = |done| Job::Purge { upto: log_id, done };
        let Some(last) = &self.background_purge else { return self.durable(job).await };
        let (tell, told) = oneshot::channel();
        *last.lock().await = Some(told);
        self.send(job(Done::Caller(tell))).await
    }
}
