//! Finds the backups in a member's data directory, which `node reset` leaves in place.

use std::ffi::OsString;
use std::path::Path;
use std::{fs, io};

/// How deep in the data directory a `backup-directory` is still found. It also ends a cycle of links.
const MAX_DEPTH: usize = 8;

/// The names in a directory.
#[derive(Default)]
pub(super) struct Entries {
    /// Backup files, restic repositories, and the directories that lead to them.
    pub with_backups: Vec<OsString>,
    pub others: Vec<OsString>,
}

pub(super) fn classify(directory: &Path) -> io::Result<Entries> {
    let mut entries = Entries::default();
    if !directory.is_dir() {
        return Ok(entries);
    }
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if has_backups(&entry.path(), MAX_DEPTH) {
            entries.with_backups.push(entry.file_name());
        } else {
            entries.others.push(entry.file_name());
        }
    }
    entries.with_backups.sort();
    Ok(entries)
}

fn has_backups(path: &Path, depth: usize) -> bool {
    if !path.is_dir() {
        return path.extension().is_some_and(|extension| extension == "backup");
    }
    if path.join("config").is_file() && path.join("snapshots").is_dir() {
        return true;
    }
    let mut entries = fs::read_dir(path).into_iter().flatten().flatten();
    depth > 0 && entries.any(|entry| has_backups(&entry.path(), depth - 1))
}
