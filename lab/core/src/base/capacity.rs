//! Resources of the host that a lab can exhaust without its nodes seeing why.

use std::fs;

use crate::base::layout::Layout;

const MIB: u64 = 1 << 20;
/// Room for a Raft log and a few images.
const DISK_BYTES_PER_NODE: u64 = 512 * MIB;
const DISK_FULL_BYTES: u64 = 64 * MIB;
/// Beside one for each other node: two for each of a few Pods.
const POD_NEIGHBORS_PER_NODE: usize = 8;

/// What this machine lacks for a lab of that size, each with its remedy.
pub fn warnings(nodes: usize) -> Vec<String> {
    // A container has neither file.
    let limit = fs::read_to_string("/proc/sys/net/ipv4/neigh/default/gc_thresh3").unwrap_or_default();
    let statistics = fs::read_to_string("/proc/net/stat/arp_cache").unwrap_or_default();
    let neighbors = limit.trim().parse().ok().and_then(|limit| neighbors(nodes, limit, &statistics));
    disk(nodes).into_iter().chain(neighbors).collect()
}

/// The nodes' disks are sparse, so they report free space that the host does not have.
fn disk(nodes: usize) -> Option<String> {
    let labs = Layout::base();
    let stats = labs.ancestors().find_map(|path| rustix::fs::statvfs(path).ok())?;
    let (free, wanted) = (stats.f_bavail.saturating_mul(stats.f_frsize), DISK_BYTES_PER_NODE * (nodes as u64 + 1));
    if free < DISK_FULL_BYTES {
        return Some(format!(
            "the host's disk at {labs:?} is full, so the nodes' writes fail; free some space, then `kill` and `start` \
             the nodes"
        ));
    }
    (free < wanted).then(|| {
        format!(
            "the host's disk at {labs:?} has {} MiB free, and this lab may need {} MiB; free some space, or create the \
             lab in another TRELLIS_LAB_DIR",
            free / MIB,
            wanted / MIB
        )
    })
}

/// All network namespaces share one neighbor table.
fn neighbors(nodes: usize, limit: usize, statistics: &str) -> Option<String> {
    let entries = statistics.lines().nth(1).and_then(|line| line.split(' ').next());
    let entries = entries.and_then(|hex| usize::from_str_radix(hex, 16).ok()).unwrap_or(0);
    let wanted = nodes * (nodes + POD_NEIGHBORS_PER_NODE);
    let problem = if entries >= limit - limit / 20 {
        "is full, so nodes lose packets".to_owned()
    } else if wanted > limit {
        format!("holds {limit} entries, and {nodes} nodes need about {wanted}")
    } else {
        return None;
    };
    let size = 2 * wanted.max(limit);
    Some(format!("the host's neighbor table {problem}; run `sudo sysctl net.ipv4.neigh.default.gc_thresh3={size}`"))
}

#[cfg(test)]
mod tests {
    use super::neighbors;

    #[test]
    fn the_default_neighbor_table_is_too_small_for_a_large_lab() {
        assert_eq!(neighbors(20, 1024, "entries allocs\n00000190 0"), None);
        assert!(neighbors(40, 1024, "").is_some_and(|text| text.ends_with("gc_thresh3=3840`")));
        assert!(neighbors(5, 1024, "entries allocs\n00000400 0").is_some_and(|text| text.contains("is full")));
    }
}
