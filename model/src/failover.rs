//! Which replicas wait for a lost node instead of being replaced at once. The node controller acts on this rule, and
//! `why` and chaos reports explain it.

mod empty_dir;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PodSpec, ReplicationController};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::storage::csi;
use crate::{AnyObject, host_data};

/// The annotation of an exclusive Pod that another node could run. After a boot, its node starts it only once the
/// control plane has shown that it was not replaced. A controller maintains it, because agents cannot read workloads.
pub const CONFIRM_START: &str = "trellis.dev/confirm-start";
/// The annotation with the single-node claims of a `Recreate` Deployment's Pod, separated by commas. It outlasts the
/// Deployment, so new Pods can wait for this one to stop.
pub const EXCLUSIVE_CLAIMS: &str = "trellis.dev/exclusive-claims";

/// Whether the Pod has [`CONFIRM_START`].
pub fn must_confirm_start(pod: &ObjectMeta) -> bool {
    pod.annotations.as_ref().is_some_and(|all| all.contains_key(CONFIRM_START))
}

/// The names in the Pod's [`EXCLUSIVE_CLAIMS`].
pub fn exclusive_claims(pod: &ObjectMeta) -> impl Iterator<Item = &str> {
    let list = pod.annotations.as_ref().and_then(|all| all.get(EXCLUSIVE_CLAIMS));
    list.into_iter().flat_map(|list| list.split(','))
}

/// Whether only one node may mount the claim.
pub fn is_single_node(claim: &PersistentVolumeClaim) -> bool {
    let mut modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    !modes.any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// Whether the Deployment has the `Recreate` strategy.
pub fn is_recreated(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.strategy.as_ref();
    strategy.is_some_and(|strategy| strategy.type_.as_deref() == Some("Recreate"))
}

/// Where a Pod keeps data that stays on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalData {
    /// In one of its [`host_data::volumes`], or in a volume that [`host_data::is_unpinned`].
    HostPath,
    /// In an `emptyDir` or an ephemeral volume that is not scratch space.
    EmptyDir,
}

impl LocalData {
    /// What the spec alone shows.
    pub fn of(spec: &PodSpec) -> Option<Self> {
        if host_data::volumes(spec).next().is_some() {
            Some(Self::HostPath)
        } else if empty_dir::holds_data(spec) {
            Some(Self::EmptyDir)
        } else {
            None
        }
    }
}

/// What decides whether a Pod of a Deployment, ReplicaSet or ReplicationController is replaced early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replica {
    /// How many replicas its workload wants.
    pub replicas: i32,
    /// See [`is_recreated`].
    pub is_recreated: bool,
    /// See [`is_single_node`].
    pub has_single_node_claim: bool,
    /// What a replacement would lack.
    pub local_data: Option<LocalData>,
}

impl Replica {
    /// `volumes` are bound to the Pod's claims. `None` for any other kind of workload.
    pub fn of(spec: &PodSpec, workload: &AnyObject, volumes: &[&PersistentVolume]) -> Option<Self> {
        let replicas = match workload {
            AnyObject::Deployment(deployment) => deployment.spec.replicas,
            AnyObject::ReplicaSet(set) => set.spec.replicas,
            _ => workload.downcast_ref::<ReplicationController>()?.spec.as_ref()?.replicas,
        };
        let has_host_volume = volumes.iter().any(|volume| host_data::is_unpinned(volume));
        Some(Self {
            replicas: replicas.unwrap_or(1),
            is_recreated: workload.downcast_ref().is_some_and(is_recreated),
            has_single_node_claim: volumes.iter().any(|volume| csi::is_single_node(volume)),
            local_data: if has_host_volume { Some(LocalData::HostPath) } else { LocalData::of(spec) },
        })
    }

