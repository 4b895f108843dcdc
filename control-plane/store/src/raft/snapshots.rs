//! Snapshot files: written aside, fsynced, renamed, the folder fsynced; only then is an older
//! one removed and the log purged.
//!
//! ```text
//! "TRLSNAP" version:u8  length:u32le crc:u32le postcard(SnapshotMeta)  store snapshot
//! ```
//!
//! On a full disk, the only member writes them into its preallocated [`Room`].

mod arrival;
mod room;

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

pub(super) use self::room::Room;
use super::config::{LogId, SnapshotMeta};
use super::disk::{Disk, DiskFile, PIECE_BYTES, SyncSite, gently, is_full};
use super::format::Encoded;
use crate::snapshot::{Capture, SnapshotError, check, read_from};
use crate::{HistoryLimits, State};

/// A new format must also compute its checksums differently, or it is taken for a damaged version byte.
const MAGIC: &[u8; 8] = b"TRLSNAP\x01";
/// Largest description accepted: memberships are a handful of members.
const MAX_META: u32 = 1024 * 1024;
/// How the names of unfinished ones end.
const DRAFT: &str = ".tmp";
/// The unfinished one that has a file of the [`Room`].
const ROOM_DRAFT: &str = "room.tmp";
/// One write: large enough for the disk, small enough for memory.
const WRITE_BYTES: usize = 256 * 1024;

/// A snapshot, open for reading from its start; stays readable when its file is replaced.
pub struct SnapshotFile {
    pub(super) reader: Box<dyn Read + Send>,
    /// Where it lies.
    pub(super) path: PathBuf,
}

impl std::fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotFile").field("path", &self.path).finish()
    }
}

/// The folder of snapshots.
#[derive(Debug)]
pub struct Snapshots {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The snapshot in force; guards naming and removing.
    current: Mutex<Option<(SnapshotMeta, PathBuf)>>,
    pub(super) room: Room,
}

/// A snapshot being written.
pub struct Draft {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    offset: u64,
    disk: Arc<dyn Disk>,
    kept: bool,
}

impl Write for Draft {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(self.offset, bytes)?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.kept
            && let Err(error) = self.disk.remove(&self.path)
        {
            tracing::debug!(path = %self.path.display(), %error, "cannot remove an unfinished snapshot");
        }
    }
}

/// Writes a draft in the background: to the disk piece by piece, so that the last fsync finds little to do, and the
/// log's own fsyncs do not wait for a whole snapshot.
struct Gentle {
    draft: Draft,
    /// How much of it is on the disk.
    synced: u64,
}

impl Write for Gentle {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.draft.write(bytes)?;
        if self.draft.offset - self.synced >= PIECE_BYTES {
            gently(|| self.draft.file.sync(SyncSite::SnapshotData))?;
            self.synced = self.draft.offset;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn invalid(path: &Path, why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("snapshot {}: {why}", path.display()))
}

/// Tells damage (`InvalidData`) from a newer format (`Unsupported`) and from a failing disk.
fn unreadable(path: &Path, error: SnapshotError) -> io::Error {
    match error {
        SnapshotError::Io(e) if e.kind() == io::ErrorKind::UnexpectedEof => invalid(path, "the file is truncated"),
        SnapshotError::Io(e) => e,
        SnapshotError::Version(_) => io::Error::new(io::ErrorKind::Unsupported, error),
        SnapshotError::Magic | SnapshotError::Damaged(..) => invalid(path, error),
    }
}

fn name(meta: &SnapshotMeta) -> String {
    let (term, index) = meta.last_log_id.map_or((0, 0), |id| (id.committed_leader_id().term, id.index));
    format!("{index:016x}-{term:016x}.snap")
}

impl Snapshots {
    /// Opens the folder: unfinished drafts are removed, the newest snapshot comes into force.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<Arc<Self>> {
        disk.create_dir(dir)?;
        let mut names = disk.list(dir)?;
        names.sort();
        let room = Room::new(disk.clone(), dir);
        let remove = |name: &String| {
            let path = dir.join(name);
            let may_be_of_room = name == ROOM_DRAFT || !name.ends_with(DRAFT);
            let removed = if may_be_of_room { room.recycle(&path) } else { disk.remove(&path) };
            match removed {
                // Whoever wrote it in this process a moment ago has removed it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                done => done,
            }
        };
        names.iter().filter(|n| n.ends_with(DRAFT)).try_for_each(remove)?;
        // Names sort by index. An older one beside it means a crash before its removal.
        let newest = names.iter().rev().find(|n| n.ends_with(".snap"));
        let mut current = None;
        if let Some(newest) = newest {
            let path = dir.join(newest);
            let meta = read_meta(&mut *disk.reader(&path)?, &path)?;
            current = Some((meta, path));
            // The process that gave it its name may have died before that was durable, and the log will be purged
            // behind it.
            disk.sync_dir(dir, SyncSite::SnapshotDir)?;
        }
        names.iter().filter(|n| n.ends_with(".snap") && Some(*n) != newest).try_for_each(remove)?;
        Ok(Arc::new(Self { disk, dir: dir.to_path_buf(), current: Mutex::new(current), room }))
    }

