//! Suspending the processes of a group, with cgroup v1's freezer controller or with `cgroup.freeze` of v2.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io};

use super::{Cgroup, Version, write};
use crate::SandboxError;

impl Cgroup {
    /// The groups directly below this one, in any hierarchy.
    #[must_use]
    pub fn children(&self) -> Vec<Self> {
        let entries = self.dirs().flat_map(|dir| fs::read_dir(dir).into_iter().flatten().flatten());
        let groups = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let names: BTreeSet<String> = groups.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.iter().map(|name| self.child(name)).collect()
    }

    /// Suspends every process in it and below, until [`Cgroup::thaw`], which is also needed after an error.
    ///
    /// # Errors
    /// When the machine has no freezer, or a process is still running at the deadline.
    pub fn freeze(&self, within: Duration) -> Result<(), SandboxError> {
        let failed = |why: &str| SandboxError::new("freeze cgroup", self.path.display(), io::Error::other(why));
        let (version, dir) = self.freezer().ok_or_else(|| failed("no freezer is mounted"))?;
        let deadline = Instant::now() + within;
        loop {
            // On v1, writing again retries the processes that could not be frozen before.
            match version {
                Version::V1 => write(&dir.join("freezer.state"), "FROZEN")?,
                Version::V2 => write(&dir.join("cgroup.freeze"), "1")?,
            }
            if self.is_frozen() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(failed("a process did not stop in time"));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Whether it exists and all its processes are suspended.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        let (file, frozen) = match self.freezer() {
            Some((Version::V1, dir)) => (dir.join("freezer.state"), "FROZEN"),
            Some((Version::V2, dir)) => (dir.join("cgroup.events"), "frozen 1"),
            None => return false,
        };
        fs::read_to_string(file).is_ok_and(|text| text.lines().any(|line| line == frozen))
    }

    /// On a hybrid machine containers have no group of their own in v2, so only v1 counts.
    fn freezer(&self) -> Option<(Version, PathBuf)> {
        let has_v1 = self.hierarchies.iter().any(|hierarchy| hierarchy.version == Version::V1);
        let hierarchy = self.hierarchies.iter().find(|hierarchy| !has_v1 || hierarchy.has("freezer"))?;
        Some((hierarchy.version, hierarchy.base.join(&self.path)))
    }
}
