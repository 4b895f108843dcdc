//! Keeps the phase of each volume, and reclaims it when its claim is gone.
//!
//! ```text
//! Available ─claim─> Bound ─claim deleted─> Released ─policy Delete: the agent deletes the directory─> removed
//! ```

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use trellis_model::Resource;
use trellis_model::defaults::add_finalizer;
use trellis_model::storage::{self, DIRECTORY_DELETED, VOLUME_PROTECTION};

use super::remove_finalizer;
use crate::reconcile::{Cache, Change, Context, Controller, Index, ObjectKey, Plan, Watch};

const BY_NODE: Index<PersistentVolume> =
    Index::new("node", |volume| storage::provisioned_on(&volume.object).map(str::to_owned).into_iter().collect());
const BY_CLAIM_UID: Index<PersistentVolume> = Index::new("claim-uid", |volume| {
    volume.object.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.clone()).into_iter().collect()
});

/// See the module.
#[derive(Debug)]
pub struct VolumeController;

impl Controller for VolumeController {
    fn name(&self) -> &'static str {
        super::COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<PersistentVolume>(),
            Watch::indexed(&BY_NODE),
            Watch::indexed(&BY_CLAIM_UID),
            Watch::observed::<Node>(),
            Watch::mapped::<PersistentVolumeClaim>(|claim, cache| {
                cache.indexed(&BY_CLAIM_UID, claim.uid()).map(|volume| volume.key()).collect()
            }),
        ]
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if change.key.kind == Resource::Node && change.after::<Node>().is_none() {
            let cache = cx.cache;
            cache.indexed(&BY_NODE, &change.key.name).for_each(|volume| cx.enqueue(volume.key()));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(volume) = cx.cache.by_key::<PersistentVolume>(key) else { return Plan::default() };
        let mut new = volume.object.clone();
        let phase = phase(cx.cache, &new);
        let status = new.status.get_or_insert_default();
        if status.phase.as_deref() != Some(phase) {
            status.phase = Some(phase.to_owned());
            status.last_phase_transition_time = Some(cx.now.time());
        }
        // Only provisioned volumes are deleted. The data of any other is retained, whatever its policy.
        let node = storage::provisioned_on(&new).filter(|_| storage::awaits_deletion(&new));
        let node_exists = node.is_some_and(|node| cx.cache.get::<Node>("", node).is_some());
        let awaits_agent = node_exists && storage::directory_state(&new) != DIRECTORY_DELETED;
        let reclaimed = node.is_some() && !awaits_agent;
        if !volume.deleting() {
            if reclaimed {
                return Plan::new([volume.delete()]);
            }
            add_finalizer(&mut new.metadata, VOLUME_PROTECTION);
        } else if phase != "Bound" && !awaits_agent {
            remove_finalizer(&mut new.metadata, VOLUME_PROTECTION);
        }
        Plan::new((new != volume.object).then(|| volume.update(new)))
    }
}

fn phase(cache: &Cache, volume: &PersistentVolume) -> &'static str {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let Some(uid) = reference.uid.filter(|uid| !uid.is_empty()) else { return "Available" };
    let claim = cache
        .get::<PersistentVolumeClaim>(&reference.namespace.unwrap_or_default(), &reference.name.unwrap_or_default());
    if claim.is_some_and(|claim| claim.uid() == uid) { "Bound" } else { "Released" }
}
