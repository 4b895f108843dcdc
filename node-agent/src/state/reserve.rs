//! Lets a Pod's state be saved on a full disk, so that a Pod that was stopped there stays stopped.
//!
//! The state is then overwritten in place. If it outgrows its blocks, a preallocated file takes its place. No space is
//! freed on the way, so a process that takes every free byte cannot interfere.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

const FILES: usize = 16;
const FILE_BYTES: usize = 32 << 10;

/// Held while a reserved file is written.
static BUSY: Mutex<()> = Mutex::new(());

fn paths(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let dir = data_dir.join("reserve");
    (0..FILES).map(move |number| dir.join(number.to_string()))
}

fn is_ready(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.len() == FILE_BYTES as u64)
}

/// Creates the files that are missing.
pub(crate) fn refill(data_dir: &Path) -> io::Result<()> {
    let _busy = BUSY.lock().unwrap_or_else(PoisonError::into_inner);
    for path in paths(data_dir).filter(|path| !is_ready(path)) {
        fs::create_dir_all(data_dir.join("reserve"))?;
        fs::write(path, [b' '; FILE_BYTES])?;
    }
    Ok(())
}

/// How the disk is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    /// Writes a block, which also costs a commit of the journal.
    Block,
    /// Writes no bytes. That still fails on a read-only or aborted file system, and waits for a frozen one.
    Empty,
}

/// Tests the disk by writing to a reserved file, which needs no free space, and syncing it.
pub(crate) fn write_through(data_dir: &Path, probe: Probe) -> io::Result<()> {
    let busy = BUSY.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = data_dir.join("reserve");
    fs::create_dir_all(&dir)?;
    // The last file is the last to be taken.
    let file = File::options().write(true).create(true).truncate(false).open(dir.join((FILES - 1).to_string()))?;
    // Otherwise the whole file may be one unit of the page cache, and count as written.
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    file.write_at(if probe == Probe::Block { &[b' '; 4096] } else { &[] }, 0)?;
    drop(busy);
    file.sync_data()
}

/// Replaces the JSON in `path` without allocating disk space.
pub(crate) fn overwrite(data_dir: &Path, path: &Path, json: &[u8]) -> io::Result<()> {
    if path.metadata().is_ok_and(|metadata| metadata.blocks() * 512 >= json.len() as u64) {
        return write_padded(path, json);
    }
    let _busy = BUSY.lock().unwrap_or_else(PoisonError::into_inner);
    let spare = paths(data_dir).find(|spare| json.len() <= FILE_BYTES && is_ready(spare));
    let spare = spare.ok_or(io::ErrorKind::StorageFull)?;
    write_padded(&spare, json)?;
    fs::rename(spare, path)
}

/// Spaces cover the rest of the old text, in the same write.
fn write_padded(path: &Path, json: &[u8]) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let old_length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
    let mut padded = json.to_vec();
    padded.resize(old_length.max(json.len()), b' ');
    file.write_all_at(&padded, 0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_empty_probe_changes_nothing_and_neither_kind_uses_up_the_reserve() {
        let data = tempfile::tempdir().unwrap();
        refill(data.path()).unwrap();
        let last = File::open(paths(data.path()).last().unwrap()).unwrap();
        last.set_modified(std::time::UNIX_EPOCH).unwrap();
        for (probe, is_modified) in [(Probe::Empty, false), (Probe::Block, true)] {
            write_through(data.path(), probe).unwrap();
            assert_eq!(last.metadata().unwrap().mtime() > 0, is_modified, "{probe:?}");
            assert!(paths(data.path()).all(|path| is_ready(&path)));
        }
    }

    #[test]
    fn a_state_is_overwritten_in_place_and_takes_one_reserved_file_when_it_grows() {
        let data = tempfile::tempdir().unwrap();
        let state = data.path().join("state.json");
        let left = || paths(data.path()).filter(|path| is_ready(path)).count();
        refill(data.path()).unwrap();
        for (length, expected_left) in [(100, FILES - 1), (20_000, FILES - 1), (10, FILES - 1)] {
            let text = "x".repeat(length);
            overwrite(data.path(), &state, &serde_json::to_vec(&text).unwrap()).unwrap();
            assert_eq!(serde_json::from_slice::<String>(&fs::read(&state).unwrap()).unwrap(), text);
            assert_eq!(left(), expected_left);
        }
        assert!(overwrite(data.path(), &state, &vec![b'1'; 1 << 20]).is_err());
        refill(data.path()).unwrap();
        assert_eq!(left(), FILES);
    }
}
