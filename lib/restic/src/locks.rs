//! Removes only the locks that no running process can hold.
//!
//! `restic unlock` also removes the lock of a live process that it cannot signal, because that belongs to another user, a
//! container, or another machine with the same name. A prune then deletes the data of that process's backup.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use crate::{Error, Repository, system};

/// restic refreshes its lock every five minutes, but a laptop may sleep in the middle of a backup.
const MAX_LOCK_AGE: SignedDuration = SignedDuration::from_hours(24);
/// In the state directory, with an empty file for each process that may have left a lock.
const PROCESSES: &str = "processes";
/// In the state directory. It has the time of the last `restic unlock`.
const UNLOCKED: &str = "unlocked";
/// A process that has lost its lock has written a new one by then.
const RELOCK_TIME: Duration = Duration::from_secs(10 * 60);
const EXIT_STALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
struct Lock {
    time: Timestamp,
    hostname: String,
    #[serde(default)]
    uid: u32,
    pid: u32,
}

/// Notes that Trellis has started this process, durably, and returns the record's path.
pub(crate) fn record_process(state_directory: &Path, pid: u32) -> io::Result<PathBuf> {
    let directory = state_directory.join(PROCESSES);
    fs::create_dir_all(&directory)?;
    let record = directory.join(pid.to_string());
    File::create(&record)?.sync_all()?;
    Ok(record)
}

impl Repository {
    /// Removes the locks of processes that Trellis started and that have ended, and those that nobody has refreshed for a
    /// day. Returns the holders of the other locks.
    pub fn remove_stale_locks(&self) -> io::Result<Vec<String>> {
        let records = self.process_records();
        let listing = self.open(&["list", "locks", "--no-lock"])?;
        let mut stale = Vec::new();
        let mut holders = Vec::new();
        let mut needed_records = Vec::new();
        for id in listing.lines().filter(|line| is_id(line)) {
            let Some(lock) = self.read_lock(id)? else {
                // restic 0.14 would ignore it.
                holders.push(format!("the unreadable file locks/{id}"));
                continue;
            };
            let record = records.iter().find(|record| record.ends_with(lock.pid.to_string()));
            needed_records.extend(record);
            let was_left = record.is_some() && system::has_ended(&lock.hostname, lock.uid, lock.pid);
            if was_left || Timestamp::now().duration_since(lock.time) > MAX_LOCK_AGE {
                stale.push(id);
            } else {
                holders.push(format!("process {} on {:?}, last seen at {:.0}", lock.pid, lock.hostname, lock.time));
            }
        }
        // Process IDs are reused.
        for record in records.iter().filter(|record| !needed_records.contains(record)) {
            let _ = fs::remove_file(record);
        }
        if let Some(path) = self.path() {
            stale.iter().try_for_each(|id| remove_if_present(&path.join("locks").join(id)))?;
        } else if !stale.is_empty() && holders.is_empty() {
            self.unlock()?;
        }
        Ok(holders)
    }

    /// For the end of a run, even after a cancellation. restic does not always remove its lock when it stops.
    pub fn remove_own_locks(&self) -> io::Result<()> {
        if self.process_records().is_empty() {
            return Ok(());
        }
        let mut repository = self.without_cancellation();
        repository.set_stall_timeout(EXIT_STALL_TIMEOUT);
        repository.remove_stale_locks().map(drop)
    }

    fn process_records(&self) -> Vec<PathBuf> {
        let Some(directory) = &self.state_directory else { return Vec::new() };
        let entries = fs::read_dir(directory.join(PROCESSES)).into_iter().flatten();
        entries.flatten().map(|entry| entry.path()).collect()
    }

    /// `None` if it is damaged, private to another user, or was refreshed under a new ID.
    fn read_lock(&self, id: &str) -> io::Result<Option<Lock>> {
        match self.run(&["cat", "lock", id, "--no-lock"]) {
            Ok(json) => Ok(serde_json::from_str(&json).ok()),
            Err(error) if matches!(Error::of(&error), Some(Error::Cancelled)) => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// restic cannot remove one given lock from a server.
    fn unlock(&self) -> io::Result<()> {
        if let Some(directory) = &self.state_directory {
            fs::create_dir_all(directory)?;
            fs::write(directory.join(UNLOCKED), "\n")?;
        }
        self.run(&["unlock"]).map(drop)
    }

    /// Fails if another process may be using the repository.
    pub(crate) fn ensure_unlocked(&self) -> io::Result<()> {
        match self.remove_stale_locks()?.first() {
            Some(holder) => Err(Error::Locked(format!("by {holder}")).into()),
            None => Ok(()),
        }
    }

    /// Whether a process may be running without its lock, because it started just before `restic unlock` did.
    pub(crate) fn was_just_unlocked(&self) -> bool {
        let Some(directory) = &self.state_directory else { return false };
        let unlocked = fs::metadata(directory.join(UNLOCKED)).and_then(|file| file.modified());
        unlocked.is_ok_and(|time| time.elapsed().is_ok_and(|elapsed| elapsed < RELOCK_TIME))
    }
}

pub(crate) fn is_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(crate) fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
