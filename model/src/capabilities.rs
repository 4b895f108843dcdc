//! Node capabilities: what not every node can do.
//!
//! A node agent lists its capabilities in `status.declaredFeatures` of its Node, and the scheduler keeps a Pod off a
//! node that lacks one that the Pod requires. To add one, add a variant to [`Capability`] and to [`Capability::ALL`].

use k8s_openapi::api::core::v1::{Node, PodSpec};

/// The major and minor version of the oldest agent that gets work.
const OLDEST_AGENT: [u32; 2] = [0, 9];
/// Precedes the agent's release in `status.nodeInfo.kubeletVersion`.
const RELEASE_MARKER: &str = "+trellis-";

/// What every agent since 0.9.0 declares. A control plane of that release needs each of these names: without them it
/// keeps Pods off the node, and gives no Pod of the cluster a token.
const BASELINE: &[&str] = &[
    "BidirectionalMounts",
    "CSIVolumes",
    "ContainerRestartRules",
    "EnvFiles",
    "EphemeralContainers",
    "Fencing",
    "HostPort",
    "HostnameOverride",
    "ImageVolumes",
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodResize",
    "NFSVolumes",
    "NodeMonitorGracePeriod",
    "NodePathVolumes",
    "PersistentVolumes",
    "PodLevelResources",
    "ReadinessGates",
    "RecursiveReadOnlyMounts",
    "ServiceAccountTokens",
    "SizeLimitedVolumes",
    "StartAllowed",
    "StopWithdrawal",
    "VolumePaths",
    "VolumeTransfer",
    "VolumeTrash",
];

/// Whether the Node's agent is of a release before 0.9.0, which would ignore fields, and could delete a volume without
/// announcing it. Such a node gets no Pods and no volume operations. A Node without an agent is not outdated.
pub fn is_outdated(node: &Node) -> bool {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    let version = info.map_or("", |info| &info.kubelet_version);
    !version.is_empty() && agent_release(version).is_none_or(|release| release < OLDEST_AGENT)
}

fn agent_release(kubelet_version: &str) -> Option<[u32; 2]> {
    let (_, release) = kubelet_version.split_once(RELEASE_MARKER)?;
    let mut numbers = release.split('.');
    Some([numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?])
}

/// Something that a node may lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Capability {
    /// All that every supported agent does. Check it before you rely on the agent, for example to fence a Pod.
    Baseline,
    /// Lists its images in its Node, and copies images from and to other nodes. A simulated node does not.
    ImageSharing,
    /// Runs Pods with `hostUsers: false`, which depends on the node's kernel.
    UserNamespaces,
    /// Its netd has answered that it can give Pods IPv6 addresses. The node's IPv6 range requires it.
    Ipv6,
    /// Backs up, restores, exports and imports CSI volumes, and keeps Pods off one that is being restored.
    CsiTransfer,
}

impl Capability {
    /// Every capability of this release.
    pub const ALL: &[Self] = &[Self::Baseline, Self::ImageSharing, Self::UserNamespaces, Self::Ipv6, Self::CsiTransfer];

    /// The entries in `status.declaredFeatures`. Names are stored in Node objects and must not change.
    pub fn names(self) -> &'static [&'static str] {
        match self {
            Self::Baseline => BASELINE,
            Self::ImageSharing => &["ImageSharing"],
            Self::UserNamespaces => &["UserNamespaces"],
            Self::Ipv6 => &["IPv6"],
            Self::CsiTransfer => &["CSITransfer"],
        }
    }

    /// Whether a value of `status.declaredFeatures` has it.
    pub fn is_in(self, declared: &[String]) -> bool {
        self.names().iter().all(|name| declared.iter().any(|entry| entry == name))
    }

    fn is_required_by(self, spec: &PodSpec) -> bool {
        match self {
            Self::UserNamespaces => spec.host_users == Some(false),
            Self::Baseline | Self::ImageSharing | Self::Ipv6 | Self::CsiTransfer => false,
        }
    }

    fn bit(self) -> u64 {
        1 << self as u32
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

    /// What a Node declares; nothing if it [is outdated](is_outdated). Names that this release does not know are ignored.
    pub fn of_node(node: &Node) -> Self {
        if is_outdated(node) {
            return Self::default();
        }
        let declared = node.status.as_ref().and_then(|s| s.declared_features.as_deref()).unwrap_or_default();
        Self::matching(|capability| capability.is_in(declared))
    }

    /// What a node needs to run a Pod.
    pub fn required_by(spec: &PodSpec) -> Self {
        Self::matching(|capability| capability.is_required_by(spec))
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
        let mut names: Vec<_> = self.iter().flat_map(Capability::names).map(|name| (*name).to_owned()).collect();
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
    use k8s_openapi::api::core::v1::{NodeStatus, NodeSystemInfo};
    use serde_json::{Value, json};

    use super::*;

    fn required(spec: Value) -> Vec<String> {
        Capabilities::required_by(&serde_json::from_value(spec).unwrap()).names()
    }

    fn node(version: &str, declared: &[String]) -> Node {
        let info = NodeSystemInfo { kubelet_version: version.to_owned(), ..NodeSystemInfo::default() };
        let status =
            NodeStatus { node_info: Some(info), declared_features: Some(declared.to_vec()), ..NodeStatus::default() };
        Node { status: Some(status), ..Node::default() }
    }

    #[test]
    fn only_a_user_namespace_is_required_by_a_pod() {
        assert_eq!(required(json!({"containers": [], "hostUsers": false})), ["UserNamespaces"]);
        assert_eq!(required(json!({"containers": [], "hostUsers": true})), [""; 0]);
    }

    #[test]
    fn a_node_has_the_known_capabilities_that_it_declares() {
        let of = |declared: &[String]| Capabilities::of_node(&node("v1.37.0+trellis-0.9.0", declared));
        let all = Capabilities::supported();
        assert_eq!(of(&all.names()), all);
        assert_eq!(of(&["FromALaterRelease", "HostPort", "IPv6"].map(String::from)).names(), ["IPv6"]);
        assert_eq!(Capabilities::of_node(&Node::default()), Capabilities::default());
    }

    #[test]
    fn an_agent_before_0_9_is_outdated_whatever_it_declares() {
        for (version, expected) in [
            ("", false),
            ("v1.37.0+trellis-0.9.0", false),
            ("v1.37.0+trellis-0.10.0-rc.1", false),
            ("v1.38.0+trellis-1.0.0", false),
            ("v1.37.0+trellis-0.8.3", true),
            ("v1.37.0+trellis-", true),
            ("0.1.0", true),
        ] {
            let node = node(version, &Capabilities::supported().names());
            assert_eq!(is_outdated(&node), expected, "{version}");
            assert_eq!(Capabilities::of_node(&node).contains(Capability::Baseline), !expected, "{version}");
        }
    }
}
