//! State written by released programs (see `tests/fixtures/README.md`).
#![allow(clippy::unwrap_used)]

use std::{path::Path, process::Command};

use tempfile::TempDir;

pub(crate) const LEVEL_3_LIMITED_VOLUME: &str = "pvc-8e3232ad-538c-44e3-8a0b-a1350f10ea61";

/// A copy that the test may change.
pub(crate) fn fixtures(level: u32) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/fixtures/level-{level}"));
    assert!(Command::new("cp").arg("-rT").arg(source).arg(dir.path()).status().unwrap().success());
    dir
}
