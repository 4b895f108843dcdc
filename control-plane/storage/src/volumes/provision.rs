//! Provisions a new volume for a restored claim, in any class.
//!
//! The claim may not exist yet, or have data that must stay until the restore commits. So a temporary claim asks the
//! class's provisioner, and one transaction deletes that claim and turns its volume into a placeholder.

use std::time::Duration;

use k8s_openapi::api::core::v1::{
    Event, Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, VolumeResourceRequirements,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio::time::{Instant, sleep};
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_base::reader;
use trellis_controllers::reconcile::Item;
use trellis_controllers::storage::has_delete_policy;
use trellis_model::Resource;
use trellis_model::backup::{NAMESPACE, RESTORE_PENDING, RESTORE_PLACEHOLDER, RESTORED_FROM};
use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::storage::{self, csi};
use trellis_store::Store;

use super::transaction::{Transaction, transact};
use super::{Refusal, VolumeError, abandon, disks, placement};

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// With a quarter of the data's size, this is for a file system's own structures.
const OVERHEAD_BYTES: u64 = 16 << 20;

/// What a restore needs in place of a volume of the backup.
pub(crate) struct Order<'a> {
    pub claim: &'a PersistentVolumeClaim,
    pub old: &'a PersistentVolume,
    pub class: &'a str,
    pub archive_bytes: u64,
    /// Where the claim's Pod will run, if that is known.
    pub node: Option<&'a str>,
}

impl Order<'_> {
    /// Leaves a released placeholder, which no other claim can bind.
    pub(crate) async fn create_placeholder(&self, ops: &Ops) -> Result<(), VolumeError> {
        self.provision(ops, |_, _| Ok(())).await.map(drop)
    }

    /// `adopt` can change the placeholder, and add to the transaction that stores it. Returns its name.
    pub(super) async fn provision(
        &self,
        ops: &Ops,
        adopt: impl Fn(&mut Transaction<'_>, &mut PersistentVolume) -> Result<(), VolumeError>,
    ) -> Result<String, VolumeError> {
        let store = ops.store();
        if store.feature_level() < csi::TRANSFER_LEVEL {
            return Err(Refusal::NeedsLevel.into());
        }
        let request = self.temporary_claim(&self.choose_node(store)?);
        let name = request.metadata.name.clone().unwrap_or_default();
        let read = || reader::get::<PersistentVolumeClaim>(store, NAMESPACE, &name);
        transact(ops, |transaction| match read() {
            Some(_) => Ok(()),
            None => Ok(transaction.create(request.clone())?),
        })
        .await?;

        let deadline = Instant::now() + TIMEOUT;
        let is_bound = |claim: &Item<PersistentVolumeClaim>| storage::claim_phase(&claim.object) == "Bound";
        while !read().as_ref().is_some_and(is_bound) && Instant::now() < deadline {
            sleep(POLL_PERIOD).await;
        }
        let adopted = transact(ops, |transaction| {
            let temporary = read().filter(is_bound).ok_or_else(|| self.failure(store, &name))?;
            let volume_name = storage::volume_name(&temporary.object).unwrap_or_default();
            let volume = reader::get::<PersistentVolume>(store, "", volume_name);
            let volume = volume.ok_or_else(|| ApiError::not_found(Resource::PersistentVolume, volume_name))?;
            let mut placeholder = self.placeholder(&volume.object);
            adopt(transaction, &mut placeholder)?;
            transaction.update(&volume, |object| *object = placeholder)?;
            transaction.delete(&temporary);
            Ok(volume.name().to_owned())
        })
        .await;
        if adopted.is_err() {
            transact(ops, |transaction| {
                read().iter().for_each(|temporary| transaction.delete(temporary));
                Ok(())
            })
            .await?;
        }
        adopted
    }

    fn choose_node(&self, store: &Store) -> Result<String, VolumeError> {
        let class = reader::get::<StorageClass>(store, "", self.class);
        let class = class.ok_or_else(|| Refusal::NoClass(self.class.to_owned()))?.object;
        let is_local = storage::is_local_provisioner(&class.provisioner);
        let mut nodes = reader::list::<Node>(store, None, "");
        nodes.retain(|node| {
            let capability = if is_local { Capability::Baseline } else { Capability::CsiTransfer };
            reader::is_ready(&node.object)
                && Capabilities::of_node(&node.object).contains(capability)
                && (is_local || disks::has_driver(store, node.name(), &class.provisioner))
                && placement::allows(&class, &node.object)
        });
        let best = nodes.iter().max_by_key(|node| {
            let is_tainted = node.object.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).next().is_some();
            (!disks::is_cordoned(&node.object), Some(node.name()) == self.node, !is_tainted)
        });
        Ok(best.ok_or(Refusal::NoDriver(class.provisioner))?.name().to_owned())
    }

    /// A local volume without a size limit can hold more than its capacity.
    fn size_bytes(&self) -> u64 {
        let declared = storage::capacity(self.old).max(storage::requested(self.claim)).bytes().unsigned_abs();
        if csi::source(self.old).is_some() {
            return declared;
        }
        declared.max(self.archive_bytes.saturating_add(self.archive_bytes / 4).saturating_add(OVERHEAD_BYTES))
    }

    /// A repeated order finds the claim that an interrupted one has left.
    fn temporary_claim(&self, node: &str) -> PersistentVolumeClaim {
        let uid = self.claim.metadata.uid.as_deref().unwrap_or_default();
        let wanted = self.claim.spec.clone().unwrap_or_default();
        let is_same_class = storage::claim_class(self.claim) == Some(self.class);
        let size = Quantity(format!("{}Mi", self.size_bytes().div_ceil(1 << 20)));
        PersistentVolumeClaim {
            metadata: ObjectMeta {
                name: Some(format!("restore-{}", &trellis_proto::csi::digest(&[uid, self.class])[..16])),
                namespace: Some(NAMESPACE.to_owned()),
                annotations: Some([(storage::SELECTED_NODE.to_owned(), node.to_owned())].into()),
                ..ObjectMeta::default()
            },
            spec: Some(PersistentVolumeClaimSpec {
                access_modes: wanted.access_modes,
                storage_class_name: Some(self.class.to_owned()),
                volume_attributes_class_name: if is_same_class { wanted.volume_attributes_class_name } else { None },
                resources: Some(VolumeResourceRequirements {
                    requests: Some([("storage".to_owned(), size)].into()),
                    limits: None,
                }),
                ..PersistentVolumeClaimSpec::default()
            }),
            status: None,
        }
    }

    /// It keeps the UID of the temporary claim, so it stays released even while the restored claim has another volume.
    fn placeholder(&self, provisioned: &PersistentVolume) -> PersistentVolume {
        let mut volume = provisioned.clone();
        let annotations = volume.metadata.annotations.get_or_insert_default();
        annotations.remove(storage::BOUND_BY_CONTROLLER);
        annotations.insert(RESTORE_PENDING.to_owned(), "true".to_owned());
        annotations.insert(RESTORE_PLACEHOLDER.to_owned(), "true".to_owned());
        annotations.insert(RESTORED_FROM.to_owned(), self.old.metadata.name.clone().unwrap_or_default());
        let spec = volume.spec.get_or_insert_default();
        spec.persistent_volume_reclaim_policy = Some("Retain".to_owned());
        let reference = spec.claim_ref.get_or_insert_default();
        reference.namespace.clone_from(&self.claim.metadata.namespace);
        reference.name.clone_from(&self.claim.metadata.name);
        reference.resource_version = None;
        let status = volume.status.get_or_insert_default();
        status.phase = Some("Released".to_owned());
        // In place of the record that it was bound.
        status.message = Some("created by a restore".to_owned());
        abandon::require_directory(&mut volume);
        volume
    }

    fn failure(&self, store: &Store, temporary: &str) -> Refusal {
        let mut events = reader::list::<Event>(store, Some(NAMESPACE), temporary);
        events.sort_by_key(|event| (event.object.type_.as_deref() == Some("Warning"), event.revision));
        let cause = events.pop().and_then(|event| event.object.message);
        Refusal::NotProvisioned {
            claim: self.claim.metadata.name.clone().unwrap_or_default(),
            class: self.class.to_owned(),
            cause: cause.unwrap_or_else(|| "its provisioner did not answer".to_owned()),
        }
    }
}

