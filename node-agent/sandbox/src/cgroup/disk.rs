//! Disk I/O throttling, on both cgroup versions.

use std::fs;
use std::io;
use std::path::Path;

use super::{Cgroup, Version, walk, write};
use crate::SandboxError;

/// For each limit, its file on v1 and its key in v2's `io.max`.
const NAMES: [(&str, &str); 4] = [
    ("blkio.throttle.read_bps_device", "rbps"),
    ("blkio.throttle.write_bps_device", "wbps"),
    ("blkio.throttle.read_iops_device", "riops"),
    ("blkio.throttle.write_iops_device", "wiops"),
];

impl Cgroup {
    /// Limits bytes read, bytes written, read operations and write operations per second on each disk of the machine.
    /// `None` removes a limit. v1 does not throttle hierarchically, so there each group below gets the limits too.
    ///
    /// # Errors
    /// If no hierarchy has the controller, or no disk accepts the limits.
    pub fn throttle_disks(&self, limits: [Option<u64>; 4]) -> Result<(), SandboxError> {
        let failed =
            |why: &str| SandboxError::new("limit disk I/O of cgroup", self.path.display(), io::Error::other(why));
        let hierarchy = self.hierarchies.iter().find(|h| h.has("blkio") || h.has("io"));
        let hierarchy = hierarchy.ok_or_else(|| failed("the node has no blkio or io controller"))?;
        let entries = fs::read_dir("/sys/block").into_iter().flatten().flatten();
        let disks = entries.filter_map(|entry| fs::read_to_string(entry.path().join("dev")).ok());
        // Some virtual devices cannot be throttled.
        let results: Vec<_> = disks
            .map(|disk| throttle(hierarchy.version, &hierarchy.base.join(&self.path), disk.trim(), limits))
            .collect();
        results.into_iter().reduce(Result::or).unwrap_or_else(|| Err(failed("/sys/block lists no disk")))
    }
}

fn throttle(version: Version, dir: &Path, disk: &str, limits: [Option<u64>; 4]) -> Result<(), SandboxError> {
    if version == Version::V2 {
        let keys = NAMES
            .iter()
            .zip(limits)
            .map(|((_, key), limit)| limit.map_or_else(|| format!("{key}=max"), |n| format!("{key}={n}")));
        return write(&dir.join("io.max"), &format!("{disk} {}", keys.collect::<Vec<_>>().join(" ")));
    }
    let set = |dir: &Path| {
        NAMES
            .iter()
            .zip(limits)
            .try_for_each(|((file, _), limit)| write(&dir.join(file), &format!("{disk} {}", limit.unwrap_or(0))))
    };
    set(dir)?;
    // A container's group may disappear meanwhile.
    walk(dir, &mut |below| drop(set(below)));
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn both_versions_get_their_own_syntax_and_v1_also_the_groups_below() {
        let dir = tempfile::tempdir().unwrap();
        let (pod, container) = (dir.path().to_owned(), dir.path().join("container"));
        fs::create_dir(&container).unwrap();
        for file in NAMES.map(|(file, _)| file).into_iter().chain(["io.max"]) {
            [&pod, &container].iter().for_each(|dir| fs::write(dir.join(file), "").unwrap());
        }
        for version in [Version::V1, Version::V2] {
            throttle(version, &pod, "8:0", [None, Some(1024), None, Some(5)]).unwrap();
        }
        assert_eq!(fs::read_to_string(pod.join("io.max")).unwrap(), "8:0 rbps=max wbps=1024 riops=max wiops=5");
        let v1 = NAMES.map(|(file, _)| fs::read_to_string(container.join(file)).unwrap());
        assert_eq!(v1, ["8:0 0", "8:0 1024", "8:0 0", "8:0 5"]);
    }
}
