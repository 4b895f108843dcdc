//! Tells other programs that a node is being killed or wiped.
//!
//! The steps of that look like other faults: the node is frozen before it dies, and its disk is unreadable for a moment.
//! A lock on a file marks them, so the mark ends with a command that is interrupted.

use std::{
    fs::{File, TryLockError},
    path::{Path, PathBuf},
};

/// Marks the nodes until it is dropped. Several may mark the same node.
#[derive(Debug)]
#[must_use]
pub struct PowerCut {
    _locks: Vec<File>,
}

impl PowerCut {
    /// `lab` is the lab's directory. A full disk must not prevent a kill, so a node that cannot be marked is skipped.
    pub(crate) fn announce(lab: &Path, nodes: &[impl AsRef<str>]) -> Self {
        let lock = |node: &str| {
            let file = File::create(path(lab, node)).ok()?;
            file.lock_shared().ok()?;
            Some(file)
        };
        Self { _locks: nodes.iter().filter_map(|node| lock(node.as_ref())).collect() }
    }

    /// Whether any program has marked the node.
    #[must_use]
    pub fn is_under_way(lab: &Path, node: &str) -> bool {
        File::open(path(lab, node)).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }
}

fn path(lab: &Path, node: &str) -> PathBuf {
    lab.join(format!("power-{node}.lock"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use super::*;
    use crate::base::wait;

    #[test]
    fn a_node_is_marked_until_its_last_power_cut_ends() {
        let directory = tempfile::tempdir().unwrap();
        let lab = directory.path();
        let wipe = PowerCut::announce(lab, &["n1"]);
        drop(PowerCut::announce(lab, &["n1"]));
        assert!(PowerCut::is_under_way(lab, "n1"));
        assert!(!PowerCut::is_under_way(lab, "n2"));
        drop(wipe);
        // Another test's child process shares the lock until it has started its program.
        wait::until_true("the end of the mark", Duration::from_secs(10), || !PowerCut::is_under_way(lab, "n1"))
            .unwrap();
    }
}