    /// Why it waits for its toleration; `None` if it is replaced at once.
    pub fn wait_reason(self) -> Option<WaitReason> {
        match self.local_data {
            Some(LocalData::HostPath) => Some(WaitReason::HostData),
            // Several replicas cannot rely on what one of them has stored.
            Some(LocalData::EmptyDir) if self.replicas <= 1 => Some(WaitReason::EmptyDirData),
            _ if self.is_recreated => Some(WaitReason::Recreate),
            _ if self.has_single_node_claim => Some(WaitReason::SingleNodeClaim),
            _ => None,
        }
    }

    /// Whether it must not run beside its replacement.
    pub fn is_exclusive(self) -> bool {
        self.is_recreated || self.has_single_node_claim
    }
}

/// The harm that an early replacement would do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum WaitReason {
    /// It would start without the data in a `hostPath`.
    HostData,
    /// It would start without the data in an `emptyDir`, and lose its own writes when the original returns.
    EmptyDirData,
    /// It could run beside the original.
    Recreate,
    /// It could write to the original's volume.
    SingleNodeClaim,
}

impl WaitReason {
    /// Whether the Pod waits even when it is known to have stopped.
    pub fn is_about_data(self) -> bool {
        matches!(self, Self::HostData | Self::EmptyDirData)
    }

    /// A clause that can follow "because".
    pub fn explanation(self) -> &'static str {
        match self {
            Self::HostData => "it keeps data in a hostPath volume, which a replacement would lack",
            Self::EmptyDirData => {
                "its only replica keeps data in an emptyDir or ephemeral volume, which a replacement would lack"
            }
            Self::Recreate => "it has the Recreate strategy, and may still be running there",
            Self::SingleNodeClaim => "it has a claim for a single node, and may still be writing to it",
        }
    }

    /// How to make such a Pod move sooner, as sentences without the last full stop.
    pub fn advice(self) -> String {
        let toleration = "a short toleration (tolerationSeconds below 300 for node.kubernetes.io/unreachable and \
                          node.kubernetes.io/not-ready)";
        if self.is_about_data() {
            format!("Keep that data on a volume that can move, or replicate it. If it may be lost, set {toleration}")
        } else {
            format!(
                "To move it sooner, give its template the annotation trellis.dev/fence-after, which stops it first. If \
                 two copies may run at once, set {toleration}"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::WaitReason::*;
    use super::*;

    #[test]
    fn a_replica_waits_only_if_a_replacement_would_do_harm() -> serde_json::Result<()> {
        let empty_dir = json!({"name": "v", "emptyDir": {}});
        let host_path = json!({"name": "v", "hostPath": {"path": "/srv"}});
        let claim = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
        for (strategy, replicas, volume, mode, expected) in [
            ("RollingUpdate", 1, &empty_dir, None, Some(EmptyDirData)),
            ("RollingUpdate", 2, &empty_dir, None, None),
            ("RollingUpdate", 2, &host_path, None, Some(HostData)),
            ("RollingUpdate", 1, &claim, Some("ReadWriteOnce"), Some(SingleNodeClaim)),
            ("RollingUpdate", 1, &claim, Some("ReadWriteMany"), None),
            ("Recreate", 1, &claim, Some("ReadWriteMany"), Some(Recreate)),
            ("Recreate", 1, &empty_dir, None, Some(EmptyDirData)),
        ] {
            let container = json!({"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
            let spec = serde_json::from_value(json!({"containers": [container], "volumes": [volume]}))?;
            let deployment: Deployment =
                serde_json::from_value(json!({"spec": {"replicas": replicas, "strategy": {"type": strategy}}}))?;
            let bound: Option<PersistentVolume> =
                serde_json::from_value(json!(mode.map(|mode| json!({"spec": {"accessModes": [mode]}}))))?;
            let replica = Replica::of(&spec, &deployment.into(), &Vec::from_iter(&bound));
            assert_eq!(replica.and_then(Replica::wait_reason), expected, "{strategy} {replicas} {volume}");
        }
        Ok(())
    }
}
