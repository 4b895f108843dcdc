//! How much memory and how many PIDs a group may use, and does use, on both versions.

use std::fs;
use std::path::{Path, PathBuf};

use super::{Cgroup, Hierarchy, Version, write};
use crate::SandboxError;

/// v1 shows "no memory limit" as nearly `i64::MAX`.
const UNLIMITED: u64 = 1 << 62;

/// What a [`Budget`] counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Resource {
    /// Bytes, without the caches that the kernel can reclaim.
    Memory,
    /// Processes and threads.
    Pids,
}

impl Resource {
    fn controller(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Pids => "pids",
        }
    }

    fn limit_file(self, version: Version) -> &'static str {
        match (self, version) {
            (Self::Memory, Version::V1) => "memory.limit_in_bytes",
            (Self::Memory, Version::V2) => "memory.max",
            (Self::Pids, _) => "pids.max",
        }
    }

    fn limit(self, version: Version, dir: &Path) -> Option<u64> {
        number(&dir.join(self.limit_file(version))).filter(|limit| *limit < UNLIMITED)
    }

    fn used(self, version: Version, dir: &Path) -> Option<u64> {
        let (charged, caches): (_, &[&str]) = match (self, version) {
            (Self::Pids, _) => return number(&dir.join("pids.current")),
            (Self::Memory, Version::V1) => ("memory.usage_in_bytes", &["total_inactive_file", "total_active_file"]),
            (Self::Memory, Version::V2) => ("memory.current", &["inactive_file", "active_file", "slab_reclaimable"]),
        };
        let stats = fs::read_to_string(dir.join("memory.stat")).ok()?;
        let fields = stats.lines().filter_map(|line| line.split_once(' '));
        let cached = fields.filter(|(key, _)| caches.contains(key)).filter_map(|(_, value)| value.parse::<u64>().ok());
        Some(number(&dir.join(charged))?.saturating_sub(cached.sum()))
    }
}

fn number(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// A group that has a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Budget {
    /// Its directory.
    pub dir: PathBuf,
    /// Its limit.
    pub limit: u64,
    /// What it and the groups below it use.
    pub used: u64,
}

impl Budget {
    /// A budget with these figures.
    #[must_use]
    pub fn new(dir: PathBuf, limit: u64, used: u64) -> Self {
        Self { dir, limit, used }
    }

    /// What is left.
    #[must_use]
    pub fn available(&self) -> u64 {
        self.limit.saturating_sub(self.used)
    }
}

impl Cgroup {
    fn controlled_by(&self, resource: Resource) -> Option<(&Hierarchy, PathBuf)> {
        let hierarchy = self.hierarchies.iter().find(|hierarchy| hierarchy.has(resource.controller()))?;
        Some((hierarchy, hierarchy.base.join(&self.path)))
    }

    /// The limits of this group and of those above it, as far as they are mounted.
    #[must_use]
    pub fn budgets(&self, resource: Resource) -> Vec<Budget> {
        let Some((hierarchy, dir)) = self.controlled_by(resource) else { return Vec::new() };
        let budget = |dir: &Path| {
            let limit = resource.limit(hierarchy.version, dir)?;
            Some(Budget::new(dir.to_owned(), limit, resource.used(hierarchy.version, dir)?))
        };
        dir.ancestors().take_while(|dir| dir.starts_with(&hierarchy.mount_point)).filter_map(budget).collect()
    }

    /// Whether this group is the budget's, or below it.
    #[must_use]
    pub fn is_charged_to(&self, budget: &Budget) -> bool {
        self.dirs().any(|dir| dir.starts_with(&budget.dir))
    }

    /// Its own limit. `None` if it has none or does not exist.
    #[must_use]
    pub fn limit(&self, resource: Resource) -> Option<u64> {
        let (hierarchy, dir) = self.controlled_by(resource)?;
        resource.limit(hierarchy.version, &dir)
    }

    /// What it and the groups below it use. `None` if it does not exist or is not accounted.
    #[must_use]
    pub fn used(&self, resource: Resource) -> Option<u64> {
        let (hierarchy, dir) = self.controlled_by(resource)?;
        resource.used(hierarchy.version, &dir)
    }

    /// Creates the group in the resource's hierarchy and sets its limit. Swap is left as it is. On v2, a memory limit
    /// below [`Cgroup::used`] kills processes.
    ///
    /// # Errors
    /// What the kernel says, or that the controller is not mounted.
    pub fn set_limit(&self, resource: Resource, limit: u64) -> Result<(), SandboxError> {
        let Some((hierarchy, dir)) = self.controlled_by(resource) else {
            return Err(super::limits::no_hierarchy(resource.controller(), &self.path));
        };
        let file = dir.join(resource.limit_file(hierarchy.version));
        if !file.exists() {
            self.create_in(hierarchy)?;
        }
        write(&file, &limit.to_string())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn both_versions_give_the_same_budgets() {
        let v1 = [
            ("memory.limit_in_bytes", "1000\n"),
            ("memory.usage_in_bytes", "900\n"),
            ("memory.stat", "inactive_file 1\ntotal_inactive_file 200\ntotal_active_file 100\ntotal_shmem 50\n"),
            ("pods/memory.limit_in_bytes", "9223372036854771712\n"),
        ];
        let v2 = [
            ("memory.max", "1000\n"),
            ("memory.current", "900\n"),
            ("memory.stat", "shmem 50\ninactive_file 200\nactive_file 60\nslab_reclaimable 40\n"),
            ("pods/memory.max", "max\n"),
        ];
        let pids = [("pids.max", "max\n"), ("pods/pids.max", "30\n"), ("pods/pids.current", "7\n")];
        for (version, files) in [(Version::V1, v1), (Version::V2, v2)] {
            let root = tempfile::tempdir().unwrap();
            let top = root.path().to_owned();
            fs::create_dir(top.join("pods")).unwrap();
            files.iter().chain(&pids).for_each(|(name, text)| fs::write(top.join(name), text).unwrap());
            let controllers = vec!["memory".to_owned(), "pids".to_owned()];
            let hierarchy =
                Hierarchy { version, controllers, mount_point: top.clone(), base: top.clone(), top: top.clone() };
            let pods = Cgroup::new(vec![hierarchy.clone()], "pods".as_ref());
            let daemons = Cgroup::new(vec![hierarchy], "daemons".as_ref());
            let (node, own) = (Budget::new(top.clone(), 1000, 600), Budget::new(top.join("pods"), 30, 7));
            assert!(daemons.is_charged_to(&node) && !daemons.is_charged_to(&own));
            assert_eq!((pods.budgets(Resource::Memory), pods.budgets(Resource::Pids)), (vec![node], vec![own]));
            assert_eq!(pods.limit(Resource::Memory), None);
            pods.set_limit(Resource::Pids, 45).unwrap();
            assert_eq!(pods.limit(Resource::Pids), Some(45));
        }
    }
}
