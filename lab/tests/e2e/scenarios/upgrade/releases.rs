//! The rows of `tests/releases.txt`, and where their programs are.

use std::{path::Path, process::Command};

use trellis_proto::version;

use crate::cluster::{LIMIT, run};

const TABLE: &str = include_str!("../../../../../tests/releases.txt");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    pub version: &'static str,
    pub commit: &'static str,
    pub level: u32,
}

impl Release {
    /// Oldest first.
    pub fn all() -> impl Iterator<Item = Self> {
        let rows = TABLE.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        rows.map(|row| match row.split_whitespace().collect::<Vec<_>>()[..] {
            [version, commit, level] => Self { version, commit, level: level.parse().unwrap() },
            _ => panic!("tests/releases.txt: {row:?} is not a version, a commit and a feature level"),
        })
    }

    /// The release of a directory of programs. The early releases report the same version, so their path must contain
    /// the commit, as that of `scripts/build-released` does.
    pub fn of(programs: &Path) -> Option<Self> {
        let output = run(Command::new(programs.join("trellis")).arg("--version"), LIMIT).stdout;
        let (reported, _) = version::split(output.split_whitespace().nth(1)?);
        let is_ambiguous = reported == version::EARLY_RELEASES;
        let path = programs.to_string_lossy();
        Self::all().find(|release| release.version == reported && (!is_ambiguous || path.contains(release.commit)))
    }
}
