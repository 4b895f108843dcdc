//! When a volume of an external provisioner may be `Released`, which with policy `Delete` makes the provisioner delete
//! its data. As for Trellis' own volumes, that needs a claim that has really released it.

use std::collections::VecDeque;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use trellis_model::storage::{self as model, csi, deletion};

use crate::reconcile::Change;
use crate::storage::was_bound;

const MAX_REMEMBERED: usize = 4096;

/// The uids of claims that were deleted while their volume was being provisioned. A new leader does not know them, and
/// retains such a volume.
#[derive(Debug, Default)]
pub(super) struct CancelledClaims(VecDeque<String>);

impl CancelledClaims {
    pub fn observe(&mut self, change: &Change) {
        let Some(claim) = change.before::<PersistentVolumeClaim>() else { return };
        let annotations = claim.object.metadata.annotations.as_ref();
        let was_requested = annotations.is_some_and(|all| all.contains_key(csi::STORAGE_PROVISIONER[0]));
        if change.after::<PersistentVolumeClaim>().is_none() && was_requested && !was_bound(&claim.object) {
            self.0.truncate(MAX_REMEMBERED - 1);
            self.0.push_front(claim.uid().to_owned());
        }
    }

    /// Whether a volume whose claim is gone may be deleted.
    pub(crate) fn allow_deletion(&self, volume: &PersistentVolume) -> bool {
        let was_cancelled = model::claim_uid(volume).is_some_and(|uid| self.0.iter().any(|known| known == uid));
        // The verdict of an earlier leader stands: an edit would have reset the phase.
        deletion::was_bound(volume) || model::awaits_deletion(volume) || (was_cancelled && is_unused(volume))
    }
}

/// Whether the volume was provisioned for the claim in its `claimRef`, after which provisioners name it, and never bound.
pub(super) fn is_unused(volume: &PersistentVolume) -> bool {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    model::claim_uid(volume).is_some_and(|uid| name.ends_with(uid)) && !deletion::was_ever_bound(volume)
}
