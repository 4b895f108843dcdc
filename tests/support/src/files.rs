//! The data of released programs (see `tests/fixtures/README.md`), damaged files, and installed programs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// The path of something below `tests/fixtures`, such as `level-3/netd`.
pub fn fixture(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures").join(path)
}

/// A recursive copy of a directory, which the test may change.
pub fn copy_of(directory: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    let status = Command::new("cp").arg("-rT").arg(directory).arg(copy.path()).status().unwrap();
    assert!(status.success(), "cannot copy {}", directory.display());
    copy
}

/// Inverts the bits of `mask` in the byte at `offset`.
pub fn flip_bits(path: &Path, offset: usize, mask: u8) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= mask;
    fs::write(path, bytes).unwrap();
}

/// Finds the browser on `PATH`, under either name that distributions give it.
pub fn chromium() -> Option<PathBuf> {
    which::which("chromium").or_else(|_| which::which("chromium-browser")).ok()
}
