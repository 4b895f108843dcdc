//! Undoes what an older agent would neither maintain nor clean up. Pods keep running.

use std::path::Path;

use anyhow::Context as _;

use crate::state::persist::{self, PodDir};
use crate::volume::kubelet;

/// Removes the bind mounts in the kubelet directory, which the daemon's next start creates again, and those of network
/// namespaces. The daemon must not run.
///
/// # Errors
/// That of the first Pod whose mounts stay. Those of the other Pods are still removed.
pub fn prepare(data_dir: &Path) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    for uid in kubelet::recorded(data_dir) {
        outcome = outcome.and(kubelet::remove_recorded(data_dir, &uid).with_context(|| format!("pod {uid}")));
    }
    for uid in persist::known_uids(data_dir) {
        let released = trellis_cni::release_namespace(PodDir::new(data_dir, &uid).path());
        outcome = outcome.and(released.with_context(|| format!("pod {uid}")));
    }
    outcome
}