/// Whether `new` gets the policy `Delete` once it replaces `old`. `class` is that of `new`, if it exists.
pub(crate) fn gets_delete_policy(old: &PersistentVolume, new: &PersistentVolume, class: Option<&StorageClass>) -> bool {
    if storage::volume_class(new) == storage::volume_class(old) {
        return has_delete_policy(old);
    }
    class.is_some_and(|class| class.reclaim_policy.as_deref().is_none_or(|policy| policy == "Delete"))
}

/// Releases a volume whose claim goes on with another one. With that claim's UID, it would be offered to others.
pub(crate) fn retire(volume: &mut PersistentVolume, unused_uid: String) {
    let spec = volume.spec.get_or_insert_default();
    spec.persistent_volume_reclaim_policy = Some("Retain".to_owned());
    spec.claim_ref.get_or_insert_default().uid = Some(unused_uid);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(class: &str, policy: &str) -> PersistentVolume {
        let mut volume = PersistentVolume::default();
        let spec = volume.spec.get_or_insert_default();
        spec.storage_class_name = Some(class.to_owned());
        spec.persistent_volume_reclaim_policy = Some(policy.to_owned());
        volume
    }

    #[test]
    fn a_new_volume_keeps_the_old_policy_only_in_the_same_class() {
        for (old_policy, class_policy) in [("Retain", "Delete"), ("Delete", "Retain")] {
            let old = volume("a", old_policy);
            let class = StorageClass { reclaim_policy: Some(class_policy.to_owned()), ..StorageClass::default() };
            assert_eq!(gets_delete_policy(&old, &volume("a", "Retain"), Some(&class)), old_policy == "Delete");
            assert_eq!(gets_delete_policy(&old, &volume("b", "Retain"), Some(&class)), class_policy == "Delete");
            assert!(!gets_delete_policy(&old, &volume("b", "Retain"), None));
        }
    }
}
