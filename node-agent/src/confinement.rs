//! A node that is confined to a cgroup of a larger machine, as in the lab or in a container.
//!
//! Its /proc describes the host. What belongs to the node is the cgroup that it sees as the root.

use std::fs;
use std::path::Path;

use trellis_sandbox::cgroup::{Cgroup, CgroupRoot, Cgroups};

/// The cgroup that holds the whole node. `None` on a machine of its own.
pub(crate) fn cgroup() -> Option<Cgroup> {
    let root = Cgroups::detect(&CgroupRoot::Mounted).ok()?.group("");
    let is_confined = root.dirs().all(|dir| is_nested(&dir));
    is_confined.then_some(root)
}

/// The CPU limit of the whole node, in thousandths of a CPU.
pub(crate) fn cpu_limit_millis() -> Option<u64> {
    let root = Cgroups::detect(&CgroupRoot::Mounted).ok()?.group("");
    root.dirs().find_map(|dir| cpu_limit_in(&dir))
}

/// Only the real root of a hierarchy has `release_agent` (v1), or lacks `cgroup.events` (v2).
fn is_nested(dir: &Path) -> bool {
    let is_v1 = dir.join("tasks").exists();
    if is_v1 { !dir.join("release_agent").exists() } else { dir.join("cgroup.events").exists() }
}

fn cpu_limit_in(dir: &Path) -> Option<u64> {
    let read = |name: &str| fs::read_to_string(dir.join(name)).ok();
    let v1 = || Some(format!("{} {}", read("cpu.cfs_quota_us")?, read("cpu.cfs_period_us")?));
    let text = read("cpu.max").or_else(v1)?;
    // Without a limit, the quota is `max` or -1.
    let mut numbers = text.split_whitespace().map(|word| word.parse::<u64>().ok());
    let (quota, period) = (numbers.next()??, numbers.next()??);
    quota.checked_mul(1000)?.checked_div(period)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn cgroup_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        files.iter().for_each(|(name, text)| fs::write(dir.path().join(name), text).unwrap());
        dir
    }

    #[test]
    fn the_cpu_limit_is_read_on_both_versions() {
        let v1 = |quota| cgroup_with(&[("cpu.cfs_quota_us", quota), ("cpu.cfs_period_us", "50000\n")]);
        let v2 = |text| cgroup_with(&[("cpu.max", text)]);
        assert_eq!(cpu_limit_in(v1("100000\n").path()), Some(2000));
        assert_eq!(cpu_limit_in(v2("150000 100000\n").path()), Some(1500));
        assert_eq!(cpu_limit_in(v1("-1\n").path()), None);
        assert_eq!(cpu_limit_in(v2("max 100000\n").path()), None);
        assert_eq!(cpu_limit_in(cgroup_with(&[]).path()), None);
    }

    #[test]
    fn a_real_root_is_not_nested() {
        assert!(!is_nested(cgroup_with(&[("tasks", ""), ("release_agent", "")]).path()));
        assert!(!is_nested(cgroup_with(&[("cgroup.controllers", "")]).path()));
        assert!(is_nested(cgroup_with(&[("tasks", "")]).path()));
        assert!(is_nested(cgroup_with(&[("cgroup.controllers", ""), ("cgroup.events", "")]).path()));
    }
}
