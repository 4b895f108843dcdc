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

    /// The release of a directory of programs. Of the releases that report the same version, only the last is tested.
    pub fn of(programs: &Path) -> Option<Self> {
        let output = run(Command::new(programs.join("trellis")).arg("--version"), LIMIT).stdout;
        let (reported, _) = version::split(output.split_whitespace().nth(1)?);
        Self::all().filter(|release| release.version == reported).last()
    }
}
