//! Node capabilities: Pod features that not every release of the node daemons implements.
//!
//! A node agent lists its capabilities in `status.declaredFeatures` of its Node, and the scheduler keeps a Pod off a
//! node that lacks one that the Pod requires. To add one, add a variant to [`Capability`] and to [`Capability::ALL`].

use std::fmt;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod, PodSpec};

use crate::storage;

/// A Pod feature that an older node would ignore or fail on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Capability {
    /// Forwards `hostPort` to a Pod on the pod network.
    HostPort,
    /// Resizes running containers. Checked when a Pod is resized, not when it is scheduled.
    Resize,
    /// Mounts PersistentVolumeClaims.
    PersistentVolumes,
    /// Runs `spec.ephemeralContainers`.
    EphemeralContainers,
    /// Mounts `image` volumes.
    ImageVolumes,
    /// Keeps a Pod unready until the conditions in `spec.readinessGates` are true.
    ReadinessGates,
    /// Kills a Pod that has `trellis.dev/fence-after` when the control plane is out of reach.
    Fencing,
    /// Projects ServiceAccount tokens into volumes.
    ServiceAccountTokens,
    /// Exports, imports and moves provisioned volumes. Checked by those operations, not by the scheduler.
    VolumeTransfer,
    /// Its netd honors the setting `node-monitor-grace-period`. No Pod requires it.
    NodeMonitorGracePeriod,
    /// Finds a provisioned volume by `spec.local.path`, and announces a deletion before it begins.
    VolumePaths,
    /// Mounts volumes of a class with `enforceSize`.
    SizeLimitedVolumes,
    /// Mounts volumes through CSI drivers.
    CsiVolumes,
    /// Propagates a container's mounts to the node.
    BidirectionalMounts,
    /// Mounts volumes of a class with `nodePath`.
    NodePathVolumes,
    /// Follows a container's own `restartPolicy` and `restartPolicyRules`.
    ContainerRestartRules,
    /// Keeps deleted and replaced volume data in a trash. No Pod requires it.
    VolumeTrash,
    /// Enforces `recursiveReadOnly: Enabled`.
    RecursiveReadOnlyMounts,
    /// Enforces a Pod's `spec.resources`.
    PodLevelResources,
    /// Reads environment variables from files with `fileKeyRef`.
    EnvFiles,
    /// Honors `spec.hostnameOverride`.
    HostnameOverride,
    /// Lists its images in its Node, and copies images from and to other nodes. No Pod requires it.
    ImageSharing,
    /// Mounts `nfs` volumes.
    NfsVolumes,
    /// Runs Pods with `hostUsers: false`. It also depends on the node's kernel.
    UserNamespaces,
    /// Resizes a Pod that has `spec.resources`. Checked like [`Capability::Resize`].
    PodLevelResize,
    /// See [`crate::evacuation::must_withdraw_stop`]. No Pod requires it.
    StopWithdrawal,
    /// Obeys [`crate::node_loss::START_ALLOWED`]. No Pod requires it.
    StartAllowed,
    /// Both its agent and its netd can give Pods IPv6 addresses. No Pod requires it, but the node's IPv6 range does.
    Ipv6,
}

impl Capability {
    /// Every capability of this release.
    pub const ALL: &[Self] = &[
        Self::HostPort,
        Self::Resize,
        Self::PersistentVolumes,
        Self::EphemeralContainers,
        Self::ImageVolumes,
        Self::ReadinessGates,
        Self::Fencing,
        Self::ServiceAccountTokens,
        Self::VolumePaths,
        Self::SizeLimitedVolumes,
        Self::NodePathVolumes,
        Self::VolumeTransfer,
        Self::NodeMonitorGracePeriod,
        Self::CsiVolumes,
        Self::BidirectionalMounts,
        Self::ContainerRestartRules,
        Self::VolumeTrash,
        Self::RecursiveReadOnlyMounts,
        Self::PodLevelResources,
        Self::EnvFiles,
        Self::HostnameOverride,
        Self::ImageSharing,
        Self::NfsVolumes,
        Self::UserNamespaces,
        Self::PodLevelResize,
        Self::StopWithdrawal,
        Self::StartAllowed,
        Self::Ipv6,
    ];