    /// The snapshot in force.
    pub fn current(&self) -> io::Result<Option<(SnapshotMeta, SnapshotFile)>> {
        let current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((meta, path)) = &*current else {
            return Ok(None);
        };
        let file = SnapshotFile { reader: self.disk.reader(path)?, path: path.clone() };
        Ok(Some((meta.clone(), file)))
    }

    /// Checks the checksums of the current snapshot, and returns the last log entry that it includes.
    pub(super) fn verify(&self) -> io::Result<Option<LogId>> {
        let Some((_, file)) = self.current()? else { return Ok(None) };
        let mut input = BufReader::with_capacity(WRITE_BYTES, file.reader);
        let meta = read_meta(&mut input, &file.path)?;
        check(&mut input).map_err(|e| unreadable(&file.path, e))?;
        Ok(meta.last_log_id)
    }

    pub(super) fn owns(&self, path: &Path) -> bool {
        path.parent() == Some(&self.dir)
    }

    /// Begins a new file aside.
    pub fn draft(&self) -> io::Result<Draft> {
        // Unique: a thread that a stopped member left behind must not bring another's draft into force.
        static MADE: AtomicU64 = AtomicU64::new(0);
        let name = format!("{}-{}{DRAFT}", std::process::id(), MADE.fetch_add(1, Ordering::Relaxed));
        let path = self.dir.join(name);
        Ok(Draft { file: self.disk.create(&path)?, path, offset: 0, disk: self.disk.clone(), kept: false })
    }

    /// Writes a captured state and brings it into force. Takes three times as long as the disk does.
    pub fn write(&self, meta: &SnapshotMeta, capture: &Capture) -> io::Result<()> {
        let _no_resize = self.room.lock();
        let written = self.draft().and_then(|draft| self.write_draft(meta, draft, |out| capture.write_to(out)));
        match written {
            Err(error) if is_full(&error) && self.room.is_in_use() => self.write_into_room(meta, capture),
            written => written,
        }
    }

    fn write_into_room(&self, meta: &SnapshotMeta, capture: &Capture) -> io::Result<()> {
        let path = self.dir.join(ROOM_DRAFT);
        let written = self.room.take(&path).and_then(|length| {
            let mut draft = self.draft_at(&path)?;
            draft.kept = true;
            let state_bytes = length.saturating_sub(header(meta)?.len() as u64);
            self.write_draft(meta, draft, |out| capture.write_padded(out, state_bytes))
        });
        let was_not_adopted = self.disk.length(&path).is_ok();
        if was_not_adopted {
            self.room.recycle(&path)?;
        }
        written
    }

