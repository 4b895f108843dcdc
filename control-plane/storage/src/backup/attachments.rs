//! Keeps through a restore which node has each CSI volume.
//!
//! A disk stays where it is, whatever the backup says. With the member's own records, it returns to a restored Pod in the
//! usual way: after its present node has stopped its Pods and unmounted it. Where those records are missing or may lag,
//! every node counts as using the disk until its agent reports otherwise.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use k8s_openapi::api::core::v1::{Node, NodeStatus, PersistentVolume};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use trellis_apiserver::admission::stored_in;
use trellis_apiserver::ops::encode::{encode, key_of};
use trellis_apiserver::ops::{ApiError, Sealer, now_millis};
use trellis_base::reader::has_peers;
use trellis_model::storage::csi::{self, Assignment};
use trellis_model::{AnyObject, Resource};
use trellis_store::{Command, Op, Store, When};

/// What a member knew before a restore. The default is that of a new machine.
#[derive(Debug, Default)]
pub struct Attachments {
    revision: u64,
    /// No other member can have a later state.
    is_latest: bool,
    /// By the UID of the PersistentVolume.
    assignments: BTreeMap<String, Option<Assignment>>,
    attachments: Vec<VolumeAttachment>,
    nodes: BTreeMap<String, NodeStatus>,
}

impl Attachments {
    pub fn of(member: &Store) -> Result<Self, ApiError> {
        let mut known = Self { revision: member.revision(), is_latest: !has_peers(member), ..Self::default() };
        for (_, volume) in stored_in::<PersistentVolume>(member, "")? {
            let assignment = Assignment::of(&volume);
            known.assignments.insert(volume.metadata.uid.unwrap_or_default(), assignment);
        }
        for (_, attachment) in stored_in::<VolumeAttachment>(member, "")? {
            known.attachments.push(attachment);
        }
        for (_, node) in stored_in::<Node>(member, "")? {
            known.nodes.insert(node.metadata.name.unwrap_or_default(), node.status.unwrap_or_default());
        }
        Ok(known)
    }

    /// Rewrites a store that is not replicated yet. Call it before anything else is written to `backup`.
    pub fn carry_over(&self, backup: &Store, sealer: &Sealer) -> anyhow::Result<()> {
        let is_complete = self.is_latest && self.revision >= backup.revision();
        if self.revision > backup.revision() {
            self.copy_to(backup, sealer)?;
        }
        assume_in_use_everywhere(backup, sealer, |uid| !is_complete || !self.assignments.contains_key(uid))
    }

    fn copy_to(&self, backup: &Store, sealer: &Sealer) -> anyhow::Result<()> {
        let mut changed: Vec<AnyObject> = Vec::new();
        let mut volume_names = BTreeSet::new();
        let mut unique_names = BTreeSet::new();
        for (_, mut volume) in stored_in::<PersistentVolume>(backup, "")? {
            let Some(source) = csi::source(&volume) else { continue };
            let Some(assignment) = volume.metadata.uid.as_ref().and_then(|uid| self.assignments.get(uid)) else {
                continue;
            };
            unique_names.insert(csi::unique_name(&source.driver, &source.volume_handle));
            volume_names.extend(volume.metadata.name.clone());
            csi::assign(&mut volume, assignment.as_ref());
            changed.push(volume.into());
        }
        if changed.is_empty() {
            return Ok(());
        }
        for (_, mut node) in stored_in::<Node>(backup, "")? {
            if let Some(present) = node.metadata.name.as_ref().and_then(|name| self.nodes.get(name)) {
                let status = node.status.get_or_insert_default();
                take_entries(&mut status.volumes_in_use, present.volumes_in_use.as_deref(), |name| {
                    unique_names.contains(name)
                });
                take_entries(&mut status.volumes_attached, present.volumes_attached.as_deref(), |volume| {
                    unique_names.contains(&volume.name)
                });
                changed.push(node.into());
            }
        }

        let is_known = |attachment: &VolumeAttachment| {
            attachment.spec.source.persistent_volume_name.as_ref().is_some_and(|name| volume_names.contains(name))
        };
        let mut ops = Vec::new();
        for (_, old) in stored_in::<VolumeAttachment>(backup, "")? {
            if is_known(&old) {
                let name = old.metadata.name.unwrap_or_default();
                ops.push(Op::Delete { key: key_of(Resource::VolumeAttachment, "", &name), when: When::Always });
            }
        }
        changed.extend(self.attachments.iter().filter(|present| is_known(present)).cloned().map(AnyObject::from));
        write(backup, sealer, ops, &changed)
    }
}

/// Unassigns the single-node volumes whose UID `is_unknown` selects, and lists them in each Node's `volumesInUse`. Running
/// Pods keep their mounts, and the attach controller permits a new one only when no other Node lists the volume.
fn assume_in_use_everywhere(store: &Store, sealer: &Sealer, is_unknown: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    let mut changed: Vec<AnyObject> = Vec::new();
    let mut unique_names = BTreeSet::new();
    for (_, mut volume) in stored_in::<PersistentVolume>(store, "")? {
        let Some(source) = csi::source(&volume) else { continue };
        if csi::is_single_node(&volume) && is_unknown(volume.metadata.uid.as_deref().unwrap_or_default()) {
            unique_names.insert(csi::unique_name(&source.driver, &source.volume_handle));
            csi::assign(&mut volume, None);
            changed.push(volume.into());
        }
    }
    if changed.is_empty() {
        return Ok(());
    }
    for (_, mut node) in stored_in::<Node>(store, "")? {
        let mut in_use = unique_names.clone();
        in_use.extend(csi::volumes_in_use(&node).iter().cloned());
        node.status.get_or_insert_default().volumes_in_use = Some(Vec::from_iter(in_use));
        changed.push(node.into());
    }
    write(store, sealer, Vec::new(), &changed)
}