    /// The entry in `status.declaredFeatures`. Names are stored in Node objects and must not change.
    pub fn name(self) -> &'static str {
        match self {
            Self::HostPort => "HostPort",
            Self::Resize => "InPlacePodResize",
            Self::PersistentVolumes => "PersistentVolumes",
            Self::EphemeralContainers => "EphemeralContainers",
            Self::ImageVolumes => "ImageVolumes",
            Self::ReadinessGates => "ReadinessGates",
            Self::Fencing => "Fencing",
            Self::ServiceAccountTokens => "ServiceAccountTokens",
            Self::VolumePaths => "VolumePaths",
            Self::SizeLimitedVolumes => "SizeLimitedVolumes",
            Self::NodePathVolumes => "NodePathVolumes",
            Self::ContainerRestartRules => "ContainerRestartRules",
            Self::PodLevelResources => "PodLevelResources",
            Self::PodLevelResize => "InPlacePodLevelResourcesVerticalScaling",
            Self::EnvFiles => "EnvFiles",
            Self::HostnameOverride => "HostnameOverride",
            Self::CsiVolumes => "CSIVolumes",
            Self::NfsVolumes => "NFSVolumes",
            Self::UserNamespaces => "UserNamespaces",
            Self::BidirectionalMounts => "BidirectionalMounts",
            Self::VolumeTransfer => "VolumeTransfer",
            Self::VolumeTrash => "VolumeTrash",
            Self::RecursiveReadOnlyMounts => "RecursiveReadOnlyMounts",
            Self::ImageSharing => "ImageSharing",
            Self::StopWithdrawal => "StopWithdrawal",
            Self::StartAllowed => "StartAllowed",
            Self::Ipv6 => "IPv6",
            Self::NodeMonitorGracePeriod => "NodeMonitorGracePeriod",
        }
    }

    fn is_required_by(self, spec: &PodSpec) -> bool {
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        match self {
            Self::Resize | Self::Fencing | Self::VolumeTransfer | Self::NodeMonitorGracePeriod => false,
            Self::VolumePaths | Self::SizeLimitedVolumes | Self::NodePathVolumes | Self::VolumeTrash => false,
            Self::ImageSharing | Self::PodLevelResize | Self::StopWithdrawal | Self::StartAllowed | Self::Ipv6 => false,
            Self::PersistentVolumes => {
                spec.volumes.iter().flatten().any(|v| v.persistent_volume_claim.is_some() || v.ephemeral.is_some())
            }
            Self::EphemeralContainers => spec.ephemeral_containers.as_ref().is_some_and(|list| !list.is_empty()),
            Self::ContainerRestartRules => crate::restart::overriding(spec).next().is_some(),
            Self::PodLevelResources => crate::pod_resources::of_spec(spec).is_some(),
            Self::EnvFiles => containers
                .flat_map(|c| c.env.iter().flatten())
                .any(|variable| variable.value_from.as_ref().is_some_and(|source| source.file_key_ref.is_some())),
            Self::HostnameOverride => spec.hostname_override.is_some(),
            Self::UserNamespaces => spec.host_users == Some(false),
            Self::ImageVolumes => spec.volumes.iter().flatten().any(|v| v.image.is_some()),
            Self::CsiVolumes => spec.volumes.iter().flatten().any(|v| v.csi.is_some()),
            Self::NfsVolumes => spec.volumes.iter().flatten().any(|v| v.nfs.is_some()),
            Self::BidirectionalMounts => containers
                .flat_map(|c| c.volume_mounts.iter().flatten())
                .any(|mount| mount.mount_propagation.as_deref() == Some("Bidirectional")),
            Self::RecursiveReadOnlyMounts => containers
                .flat_map(|c| c.volume_mounts.iter().flatten())
                .any(|mount| mount.recursive_read_only.as_deref() == Some("Enabled")),
            Self::ReadinessGates => spec.readiness_gates.as_ref().is_some_and(|list| !list.is_empty()),
            Self::ServiceAccountTokens => crate::service_account::tokens_of(spec).next().is_some(),
            // In the node's network the container listens on the port itself.
            Self::HostPort => {
                spec.host_network != Some(true)
                    && containers.flat_map(|c| c.ports.iter().flatten()).any(|p| p.host_port.is_some_and(|n| n > 0))
            }
        }
    }

    fn bit(self) -> u64 {
        1 << self as u32
    }
}

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A set of capabilities.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capabilities(u64);

impl Capabilities {
    /// What a node of this release supports.
    pub fn supported() -> Self {
        Self::matching(|_| true)
    }

    /// What a Node declares. Names that this release does not know are ignored.
    pub fn of_node(node: &Node) -> Self {
        let declared = node.status.as_ref().and_then(|s| s.declared_features.as_deref()).unwrap_or_default();
        Self::matching(|capability| declared.iter().any(|name| name == capability.name()))
    }

