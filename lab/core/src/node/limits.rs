//! The CPU and memory limits of a node's cgroups. Its agent reports them as the Node's capacity.

use std::{fs, io};

use crate::base::{cgroup::CgroupDir, topology::Node};

/// With less, the kernel would kill the daemons as they start.
const MIN_MEMORY_MIB: u32 = 128;
/// The kernel's default.
const CPU_PERIOD_MICROS: u64 = 100_000;

/// Applies the node's limits to its empty cgroups. A limit that this machine cannot enforce gets a warning, because
/// the same topology file also describes VMs.
pub(crate) fn apply(node: &Node, cgroups: &[CgroupDir]) {
    let name = &node.name;
    if let Some(cpus) = node.limits.cpus
        && let Err(error) = limit_cpu(cgroups, cpus)
    {
        eprintln!("Warning: cannot limit node {name} to {cpus} CPUs: {error}");
    }
    let Some(mib) = node.limits.memory_mib else { return };
    warn_if_below_minimum(node);
    if let Err(error) = limit_memory(cgroups, mib.max(MIN_MEMORY_MIB)) {
        eprintln!("Warning: cannot limit the memory of node {name}: {error}");
    }
}

/// Prints a warning if the node will get more memory than it asks for.
pub fn warn_if_below_minimum(node: &Node) {
    if let Some(mib @ ..MIN_MEMORY_MIB) = node.limits.memory_mib {
        let name = &node.name;
        eprintln!("Warning: node {name} gets the minimum of {MIN_MEMORY_MIB} MiB of memory instead of {mib} MiB");
    }
}

fn limit_cpu(cgroups: &[CgroupDir], cpus: u32) -> io::Result<()> {
    let quota = u64::from(cpus) * CPU_PERIOD_MICROS;
    if write(cgroups, "cpu.max", &format!("{quota} {CPU_PERIOD_MICROS}"))? {
        return Ok(());
    }
    write(cgroups, "cpu.cfs_period_us", &CPU_PERIOD_MICROS.to_string())?;
    if write(cgroups, "cpu.cfs_quota_us", &quota.to_string())? { Ok(()) } else { Err(no_controller("cpu")) }
}

/// The node gets no swap beyond its limit.
fn limit_memory(cgroups: &[CgroupDir], mib: u32) -> io::Result<()> {
    let bytes = (u64::from(mib) << 20).to_string();
    if write(cgroups, "memory.max", &bytes)? {
        write(cgroups, "memory.swap.max", "0").map(drop)
    } else if write(cgroups, "memory.limit_in_bytes", &bytes)? {
        write(cgroups, "memory.memsw.limit_in_bytes", &bytes).map(drop)
    } else {
        Err(no_controller("memory"))
    }
}

/// Returns false if no hierarchy has the file.
fn write(cgroups: &[CgroupDir], name: &str, value: &str) -> io::Result<bool> {
    let file = cgroups.iter().map(|dir| dir.path.join(name)).find(|file| file.exists());
    file.map_or(Ok(false), |file| fs::write(file, value).map(|()| true))
}

fn no_controller(name: &str) -> io::Error {
    io::Error::other(format!("the cgroup controller {name} is not available"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::base::topology::{Limits, Topology};

    #[test]
    fn limits_are_written_on_both_cgroup_versions() {
        let v1 = [
            ("cpu.cfs_quota_us", "200000"),
            ("cpu.cfs_period_us", "100000"),
            ("memory.limit_in_bytes", "536870912"),
            ("memory.memsw.limit_in_bytes", "536870912"),
        ];
        let v2 = [("cpu.max", "200000 100000"), ("memory.max", "536870912"), ("memory.swap.max", "0")];
        let mut node = Topology::simple("lab", 1, 0).unwrap().nodes.remove(0);
        node.limits = Limits { cpus: Some(2), memory_mib: Some(512) };
        for files in [&v1[..], &v2[..]] {
            let dir = tempfile::tempdir().unwrap();
            let cgroups = [CgroupDir { controllers: String::new(), path: dir.path().to_owned() }];
            assert!(limit_cpu(&cgroups, 1).is_err() && limit_memory(&cgroups, 512).is_err());
            files.iter().for_each(|(name, _)| fs::write(dir.path().join(name), "").unwrap());
            apply(&node, &cgroups);
            for (name, value) in files {
                assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), *value, "{name}");
            }
        }
    }
}
