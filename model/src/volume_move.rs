//! The state of a volume's move between nodes, which its PersistentVolume stores in annotations.
//!
//! ```text
//! (none) ──start──> Stopping ──Pods stopped──> Copying ──copy verified: commit──> (none), on the target
//!                       └──────────cancel─────────┴─────────────────────────────> (none), on the source
//! ```
//!
//! A move whose Pods are running copies before it stops them, too: it returns from Copying to Stopping once.
//!
//! The volume's node changes only in the commit, and no Pod can mount it before then. Any other node that may hold a
//! copy is listed in [`STALE_COPIES`] until that copy is deleted.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume, VolumeNodeAffinity,
};
use serde::{Deserialize, Serialize};

use crate::node_affinity::NAME_FIELD;
use crate::storage::SELECTED_NODE;

/// The annotation that holds a [`Move`] as JSON.
pub const MOVE: &str = "trellis.dev/move";
/// The annotation that lists the nodes with an obsolete copy, and the finalizer that keeps the list.
pub const STALE_COPIES: &str = "trellis.dev/stale-copies";

/// What a move is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Phase {
    /// Waiting for the volume's Pods to terminate.
    Stopping,
    /// Copying to the target.
    Copying,
}

/// A move in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Move {
    /// Shared by the volumes that move together. They commit in one transaction.
    pub id: String,
    /// The target node.
    pub to: String,
    /// The current step.
    pub phase: Phase,
    /// Whether disruption budgets are ignored.
    #[serde(default)]
    pub force: bool,
    /// How many times copying has begun. Only the latest attempt can commit.
    #[serde(default)]
    pub attempt: u64,
    /// By the current attempt, for all volumes of the move.
    #[serde(default)]
    pub copied_bytes: u64,
    /// An estimate, for all volumes of the move.
    #[serde(default)]
    pub total_bytes: u64,
    /// What the move is waiting for, or why the last attempt failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

impl Move {
    /// A move that has not stopped any Pod yet.
    pub fn new(id: String, to: String) -> Self {
        let phase = Phase::Stopping;
        Self { id, to, phase, force: false, attempt: 0, copied_bytes: 0, total_bytes: 0, message: String::new() }
    }

    /// The volume's move, if one is in progress.
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        serde_json::from_str(volume.metadata.annotations.as_ref()?.get(MOVE)?).ok()
    }

    /// Records the move in the volume. From now on the target may hold a copy.
    pub fn store(&self, volume: &mut PersistentVolume) {
        let json = serde_json::to_string(self).unwrap_or_default();
        volume.metadata.annotations.get_or_insert_default().insert(MOVE.to_owned(), json);
        add_stale_copy(volume, &self.to);
    }
}

/// Ends the volume's move, and leaves the volume where it is.
pub fn clear(volume: &mut PersistentVolume) {
    if let Some(annotations) = &mut volume.metadata.annotations {
        annotations.remove(MOVE);
    }
}

/// Assigns the volume to `node`, which must hold its data, and ends its move.
pub fn relocate(volume: &mut PersistentVolume, node: &str) {
    clear(volume);
    remove_stale_copy(volume, node);
    volume.metadata.annotations.get_or_insert_default().insert(SELECTED_NODE.to_owned(), node.to_owned());
    let values = Some(vec![node.to_owned()]);
    let on_node = NodeSelectorRequirement { key: NAME_FIELD.into(), operator: "In".into(), values };
    let term = NodeSelectorTerm { match_fields: Some(vec![on_node]), match_expressions: None };
    let required = Some(NodeSelector { node_selector_terms: vec![term] });
    volume.spec.get_or_insert_default().node_affinity = Some(VolumeNodeAffinity { required });
}

/// The nodes that may hold an obsolete or unfinished copy.
pub fn stale_copies(volume: &PersistentVolume) -> BTreeSet<String> {
    let list = volume.metadata.annotations.as_ref().and_then(|all| all.get(STALE_COPIES));
    let names = list.into_iter().flat_map(|list| list.split(','));
    names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Orders the deletion of the copy on `node`.
pub fn add_stale_copy(volume: &mut PersistentVolume, node: &str) {
    let mut nodes = stale_copies(volume);
    nodes.insert(node.to_owned());
    set_stale_copies(volume, nodes);
}

/// Forgets the copy on `node`.
pub fn remove_stale_copy(volume: &mut PersistentVolume, node: &str) {
    let mut nodes = stale_copies(volume);
    nodes.remove(node);
    set_stale_copies(volume, nodes);
}

/// Replaces the list. The finalizer is present while the list is not empty.
pub fn set_stale_copies(volume: &mut PersistentVolume, nodes: BTreeSet<String>) {
    let meta = &mut volume.metadata;
    if nodes.is_empty() {
        meta.annotations.iter_mut().for_each(|all| drop(all.remove(STALE_COPIES)));
        meta.finalizers.iter_mut().for_each(|all| all.retain(|name| name != STALE_COPIES));
        meta.finalizers.take_if(|all| all.is_empty());
        return;
    }
    meta.annotations.get_or_insert_default().insert(STALE_COPIES.to_owned(), Vec::from_iter(nodes).join(","));
    crate::defaults::add_finalizer(meta, STALE_COPIES);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::node_affinity::selector_matches;

    #[test]
    fn the_target_is_a_stale_copy_until_the_commit() {
        let mut volume = PersistentVolume::default();
        let started = Move::new("1".into(), "n2".into());
        started.store(&mut volume);
        assert_eq!(Move::of(&volume), Some(started));
        assert_eq!(stale_copies(&volume), ["n2".to_owned()].into());
        assert_eq!(volume.metadata.finalizers, Some(vec![STALE_COPIES.to_owned()]));

        relocate(&mut volume, "n2");
        assert_eq!(Move::of(&volume), None);
        assert!(stale_copies(&volume).is_empty());
        assert_eq!(volume.metadata.finalizers, None);
        let required = volume.spec.unwrap().node_affinity.unwrap().required.unwrap();
        assert_eq!(["n1", "n2"].map(|node| selector_matches(&required, node, &[].into())), [false, true]);
    }
}
