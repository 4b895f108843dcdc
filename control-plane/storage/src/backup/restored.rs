//! Changes the objects of a backup before a restored cluster acts on them.
//!
//! Nodes may hold data that is newer than the backup. An old order to delete or move a volume must not reach it, and no
//! Pod may start on a volume whose data has yet to be restored.

use std::collections::BTreeSet;

use anyhow::ensure;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use trellis_apiserver::admission::stored_in;
use trellis_apiserver::ops::encode::{encode, key_of};
use trellis_apiserver::ops::{Sealer, now_millis};
use trellis_apiserver::settings;
use trellis_model::backup::{RESTORE_PENDING, UNLOCATED};
use trellis_model::settings::VOLUME_TRASH_TTL;
use trellis_model::{AnyObject, Resource, storage, volume_move};
use trellis_store::{Command, Key, Op, Store, SysWhen, When};

use super::attachments::Attachments;
use super::schedule::{self, Record};
use crate::volumes::restore::Obsolete;

/// Longer chains of owners, and cycles, count as being deleted.
const MAX_OWNERS: usize = 32;

/// What a restore keeps of the state that it replaces on a member.
#[derive(Debug, Default)]
pub struct Replaced {
    pub revision: u64,
    pub attachments: Attachments,
    /// An older, shorter value would make the nodes empty their trash.
    trash_ttl: Option<String>,
}

impl Replaced {
    pub fn of(store: &Store) -> Self {
        let settings = settings::read(store);
        let trash_ttl = settings.text(VOLUME_TRASH_TTL.name).unwrap_or(VOLUME_TRASH_TTL.default);
        // A restore must also work if these objects are what is damaged.
        let attachments = Attachments::of(store).unwrap_or_default();
        Self { revision: store.revision(), attachments, trash_ttl: Some(trash_ttl.to_owned()) }
    }

    pub fn carry_over(&self, restored: &Store) -> anyhow::Result<()> {
        let Some(ttl) = self.trash_ttl.as_deref() else { return Ok(()) };
        if Self::of(restored).trash_ttl == self.trash_ttl {
            return Ok(());
        }
        let ops = settings::update([(VOLUME_TRASH_TTL.name, Some(ttl))])?;
        let outcomes = restored.apply_commands(vec![(0, Command::new(now_millis(), ops))]);
        ensure!(outcomes.iter().all(|outcome| outcome.done().is_some()), "cannot keep a setting: {outcomes:?}");
        Ok(())
    }
}

/// Rewrites a store that is not replicated yet. `pending` names the volumes whose data the CLI restores.
pub fn prepare(store: &Store, sealer: &Sealer, pending: &[String]) -> anyhow::Result<()> {
    let pending: BTreeSet<&str> = pending.iter().map(String::as_str).collect();
    let restore = Obsolete::read(store)?;
    let mut ops = Vec::from_iter(restore.deletion());
    for (_, old) in stored_in::<PersistentVolume>(store, "")? {
        if storage::provisioned_on(&old).is_none() && !storage::csi::is_reclaimed_externally(&old) {
            continue;
        }
        let mut new = old.clone();
        restore.remove_from(&mut new);
        if storage::provisioned_on(&old).is_some() && !storage::deletion::has_begun(&old) {
            // A move in progress may have made its copy before the backup.
            let revision = if volume_move::Move::of(&old).is_some() { 0 } else { store.revision() };
            let annotations = new.metadata.annotations.get_or_insert_default();
            annotations.entry(UNLOCATED.to_owned()).or_insert_with(|| revision.to_string());
        }
        volume_move::clear(&mut new);
        storage::csi::end_transfer(&mut new);
        crate::volumes::cloner::forget_attempts(&mut new);
        volume_move::set_stale_copies(&mut new, BTreeSet::new());
        if storage::deletion::has_begun(&old) {
            // The deletion may have ended since, and the directory be in use again.
            new.status.get_or_insert_default().reason = Some(storage::DIRECTORY_DELETED.to_owned());
        } else if is_being_released(store, &old) {
            new.spec.get_or_insert_default().persistent_volume_reclaim_policy = Some("Retain".to_owned());
        }
        if pending.contains(old.metadata.name.as_deref().unwrap_or_default()) {
            new.metadata.annotations.get_or_insert_default().insert(RESTORE_PENDING.to_owned(), "true".to_owned());
            // An agent that predates the annotation then at least creates no empty directory.
            if storage::directory_state(&old).is_empty() && storage::csi::source(&old).is_none() {
                new.status.get_or_insert_default().reason = Some(storage::DIRECTORY_ADOPTED.to_owned());
            }
        }
        if new != old {
            let encoded = encode(&AnyObject::from(new), sealer)?;
            ops.push(Op::Put { key: encoded.key, when: When::Always, object: encoded.stored });
        }
    }
    ops.push(Record::read(store).after_restore(store, (now_millis() / 1_000).cast_signed()).to_op()?);
    if schedule::last_ticket(store).is_some() {
        ops.push(Op::SysDelete { key: schedule::TRIGGER_KEY.to_owned(), when: SysWhen::Always });
    }
    let commands = ops.into_iter().map(|op| (0, Command::new(now_millis(), vec![op])));
    for outcome in store.apply_commands(commands.collect()) {
        ensure!(outcome.done().is_some(), "cannot update a restored object: {outcome:?}");
    }
    Ok(())
}

