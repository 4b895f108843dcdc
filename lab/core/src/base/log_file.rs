//! The files that take the output of a lab's processes.

use std::{
    fs::{self, File},
    path::Path,
};

use crate::{Error, Result};

/// The last lines of a log, indented, for an error message.
#[must_use]
pub fn tail_of(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].iter().map(|l| format!("\n    {l}")).collect()
}

/// Opens a log for appending.
pub(crate) fn append(log: &Path) -> Result<File> {
    let open = File::options().create(true).append(true).open(log);
    open.map_err(Error::io(log.display().to_string()))
}
