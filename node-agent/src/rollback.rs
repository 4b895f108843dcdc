//! Undoes what an older agent would neither maintain nor clean up. Pods keep running.

use std::path::Path;

use anyhow::Context as _;
use serde::Deserialize;
use trellis_proto::file;

use crate::state::persist::{self, PodDir};
use crate::volume::kubelet;

/// The part of netd's `ipam.json` that lists the Pods with IPv6.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Allocations {
    #[serde(default)]
    dual_stack: Vec<String>,
}

/// Removes the bind mounts in the kubelet directory, which the daemon's next start creates again, and those of network
/// namespaces. The daemon must not run.
///
/// # Errors
/// If a Pod has IPv6, nothing is removed. Otherwise that of the first Pod whose mounts stay. Those of the other Pods are still removed.
pub fn prepare(data_dir: &Path) -> anyhow::Result<()> {
    // A damaged file is netd's to replace, and must not keep the mounts in place.
    let allocations = file::read::<Allocations>(&data_dir.join("netd/ipam.json"), u32::MAX).ok().flatten();
    let with_ipv6 = allocations.map_or(0, |allocations| allocations.dual_stack.len());
    anyhow::ensure!(
        with_ipv6 == 0,
        "cannot roll back: {with_ipv6} of this node's Pods have an IPv6 address, for which an earlier release enforces \
         no NetworkPolicy; drain the node first"
    );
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_pod_with_ipv6_prevents_a_rollback() {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir(data.path().join("netd")).unwrap();
        let with = |allocations: &str| {
            std::fs::write(data.path().join("netd/ipam.json"), allocations).unwrap();
            prepare(data.path())
        };
        with(r#"{"version": 1, "ipv6Prefix": "fd42::"}"#).unwrap();
        let error = with(r#"{"version": 2, "dualStack": ["10.244.1.7"]}"#).unwrap_err();
        assert!(error.to_string().contains("1 of this node's Pods have an IPv6 address"), "{error}");
    }
}