/// Whether the volume's claim is gone, or will go without anybody asking for it again.
fn is_being_released(store: &Store, volume: &PersistentVolume) -> bool {
    if storage::awaits_deletion(volume) {
        return true;
    }
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let Some(uid) = claim.uid.filter(|uid| !uid.is_empty()) else { return false };
    let namespace = claim.namespace.unwrap_or_default();
    let in_live_namespace = metadata(store, &key_of(Resource::Namespace, "", &namespace))
        .is_some_and(|namespace| namespace.deletion_timestamp.is_none());
    if !in_live_namespace {
        return true;
    }
    let mut unchecked =
        vec![(key_of(Resource::PersistentVolumeClaim, &namespace, &claim.name.unwrap_or_default()), uid)];
    for _ in 0..MAX_OWNERS {
        let Some((key, uid)) = unchecked.pop() else { return false };
        let cluster_scoped = Key::new(key.group.as_str(), key.kind.as_str(), "", key.name.as_str());
        let found = metadata(store, &key).or_else(|| metadata(store, &cluster_scoped));
        let Some(found) = found.filter(|found| found.uid.as_ref() == Some(&uid)) else { return true };
        if found.deletion_timestamp.is_some() {
            return true;
        }
        for owner in found.owner_references.unwrap_or_default() {
            let group = owner.api_version.rsplit_once('/').map_or("", |(group, _)| group);
            unchecked.push((Key::new(group, owner.kind.as_str(), namespace.as_str(), owner.name.as_str()), owner.uid));
        }
    }
    true
}

