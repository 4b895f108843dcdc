//! CPU and memory accounting.

use std::fs;

use super::{Cgroup, Version};

/// The value in a line `key value`.
pub(super) fn stat(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok())
}

impl Cgroup {
    /// A file of a controller, which is on v1 if any v1 hierarchy has it.
    pub(super) fn read_accounting(&self, controller: &str, v1_file: &str, v2_file: &str) -> Option<(Version, String)> {
        let v1 = self.hierarchies.iter().find(|h| h.version == Version::V1 && h.has(controller));
        let hierarchy = v1.or_else(|| self.hierarchies.iter().find(|h| h.version == Version::V2))?;
        let file = if v1.is_some() { v1_file } else { v2_file };
        Some((hierarchy.version, fs::read_to_string(hierarchy.base.join(&self.path).join(file)).ok()?))
    }

    /// The CPU time used in the group and below it, in nanoseconds. `None` if it is gone or not accounted.
    #[must_use]
    pub fn cpu_nanoseconds(&self) -> Option<u64> {
        match self.read_accounting("cpuacct", "cpuacct.usage", "cpu.stat")? {
            (Version::V1, text) => text.trim().parse().ok(),
            (Version::V2, text) => stat(&text, "usage_usec")?.checked_mul(1000),
        }
    }

    /// The memory charged to the group and below it, without inactive page cache.
    #[must_use]
    pub fn working_set_bytes(&self) -> Option<u64> {
        let (_, charged) = self.read_accounting("memory", "memory.usage_in_bytes", "memory.current")?;
        let (version, stats) = self.read_accounting("memory", "memory.stat", "memory.stat")?;
        let inactive = stat(&stats, if version == Version::V1 { "total_inactive_file" } else { "inactive_file" });
        Some(charged.trim().parse::<u64>().ok()?.saturating_sub(inactive.unwrap_or(0)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use crate::cgroup::Hierarchy;

    #[test]
    fn both_versions_give_the_same_figures() {
        let top = std::env::temp_dir().join(format!("trellis-usage-{}", std::process::id()));
        fs::create_dir_all(top.join("pod")).unwrap();
        let v1 = [
            ("cpuacct.usage", "7000\n"),
            ("memory.usage_in_bytes", "900\n"),
            ("memory.stat", "inactive_file 1\ntotal_inactive_file 200\n"),
        ];
        let v2 = [
            ("cpu.stat", "usage_usec 7\nuser_usec 5\n"),
            ("memory.current", "900\n"),
            ("memory.stat", "inactive_file 200\n"),
        ];
        for (version, files) in [(Version::V1, v1), (Version::V2, v2)] {
            files.iter().for_each(|(name, text)| fs::write(top.join("pod").join(name), text).unwrap());
            let controllers = vec!["cpuacct".to_owned(), "memory".to_owned()];
            let hierarchy =
                Hierarchy { version, controllers, mount_point: top.clone(), base: top.clone(), top: top.clone() };
            let group = Cgroup::new(vec![hierarchy], "pod".as_ref());
            assert_eq!((group.cpu_nanoseconds(), group.working_set_bytes()), (Some(7000), Some(700)));
            assert_eq!(group.child("gone").cpu_nanoseconds(), None);
            files.iter().for_each(|(name, _)| fs::remove_file(top.join("pod").join(name)).unwrap());
        }
        fs::remove_dir_all(top).unwrap();
    }
}
