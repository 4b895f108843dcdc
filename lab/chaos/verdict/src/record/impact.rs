//! What the report keeps of a workload that a fault hit.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};
use trellis_model::failover::WaitReason;

use crate::{Seconds, objects::Workload};

/// A workload that had Ready Pods on the nodes of a fault.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Impact {
    pub workload: Workload,
    /// Ready Pods, on all nodes, when the fault started.
    pub ready: usize,
    /// The UIDs of those on the fault's nodes.
    pub hit: BTreeSet<String>,
    /// Their nodes, sorted.
    pub nodes: Vec<String>,
    /// What follows `pod:NAMESPACE/` in a target for the first of them.
    pub selector: String,
    /// The labels that all of the workload's Ready Pods have, as `KEY=VALUE`.
    #[serde(skip)]
    pub shared_labels: Vec<String>,
    pub has_claim: bool,
    pub storage: Storage,
    /// What keeps the Pods from running on another node.
    pub pinned_by: Option<PinnedBy>,
    pub fenced: bool,
    /// Whether a detach cuts the old node off from all of its writable volumes, so that they move with its Pods.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_network_disks: bool,
    /// Why Trellis lets its Pods wait for a lost node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_reason: Option<WaitReason>,
    pub has_readiness_probe: bool,
    /// Seconds from the start of the fault until as many Pods were Ready on other nodes.
    pub replaced_after: Option<Seconds>,
    /// Seconds from the start of the fault until the cluster no longer took the Pods for Ready.
    pub detected_after: Option<Seconds>,
    /// Seconds from the start of the fault until the last of the replacements was created.
    pub recreated_after: Option<Seconds>,
    /// What a replacement last waited for.
    pub obstacle: Option<String>,
    /// With `[survival]`, its state just before the nodes returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fate: Option<Fate>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PinnedBy {
    #[serde(rename = "nodeName")]
    NodeName,
    #[serde(rename = "nodeSelector")]
    NodeSelector,
    #[serde(rename = "node affinity")]
    NodeAffinity,
    /// Any claim, also one that other nodes can mount.
    #[serde(rename = "PersistentVolumeClaim")]
    Claim,
}

impl fmt::Display for PinnedBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Where a Pod writes, which decides what advice is safe. Of several volumes, the one that comes last here counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Storage {
    /// Nowhere that outlives the Pod.
    Temporary,
    /// To a claim that a StatefulSet has made for this Pod.
    Own,
    /// To a volume that another replica may mount too.
    Shared,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fate {
    /// The cluster still takes the node for Ready.
    Unnoticed,
    /// It also had Ready Pods on other nodes.
    Reduced,
    /// No replacement exists yet.
    Awaited,
    Starting,
    /// Why the replacement does not start.
    Failing(String),
    /// The replacement is Ready.
    Replaced,
    /// It cannot run until the node returns.
    Stuck(Anchor),
}

/// What keeps a workload from running on another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Anchor {
    /// The name of a claim whose volume no other node can mount.
    Volume(String),
    /// A claim whose CSI driver does not declare that its detach cuts the old node off.
    #[serde(rename_all = "camelCase")]
    UnfencedDriver {
        claim: String,
        driver: String,
        needs_fence_after: bool,
    },
    /// A claim whose VolumeAttachment no attacher holds, although its driver is declared to fence.
    UnprovenDetach {
        claim: String,
        driver: String,
    },
    /// A claim whose CSI volume moves only with a Pod that has `fence-after`.
    NoFenceAfter(String),
    /// A claim that could move, and the name of a writable volume that a detach does not cut off.
    OtherVolume {
        claim: String,
        other: String,
    },
    /// The field of the Pod that allows no other node.
    Placement(PinnedBy),
    NoController,
    DaemonSet,
    UnfencedStatefulSet,
    /// The scheduler's message.
    Unschedulable(String),
}
