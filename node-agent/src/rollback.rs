//! Undoes what an older agent would neither maintain nor clean up. Pods keep running.

use std::path::Path;

use anyhow::Context as _;

use crate::volume::kubelet;

/// Removes the bind mounts in the kubelet directory. The daemon must not run; its next start creates them again.
///
/// # Errors
/// That of the first Pod whose mounts stay. Those of the other Pods are still removed.
pub fn prepare(data_dir: &Path) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    for uid in kubelet::recorded(data_dir) {
        outcome = outcome.and(kubelet::remove_recorded(data_dir, &uid).with_context(|| format!("pod {uid}")));
    }
    outcome
}
