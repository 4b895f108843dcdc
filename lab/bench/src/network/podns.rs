//! Finding a Pod's network namespace from outside: the one, among those of the node's processes,
//! in which the Pod's address is an address of the machine itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, UdpSocket},
    os::unix::fs::MetadataExt,
};

use crate::{Error, Result, netns};

/// A process of the node whose init is `init` that is in the namespace of that address.
pub(crate) fn process_of(init: i32, address: IpAddr) -> Result<i32> {
    let parents = parents().map_err(|error| Error::format("/proc", error))?;
    let mut seen = BTreeSet::new();
    for pid in descendants(&parents, init) {
        // A process that ended meanwhile is none of the Pod's.
        let Ok(namespace) = fs::metadata(format!("/proc/{pid}/ns/net")) else { continue };
        if !seen.insert(namespace.ino()) {
            continue;
        }
        let here = netns::inside(pid, move || Ok(UdpSocket::bind((address, 0)).is_ok()));
        if here.unwrap_or(false) {
            return Ok(pid);
        }
    }
    Err(Error::Format { what: format!("the Pod at {address}"), why: "no process of its node has that address".into() })
}

/// Each process' parent.
fn parents() -> procfs::ProcResult<BTreeMap<i32, i32>> {
    let stats = procfs::process::all_processes()?.flatten().filter_map(|process| process.stat().ok());
    Ok(stats.map(|stat| (stat.pid, stat.ppid)).collect())
}

/// All below `root`, itself included.
fn descendants(parents: &BTreeMap<i32, i32>, root: i32) -> BTreeSet<i32> {
    let mut found = BTreeSet::from([root]);
    loop {
        let more: Vec<i32> = parents
            .iter()
            .filter(|(pid, up)| found.contains(*up) && !found.contains(*pid))
            .map(|(pid, _)| *pid)
            .collect();
        if more.is_empty() {
            return found;
        }
        found.extend(more);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_tree_is_followed_to_its_leaves() {
        let parents = BTreeMap::from([(2, 1), (9, 2), (3, 9), (4, 1), (5, 4)]);
        assert_eq!(descendants(&parents, 2), BTreeSet::from([2, 3, 9]));
    }
}