/// Applies `ops`, and then stores the objects.
fn write(store: &Store, sealer: &Sealer, mut ops: Vec<Op>, objects: &[AnyObject]) -> anyhow::Result<()> {
    for object in objects {
        let encoded = encode(object, sealer)?;
        ops.push(Op::Put { key: encoded.key, when: When::Always, object: encoded.stored });
    }
    let commands = ops.into_iter().map(|op| (0, Command::new(now_millis(), vec![op])));
    for outcome in store.apply_commands(commands.collect()) {
        ensure!(outcome.done().is_some(), "cannot keep a volume's attachment: {outcome:?}");
    }
    Ok(())
}

/// Replaces the entries that `is_known` selects with those of `present`.
fn take_entries<T: Clone>(list: &mut Option<Vec<T>>, present: Option<&[T]>, is_known: impl Fn(&T) -> bool) {
    let entries = list.get_or_insert_default();
    entries.retain(|entry| !is_known(entry));
    entries.extend(present.unwrap_or_default().iter().filter(|entry| is_known(entry)).cloned());
    list.take_if(|entries| entries.is_empty());
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    const UNIQUE_NAME: &str = "kubernetes.io/csi/disks.example.com^d1";

    fn put(store: &Store, sealer: &Sealer, kind: Resource, object: &Value) {
        let object = AnyObject::decode(kind, object.to_string().as_bytes()).unwrap();
        let encoded = encode(&object, sealer).unwrap();
        let put = Op::Put { key: encoded.key, when: When::Always, object: encoded.stored };
        assert!(store.apply_commands(vec![(0, Command::new(1, vec![put]))])[0].done().is_some());
    }

    fn with_disk_on(holder: &str, uid: &str, sealer: &Sealer) -> Store {
        let store = Store::default();
        let volume = json!({"metadata": {"name": "db", "uid": uid, "annotations": {csi::ASSIGNED_NODE: format!("{holder}/1")}},
            "spec": {"csi": {"driver": "disks.example.com", "volumeHandle": "d1"}}});
        put(&store, sealer, Resource::PersistentVolume, &volume);
        let attachment = json!({"metadata": {"name": holder},
            "spec": {"attacher": "disks.example.com", "nodeName": holder, "source": {"persistentVolumeName": "db"}}});
        put(&store, sealer, Resource::VolumeAttachment, &attachment);
        for name in ["n1", "n2"] {
            let status = if name == holder { json!({"volumesInUse": [UNIQUE_NAME]}) } else { json!({}) };
            put(&store, sealer, Resource::Node, &json!({"metadata": {"name": name}, "status": status}));
        }
        store
    }

    /// The volume's assignment, the nodes with a VolumeAttachment, and those that list it as in use.
    fn placement(store: &Store) -> (Option<Assignment>, Vec<String>, Vec<String>) {
        let mut state = Attachments::of(store).unwrap();
        let attached = state.attachments.into_iter().map(|attachment| attachment.spec.node_name).collect();
        state.nodes.retain(|_, status| status.volumes_in_use.iter().flatten().eq([UNIQUE_NAME]));
        (state.assignments.remove("same").unwrap(), attached, state.nodes.into_keys().collect())
    }

    fn names(nodes: &[&str]) -> Vec<String> {
        nodes.iter().map(ToString::to_string).collect()
    }

    fn later_state(holder: &str, uid: &str, sealer: &Sealer) -> Store {
        let member = with_disk_on(holder, uid, sealer);
        put(&member, sealer, Resource::Namespace, &json!({"metadata": {"name": "later"}}));
        member
    }

    #[test]
    fn a_disk_stays_on_the_node_that_the_only_member_has_it_on() {
        let sealer = Sealer::new(trellis_proto::pki::Key::generate());
        for (member, holder) in
            [(later_state("n2", "same", &sealer), "n2"), (with_disk_on("n1", "same", &sealer), "n1")]
        {
            let backup = with_disk_on("n1", "same", &sealer);
            Attachments::of(&member).unwrap().carry_over(&backup, &sealer).unwrap();
            assert_eq!(placement(&backup), (Some(Assignment::new(holder, 1)), names(&[holder]), names(&[holder])));
        }
    }

    #[test]
    fn every_node_may_have_a_disk_whose_place_is_unknown() {
        let sealer = Sealer::new(trellis_proto::pki::Key::generate());
        let of_other_volume = Attachments::of(&later_state("n2", "other", &sealer)).unwrap();
        let lagging = Attachments { is_latest: false, ..Attachments::of(&later_state("n2", "same", &sealer)).unwrap() };
        for (known, attached) in [(Attachments::default(), "n1"), (of_other_volume, "n1"), (lagging, "n2")] {
            let backup = with_disk_on("n1", "same", &sealer);
            known.carry_over(&backup, &sealer).unwrap();
            assert_eq!(placement(&backup), (None, names(&[attached]), names(&["n1", "n2"])));
        }
    }
}
