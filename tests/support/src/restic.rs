//! The restic programs that tests run.
#![allow(missing_docs)]

use std::path::{Path, PathBuf};

pub const NOT_INSTALLED: &str = "restic is not installed (make test installs it where it may)";

/// The directory of the distribution's restic.
pub fn system() -> Option<PathBuf> {
    Some(PathBuf::from("/usr/bin")).filter(|bin| bin.join("restic").is_file())
}

/// The directory of the release that `scripts/need` installs.
pub fn current() -> Option<PathBuf> {
    let bin = Path::new(&std::env::var_os("HOME")?).join(".cache/trellis/restic-0.18/bin");
    bin.join("restic").is_file().then_some(bin)
}

pub fn directories() -> Vec<PathBuf> {
    system().into_iter().chain(current()).collect()
}