fn metadata(store: &Store, key: &Key) -> Option<ObjectMeta> {
    #[derive(Deserialize)]
    struct Object {
        metadata: ObjectMeta,
    }
    let stored = store.get(key)?;
    if stored.object.sealed {
        return Some(ObjectMeta { uid: Some(stored.object.index.uid.clone()), ..ObjectMeta::default() });
    }
    serde_json::from_slice::<Object>(&stored.object.json).ok().map(|object| object.metadata)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};
    use trellis_model::volume_move::Move;

    use super::*;

    const DELETED: &str = "2026-01-01T00:00:00Z";

    struct Backup {
        store: Store,
        sealer: Sealer,
    }

    impl Backup {
        fn new() -> Self {
            let backup = Self { store: Store::default(), sealer: Sealer::new(trellis_proto::pki::Key::generate()) };
            backup.put(Resource::Namespace, json!({"metadata": {"name": "shop"}}));
            backup
        }

        fn put(&self, kind: Resource, object: Value) {
            let object = AnyObject::decode(kind, object.to_string().as_bytes()).unwrap();
            let encoded = encode(&object, &self.sealer).unwrap();
            let put = Op::Put { key: encoded.key, when: When::Always, object: encoded.stored };
            assert!(self.store.apply_commands(vec![(0, Command::new(1, vec![put]))])[0].done().is_some());
        }

        /// A claim whose name and UID are `name`, with more metadata.
        fn claim(&self, namespace: &str, name: &str, mut metadata: Value) {
            metadata["namespace"] = namespace.into();
            metadata["name"] = name.into();
            metadata["uid"] = name.into();
            self.put(Resource::PersistentVolumeClaim, json!({"metadata": metadata}));
            self.put(Resource::PersistentVolume, volume(namespace, name));
        }

        fn restore(&self, pending: &[String]) -> Vec<PersistentVolume> {
            prepare(&self.store, &self.sealer, pending).unwrap();
            stored_in(&self.store, "").unwrap().into_iter().map(|(_, volume)| volume).collect()
        }
    }

    fn volume(namespace: &str, name: &str) -> Value {
        let annotations = json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, storage::SELECTED_NODE: "n1"});
        json!({"metadata": {"name": name, "annotations": annotations}, "status": {"phase": "Bound"},
            "spec": {"persistentVolumeReclaimPolicy": "Delete",
                "claimRef": {"namespace": namespace, "name": name, "uid": name}}})
    }

    #[test]
    fn the_trash_ttl_of_the_replaced_state_stays() {
        let (backup, name) = (Store::default(), VOLUME_TRASH_TTL.name);
        let ops = settings::update([(name, Some("0s"))]).unwrap();
        backup.apply_commands(vec![(0, Command::new(1, ops))]);
        Replaced::default().carry_over(&backup).unwrap();
        assert_eq!(settings::read(&backup).text(name), Some("0s"), "on a new machine");
        Replaced::of(&Store::default()).carry_over(&backup).unwrap();
        assert_eq!(settings::read(&backup).text(name), Some(VOLUME_TRASH_TTL.default));
    }

    #[test]
    fn a_released_csi_volume_is_retained() {
        let (backup, mut released) = (Backup::new(), volume("shop", "gone"));
        released["metadata"]["annotations"] = json!({storage::PROVISIONED_BY: "csi.example.com"});
        released["status"]["phase"] = "Released".into();
        backup.put(Resource::PersistentVolume, released);
        assert!(!storage::awaits_deletion(&backup.restore(&[])[0]));
    }

    #[test]
    fn a_volume_that_was_on_its_way_to_deletion_is_retained() {
        let backup = Backup::new();
        backup.put(Resource::Namespace, json!({"metadata": {"name": "old", "deletionTimestamp": DELETED}}));
        backup.put(Resource::Pod, json!({"metadata": {"namespace": "shop", "name": "live", "uid": "live"}}));
        let dying = json!({"namespace": "shop", "name": "dying", "uid": "dying", "deletionTimestamp": DELETED});
        backup.put(Resource::Pod, json!({"metadata": dying}));
        let owned_by = |pod| json!({"ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": pod, "uid": pod}]});
        backup.claim("shop", "in-use", json!({}));
        backup.claim("shop", "of-a-live-pod", owned_by("live"));
        backup.claim("shop", "of-a-dying-pod", owned_by("dying"));
        backup.claim("shop", "of-a-deleted-pod", owned_by("deleted"));
        backup.claim("shop", "terminating", json!({"deletionTimestamp": DELETED}));
        backup.claim("old", "in-a-terminating-namespace", json!({}));
        backup.put(Resource::PersistentVolume, volume("shop", "without-a-claim"));

        let mut volumes = backup.restore(&[]);
        assert_eq!(volumes.len(), 7);
        volumes.retain(|v| v.spec.as_ref().unwrap().persistent_volume_reclaim_policy.as_deref() == Some("Delete"));
        let unchanged: Vec<_> = volumes.into_iter().filter_map(|volume| volume.metadata.name).collect();
        assert_eq!(unchanged, ["in-use", "of-a-live-pod"]);
    }

    #[test]
    fn a_deletion_that_had_begun_is_not_resumed() {
        let backup = Backup::new();
        let mut deleting = volume("shop", "db");
        deleting["status"] = json!({"phase": "Released", "reason": storage::DIRECTORY_DELETING});
        backup.put(Resource::PersistentVolume, deleting);
        let volumes = backup.restore(&[]);
        assert_eq!(storage::deletion::next_step(&volumes[0], &volumes), None);
    }

    #[test]
    fn moves_are_forgotten_and_pending_volumes_are_marked() {
        let backup = Backup::new();
        backup.claim("shop", "db", json!({}));
        backup.claim("shop", "other", json!({}));
        let mut moving: PersistentVolume = serde_json::from_value(volume("shop", "db")).unwrap();
        Move::new("1".into(), "n2".into()).store(&mut moving);
        backup.put(Resource::PersistentVolume, serde_json::to_value(moving).unwrap());

        let volumes = backup.restore(&["db".to_owned()]);
        assert_eq!(Move::of(&volumes[0]), None);
        assert!(volume_move::stale_copies(&volumes[0]).is_empty());
        assert_eq!(storage::directory_state(&volumes[0]), storage::DIRECTORY_ADOPTED);
        assert_eq!(volumes.iter().map(trellis_model::backup::awaits_restore).collect::<Vec<_>>(), [true, false]);
    }
}