    /// What a node needs to run a Pod.
    pub fn required_by_pod(pod: &Pod) -> Self {
        let fenced = crate::node_loss::fence_after(&pod.metadata).is_some();
        Self::matching(|capability| match capability {
            Capability::Fencing => fenced,
            Capability::PodLevelResources => crate::pod_resources::of_pod(pod).is_some(),
            _ => pod.spec.as_ref().is_some_and(|spec| capability.is_required_by(spec)),
        })
    }

    /// Like [`Capabilities::required_by_pod`], without what annotations require.
    pub fn required_by(spec: &PodSpec) -> Self {
        Self::matching(|capability| capability.is_required_by(spec))
    }

    /// What a node needs to mount a volume, beyond [`Capability::PersistentVolumes`].
    pub fn required_by_volume(volume: &PersistentVolume) -> Self {
        let is_renamed = storage::provisioned_on(volume).is_some() && !storage::has_own_directory(volume);
        Self::matching(|capability| match capability {
            Capability::VolumePaths => is_renamed,
            Capability::CsiVolumes => storage::csi::source(volume).is_some(),
            Capability::NfsVolumes => volume.spec.as_ref().is_some_and(|spec| spec.nfs.is_some()),
            Capability::SizeLimitedVolumes => storage::is_size_limited(volume),
            Capability::NodePathVolumes => storage::node_path::of_volume(volume).is_some(),
            _ => false,
        })
    }

    /// Whether the set has this capability.
    pub fn contains(self, capability: Capability) -> bool {
        self.0 & capability.bit() != 0
    }

    /// The set without this capability.
    #[must_use]
    pub fn without(self, capability: Capability) -> Self {
        Self(self.0 & !capability.bit())
    }

    /// The capabilities in `required` that this set lacks.
    pub fn missing(self, required: Self) -> impl Iterator<Item = Capability> {
        Self(required.0 & !self.0).iter()
    }

    /// The value of `status.declaredFeatures`, sorted by name.
    pub fn names(self) -> Vec<String> {
        let mut names: Vec<_> = self.iter().map(|capability| capability.name().to_owned()).collect();
        names.sort();
        names
    }

    fn iter(self) -> impl Iterator<Item = Capability> {
        Capability::ALL.iter().copied().filter(move |capability| self.contains(*capability))
    }

    fn matching(predicate: impl Fn(Capability) -> bool) -> Self {
        Self(Capability::ALL.iter().filter(|c| predicate(**c)).fold(0, |bits, c| bits | c.bit()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn required(spec: Value) -> Vec<String> {
        Capabilities::required_by(&serde_json::from_value(spec).unwrap()).names()
    }

    #[test]
    fn host_port_is_required_only_on_the_pod_network() {
        let with = |port: i32| json!([{"name": "a", "ports": [{"containerPort": 80, "hostPort": port}]}]);
        assert_eq!(required(json!({"containers": with(80)})), ["HostPort"]);
        assert_eq!(required(json!({"containers": [], "initContainers": with(80)})), ["HostPort"]);
        assert_eq!(required(json!({"containers": with(0)})), [""; 0]);
        assert_eq!(required(json!({"containers": with(80), "hostNetwork": true})), [""; 0]);
    }

    #[test]
    fn fields_that_older_agents_ignore_require_a_capability() {
        let spec = json!({"containers": [], "ephemeralContainers": [{"name": "d"}],
            "readinessGates": [{"conditionType": "a"}], "volumes": [{"name": "v", "image": {"reference": "a"}}]});
        assert_eq!(required(spec), ["EphemeralContainers", "ImageVolumes", "ReadinessGates"]);
        assert_eq!(required(json!({"containers": [], "hostUsers": false})), ["UserNamespaces"]);
        assert_eq!(required(json!({"containers": [], "hostUsers": true})), [""; 0]);
    }

    #[test]
    fn a_node_has_the_known_capabilities_that_it_declares() {
        let of = |status: Value| Capabilities::of_node(&serde_json::from_value(json!({"status": status})).unwrap());
        let all = Capabilities::supported();
        assert_eq!(of(json!({"declaredFeatures": all.names()})), all);
        assert_eq!(of(json!({"declaredFeatures": ["FromALaterRelease", "HostPort"]})).names(), ["HostPort"]);
        assert_eq!(of(json!({})).missing(all).collect::<Vec<_>>(), Capability::ALL);
        assert_eq!(all.missing(all).next(), None);
    }
}
