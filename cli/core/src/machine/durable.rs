//! Changes to the machine's configuration that a power cut must not undo.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Syncs a file or directory, with its owner and mode.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Removes the file and syncs its directory.
pub fn remove_file(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    path.parent().map_or(Ok(()), sync)
}
