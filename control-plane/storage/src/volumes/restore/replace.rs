//! After the restore of a whole cluster, gives a claim a new volume if its disk is gone or its class is to change.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use trellis_apiserver::admission::random_uid;
use trellis_apiserver::ops::ApiError;
use trellis_base::agents::AgentError;
use trellis_base::reader;
use trellis_controllers::storage::{Claim, bound_claim, mark_bound, reference};
use trellis_model::backup::{RESTORE_PENDING, awaits_restore, is_placeholder};
use trellis_model::storage::{self, csi};
use trellis_proto::api::{ProvisionVolumeReply, ProvisionVolumeRequest};

use super::{is_irreplaceable, plan};
use crate::volumes::disks::is_disk;
use crate::volumes::provision::{Order, gets_delete_policy, retire};
use crate::volumes::snapshot::{full_name, node_of_pod, running_users};
use crate::volumes::transaction::Transaction;
use crate::volumes::{Refusal, Volume, VolumeError, VolumeOps, claim_of, refuse_if_busy};

impl VolumeOps {
    /// Can be repeated with the volume that it returns. The caller must be an administrator.
    pub async fn provision_for_restore(
        &self,
        request: &ProvisionVolumeRequest,
    ) -> Result<ProvisionVolumeReply, VolumeError> {
        self.sync().await?;
        let store = self.ops().store();
        let old = self.transferable(&request.volume)?;
        let kept = ProvisionVolumeReply { volume: request.volume.clone(), note: String::new() };
        if !awaits_restore(&old.object) || is_placeholder(&old.object) || refuse_if_busy(&old).is_err() {
            return Ok(kept);
        }
        let Ok(claim) = self.bound_claim_of(&old) else { return Ok(kept) };
        let class = match request.storage_class.as_str() {
            "" if self.is_gone(&old).await? => storage::volume_class(&old.object),
            "" => return Ok(kept),
            class => class,
        };
        let pods = running_users(store, std::slice::from_ref(&old));
        let node = storage::provisioned_on(&old.object).or_else(|| node_of_pod(&pods.first()?.object));
        let node = node.map(|node| request.node_map.get(node).map_or(node, String::as_str));
        let seems_gone = request.storage_class.is_empty();
        let is_unmounted = is_disk(&old) && (seems_gone || self.is_idle(&old));
        let order = Order { claim: &claim.object, old: &old.object, class, archive_bytes: request.bytes, node };
        let volume = order.provision(self.ops(), |transaction, new| self.rebind(transaction, &old, new, is_unmounted));
        let fate =
            if seems_gone { "cannot be mounted, and is retained in case its disk still exists" } else { "is retained" };
        let note = format!("PersistentVolume {} {fate}; delete it when you no longer need it", old.name());
        Ok(ProvisionVolumeReply { volume: volume.await?, note })
    }

    /// The objects are the backup's, so only an attempt to mount a disk tells whether it still exists.
    /// A fault of its driver looks the same, so nothing may be deleted because of the answer.
    async fn is_gone(&self, volume: &Volume) -> Result<bool, VolumeError> {
        let Some(source) = csi::source(&volume.object) else { return Ok(false) };
        let class = reader::get::<StorageClass>(self.ops().store(), "", storage::volume_class(&volume.object));
        let has_other_provisioner = class.is_some_and(|class| class.object.provisioner != source.driver);
        match self.open(volume.clone(), None).await {
            Ok(_) => Ok(false),
            Err(VolumeError::Agent(AgentError::Replied(_))) => Ok(true),
            Err(VolumeError::Refused(Refusal::NoDriver(_))) if has_other_provisioner => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn is_idle(&self, volume: &Volume) -> bool {
        self.other_users(volume, "").is_empty()
    }

    fn bound_claim_of(&self, volume: &Volume) -> Result<Claim, Refusal> {
        let store = self.ops().store();
        let claim = claim_of(volume)
            .and_then(|(namespace, name)| reader::get::<PersistentVolumeClaim>(store, &namespace, &name))
            .filter(|claim| storage::claim_uid(&volume.object) == Some(claim.uid()));
        claim.map(Arc::new).ok_or_else(|| Refusal::Unbound(volume.name().to_owned()))
    }

    /// Moves the claim of `old` to `new`, and retains `old`.
    fn rebind(
        &self,
        transaction: &mut Transaction<'_>,
        old: &Volume,
        new: &mut PersistentVolume,
        is_unmounted: bool,
    ) -> Result<(), VolumeError> {
        let old = self.transferable(old.name())?;
        refuse_if_busy(&old)?;
        if !awaits_restore(&old.object) {
            return Err(ApiError::Precondition("the restore was cancelled".to_owned()).into());
        }
        let claim = self.bound_claim_of(&old)?;
        let class = reader::get::<StorageClass>(self.ops().store(), "", storage::volume_class(new));
        let deletes = gets_delete_policy(&old.object, new, class.as_ref().map(|class| &class.object));
        let spec = new.spec.get_or_insert_default();
        spec.claim_ref = Some(reference(&claim));
        if deletes {
            spec.persistent_volume_reclaim_policy = Some("Delete".to_owned());
        }
        mark_bound(new);
        let mut unbound = PersistentVolumeClaim { status: None, ..claim.object.clone() };
        storage::set_claim_class(&mut unbound, storage::volume_class(new));
        transaction.replace(&claim, bound_claim(&unbound, new))?;

        // A Pod that has mounted the old volume would go on with that.
        for pod in running_users(self.ops().store(), std::slice::from_ref(&old)) {
            if !is_irreplaceable(&pod, &old) {
                transaction.remove(&pod);
            } else if !is_unmounted {
                return Err(Refusal::KeepsOldVolume(full_name(&pod)).into());
            } else if let Some(node) = storage::provisioned_on(new)
                && node_of_pod(&pod.object) != Some(node)
            {
                transaction.rebind(&pod, node)?;
            }
        }
        Ok(transaction.update(&old, |object| {
            plan::unmark(object, RESTORE_PENDING);
            retire(object, random_uid().to_string());
        })?)
    }
}