    fn write_draft(
        &self,
        meta: &SnapshotMeta,
        draft: Draft,
        write_state: impl FnOnce(&mut BufWriter<Gentle>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut out = BufWriter::with_capacity(WRITE_BYTES, Gentle { draft, synced: 0 });
        out.write_all(&header(meta)?)?;
        write_state(&mut out)?;
        let written = out.into_inner().map_err(|e| e.into_error())?;
        self.adopt(meta, written.draft)
    }

    fn retire(&self, old: &Path) -> io::Result<()> {
        if self.room.is_in_use() { self.room.recycle(old) } else { self.disk.remove(old) }
    }

    /// Makes a whole draft durable and brings it into force, unless a newer one already is.
    pub fn adopt(&self, meta: &SnapshotMeta, mut draft: Draft) -> io::Result<()> {
        draft.file.sync(SyncSite::SnapshotData)?;
        let path = self.dir.join(name(meta));
        let old = {
            let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
            if current.as_ref().is_some_and(|(have, _)| have.last_log_id > meta.last_log_id) {
                return Ok(());
            }
            self.disk.rename(&draft.path, &path)?;
            draft.kept = true;
            self.disk.sync_dir(&self.dir, SyncSite::SnapshotDir)?;
            current.replace((meta.clone(), path.clone()))
        };
        // Without the lock: the larger the file, the longer it takes.
        if let Some((_, old)) = old
            && old != path
            && let Err(error) = self.retire(&old)
        {
            tracing::warn!(path = %old.display(), %error, "an old snapshot cannot be removed");
        }
        Ok(())
    }

    /// Opens a draft that was received, to look at it before it is adopted.
    pub(super) fn reopen(&self, draft: &Draft) -> io::Result<SnapshotFile> {
        Ok(SnapshotFile { reader: self.disk.reader(&draft.path)?, path: draft.path.clone() })
    }

    /// Removes a draft's file by its path, if nobody adopted or removed it.
    pub(super) fn discard(&self, path: &Path) {
        match self.disk.remove(path) {
            Ok(()) => tracing::debug!(path = %path.display(), "removing an unneeded snapshot"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(path = %path.display(), %error, "a refused snapshot cannot be removed"),
        }
    }

    /// Takes over a draft's file by its path, as a [`SnapshotFile`] names it.
    pub(super) fn draft_at(&self, path: &Path) -> io::Result<Draft> {
        Ok(Draft {
            file: self.disk.open(path)?,
            path: path.to_path_buf(),
            offset: 0,
            disk: self.disk.clone(),
            kept: false,
        })
    }
}

impl Draft {
    /// Leaves the file to whoever was given its path.
    pub(super) fn hand_over(mut self) {
        self.kept = true;
    }
}

fn header(meta: &SnapshotMeta) -> io::Result<Vec<u8>> {
    let described = postcard::to_stdvec(&meta.to_format()).map_err(io::Error::other)?;
    let length = u32::try_from(described.len()).map_err(io::Error::other)?;
    let checksum = crc32fast::hash(&described);
    Ok([&MAGIC[..], &length.to_le_bytes(), &checksum.to_le_bytes(), &described].concat())
}

fn read_meta(input: &mut dyn Read, path: &Path) -> io::Result<SnapshotMeta> {
    let mut head = [0; 16];
    input.read_exact(&mut head).map_err(|e| unreadable(path, e.into()))?;
    if head[..7] != MAGIC[..7] {
        return Err(invalid(path, "not a snapshot file"));
    }
    let (found, known) = (head[7], MAGIC[7]);
    let meta = read_description(input, &head, path);
    if found == known {
        return meta;
    }
    if found < known || meta.is_ok() {
        return Err(invalid(path, "its format byte is damaged"));
    }
    let text = format!("snapshot {}: format {found}, this program reads {known}: update it", path.display());
    Err(io::Error::new(io::ErrorKind::Unsupported, text))
}

fn read_description(input: &mut dyn Read, head: &[u8; 16], path: &Path) -> io::Result<SnapshotMeta> {
    let word = |i: usize| u32::from_le_bytes([head[i], head[i + 1], head[i + 2], head[i + 3]]);
    if word(8) > MAX_META {
        return Err(invalid(path, "its description is damaged"));
    }
    let mut described = vec![0; word(8) as usize];
    input.read_exact(&mut described).map_err(|e| unreadable(path, e.into()))?;
    if crc32fast::hash(&described) != word(12) {
        return Err(invalid(path, "its description is damaged"));
    }
    postcard::from_bytes(&described).map(Encoded::from_format).map_err(|e| invalid(path, e))
}

/// Reads a whole snapshot: its description and the state.
pub(super) fn read_state(file: SnapshotFile, limits: HistoryLimits) -> io::Result<(SnapshotMeta, State)> {
    let mut input = BufReader::with_capacity(WRITE_BYTES, file.reader);
    let meta = read_meta(&mut input, &file.path)?;
    let state = read_from(&mut input, limits).map_err(|e| unreadable(&file.path, e))?;
    Ok((meta, state))
}

/// Reads a whole snapshot and forgets it: whether it is intact.
pub fn check_snapshot(file: SnapshotFile) -> io::Result<()> {
    read_state(file, HistoryLimits::default()).map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use crate::raft::config::StoredMembership;
    use crate::raft::disk::RealDisk;

    #[test]
    fn a_snapshot_fills_its_room_exactly_and_can_be_read() {
        for bytes in [4_096, (1 << 20) + 60, (1 << 20) + 100, 3 << 20] {
            let root = tempfile::tempdir().unwrap();
            let snapshots = Snapshots::open(Arc::new(RealDisk), &root.path().join("snapshots")).unwrap();
            snapshots.room.resize(bytes, 0).unwrap();
            snapshots.write_into_room(&SnapshotMeta::default(), &crate::Store::default().capture()).unwrap();
            snapshots.verify().unwrap();
            let (_, file) = snapshots.current().unwrap().unwrap();
            assert_eq!(std::fs::metadata(&file.path).unwrap().len(), bytes);
            check_snapshot(file).unwrap();
        }
    }

    #[test]
    fn a_draft_that_was_handed_over_in_vain_is_discarded_and_an_adopted_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(Arc::new(RealDisk), dir.path()).unwrap();
        let handed_over = || {
            let draft = snapshots.draft().unwrap();
            let path = draft.path.clone();
            draft.hand_over();
            path
        };
        let files = || std::fs::read_dir(dir.path()).unwrap().count();
        let refused = handed_over();
        assert_eq!(files(), 1);
        snapshots.discard(&refused);
        assert_eq!(files(), 0);
        let meta = SnapshotMeta { last_log_id: None, last_membership: StoredMembership::default() };
        let adopted = handed_over();
        snapshots.adopt(&meta, snapshots.draft_at(&adopted).unwrap()).unwrap();
        snapshots.discard(&adopted);
        assert_eq!((files(), snapshots.current().unwrap().is_some()), (1, true));
    }
}
