//! Memory, CPU and process limits of a group, on both versions.

use std::io;
use std::path::Path;

use super::{Hierarchy, Version, write};
use crate::SandboxError;

/// Limits; `None` leaves what is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Memory with its page cache, and no swap besides, as Kubernetes has it.
    pub memory_bytes: Option<u64>,
    /// CPU time per period, microseconds.
    pub cpu_quota_micros: Option<u64>,
    /// The period, microseconds; 100 ms if unset.
    pub cpu_period_micros: Option<u64>,
    /// v1 shares, 1024 a CPU.
    pub cpu_shares: Option<u64>,
    /// Processes and threads.
    pub pids: Option<u64>,
}

/// The kernel's (and Kubernetes') default period.
const PERIOD_MICROS: u64 = 100_000;

/// v1 shares (2..=262144) as v2 weight (1..=10000): the formula every runtime uses.
pub(crate) fn shares_to_weight(shares: u64) -> u64 {
    1 + (shares.clamp(2, 262_144) - 2) * 9999 / 262_142
}

/// Missing where the kernel accounts for no swap.
const OF_SWAP: [&str; 2] = ["memory.memsw.limit_in_bytes", "memory.swap.max"];

/// (controller, file on v1, text on v1, file on v2, text on v2)
type Setting = (&'static str, &'static str, String, &'static str, String);

fn settings(limits: &Limits) -> Vec<Setting> {
    let mut out: Vec<Setting> = Vec::new();
    if let Some(bytes) = limits.memory_bytes {
        out.push(("memory", "memory.limit_in_bytes", bytes.to_string(), "memory.max", bytes.to_string()));
        // v1 counts memory and swap together: no less than memory alone, whose limit is therefore set before.
        out.push(("memory", OF_SWAP[0], bytes.to_string(), OF_SWAP[1], "0".to_owned()));
    }
    if let Some(shares) = limits.cpu_shares {
        let (v1, v2) = (shares.clamp(2, 262_144).to_string(), shares_to_weight(shares).to_string());
        out.push(("cpu", "cpu.shares", v1, "cpu.weight", v2));
    }
    if let Some(quota) = limits.cpu_quota_micros {
        let period = limits.cpu_period_micros.unwrap_or(PERIOD_MICROS);
        out.push(("cpu", "cpu.cfs_period_us", period.to_string(), "", String::new()));
        out.push(("cpu", "cpu.cfs_quota_us", quota.to_string(), "cpu.max", format!("{quota} {period}")));
    }
    if let Some(pids) = limits.pids {
        out.push(("pids", "pids.max", pids.to_string(), "pids.max", pids.to_string()));
    }
    out
}

pub(super) fn apply(hierarchies: &[Hierarchy], path: &Path, limits: &Limits) -> Result<(), SandboxError> {
    for (controller, v1_file, v1_text, v2_file, v2_text) in settings(limits) {
        let hierarchy = hierarchies.iter().find(|h| h.has(controller)).ok_or_else(|| no_hierarchy(controller, path))?;
        let (file, text) = match hierarchy.version {
            Version::V1 => (v1_file, v1_text),
            Version::V2 => (v2_file, v2_text),
        };
        if file.is_empty() {
            continue;
        }
        let dir = hierarchy.base.join(path);
        if OF_SWAP.contains(&file) && !dir.join(file).exists() {
            continue;
        }
        if hierarchy.version == Version::V2 && !dir.join(file).exists() {
            return Err(not_handed_down(controller, &dir));
        }
        write(&dir.join(file), &text)?;
    }
    Ok(())
}

pub(super) fn no_hierarchy(controller: &str, path: &Path) -> SandboxError {
    let what = format!("{}: no hierarchy has controller {controller}", path.display());
    SandboxError::new("limit cgroup", what, io::ErrorKind::Unsupported)
}

/// On v2 a group that holds processes hands no controller down to those below it.
fn not_handed_down(controller: &str, dir: &Path) -> SandboxError {
    let why = "a group above it holds processes, or lacks it itself: start the agent with \
               --cgroup-root=PATH, a group without processes (\"/\" where the root is yours)";
    SandboxError::new(
        "limit cgroup",
        format!("{}: controller {controller} is not delegated to it", dir.display()),
        io::Error::new(io::ErrorKind::Unsupported, why),
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    #[test]
    fn shares_become_weights_over_the_whole_range() {
        assert_eq!(shares_to_weight(2), 1);
        assert_eq!(shares_to_weight(0), 1);
        assert_eq!(shares_to_weight(1024), 39);
        assert_eq!(shares_to_weight(262_144), 10_000);
        assert_eq!(shares_to_weight(u64::MAX), 10_000);
    }

    #[test]
    fn limited_memory_has_no_swap_where_that_is_accounted_for() {
        for (version, [memory, swap], wanted) in [
            (Version::V1, ["memory.limit_in_bytes", "memory.memsw.limit_in_bytes"], "4096"),
            (Version::V2, ["memory.max", "memory.swap.max"], "0"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let at = dir.path().to_owned();
            let controllers = vec!["memory".to_owned()];
            let all = [Hierarchy { version, controllers, mount_point: at.clone(), base: at.clone(), top: at.clone() }];
            let limits = Limits { memory_bytes: Some(4096), ..Limits::default() };
            let read = |file: &str| fs::read_to_string(at.join(file)).unwrap();
            fs::write(at.join(memory), "").unwrap();
            apply(&all, Path::new(""), &limits).unwrap();
            assert!(!at.join(swap).exists());
            fs::write(at.join(swap), "").unwrap();
            apply(&all, Path::new(""), &limits).unwrap();
            assert_eq!((read(memory).as_str(), read(swap).as_str()), ("4096", wanted));
        }
    }
}
