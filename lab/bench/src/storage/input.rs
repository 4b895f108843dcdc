//! The two trees that are moved, backed up and restored. Their data is random, so nothing compresses or deduplicates.

use std::collections::BTreeMap;
use std::fmt;

use crate::backend::{Backend, Namespaces};
use crate::{Error, Result};

const DIRECTORIES: u32 = 100;
const FILES_PER_DIRECTORY: u32 = 1000;
const SMALL_FILE_KIB: u32 = 4;
/// Holds discarded small files until the last round.
const DISCARDED: &str = "/var/lib/trellis/node-agent/bench-discarded";
/// Of the names and contents of the files below the current directory.
const CHECKSUM: &str = "find . -type f | LC_ALL=C sort | xargs -r cksum | cksum";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Input {
    LargeFile { mib: u32 },
    SmallFiles,
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LargeFile { mib } => write!(f, "one file of {mib} MiB"),
            Self::SmallFiles => write!(f, "{} files of {SMALL_FILE_KIB} KiB", DIRECTORIES * FILES_PER_DIRECTORY),
        }
    }
}

impl Input {
    pub fn both(mib: u32) -> [Self; 2] {
        [Self::LargeFile { mib }, Self::SmallFiles]
    }

    /// Writes the tree into an empty directory, and returns its checksum.
    pub fn create(self, directory: &Directory<'_>) -> Result<String> {
        let script = match self {
            Self::LargeFile { mib } => format!("head -c {mib}M /dev/urandom >data"),
            Self::SmallFiles => {
                let kib = FILES_PER_DIRECTORY * SMALL_FILE_KIB;
                let files = format!("head -c {kib}K /dev/urandom | split -a 3 -b {SMALL_FILE_KIB}K - $d/");
                format!("for d in $(seq {DIRECTORIES}); do mkdir $d; {files}; done")
            }
        };
        directory.run(&format!("{script}; sync -f .; {CHECKSUM}"))
    }

    /// Empties a directory that holds the tree. ext4 without a journal creates files slowly for a minute after it has
    /// deleted many, which would slow down whoever is measured next, so small files are only moved away.
    pub fn discard(self, directory: &Directory<'_>) -> Result<()> {
        let script = match self {
            Self::LargeFile { .. } => "rm data".to_owned(),
            Self::SmallFiles => format!("mkdir -p {DISCARDED}; mv ./* $(mktemp -d -p {DISCARDED})"),
        };
        directory.run(&format!("{script}; sync -f .")).map(drop)
    }
}

/// A directory on a node.
pub(super) struct Directory<'a> {
    pub lab: &'a Namespaces,
    pub node: &'a str,
    pub path: &'a str,
}

impl Directory<'_> {
    /// Returns the script's standard output.
    pub fn run(&self, script: &str) -> Result<String> {
        let script = format!("set -eo pipefail; cd {}; {script}", self.path);
        let output = self.lab.run(self.node, &["bash", "-c", &script], &BTreeMap::new())?;
        if output.code != 0 {
            return Err(Error::format(format!("`{script}` on {}", self.node), output.stderr));
        }
        Ok(output.stdout)
    }

    /// Fails unless it holds the tree with this checksum.
    pub fn verify(&self, checksum: &str) -> Result<()> {
        if self.run(CHECKSUM)? == checksum {
            return Ok(());
        }
        Err(Error::format(format!("{} on {}", self.path, self.node), "its files differ from the original"))
    }

    /// Deletes its contents, and all that was discarded on its node.
    pub fn clear(&self) -> Result<()> {
        self.run(&format!("rm -rf {DISCARDED}; find . -mindepth 1 -delete; sync -f .")).map(drop)
    }
}
