//! The claim controller's part in a [clone]: it places the volume, and protects the source.

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use trellis_model::storage::data_source::source_claim;
use trellis_model::{Resource, backup, storage as model, volume_move};

use crate::reconcile::builtin::node_of;
use crate::reconcile::{Cache, Index, Item, ObjectKey, Plan, Write};
use crate::storage::{self, Claim, clone};

/// Claims that have yet to be bound, by the `namespace/name` of their source.
pub(super) const BY_SOURCE: Index<PersistentVolumeClaim> = Index::new("source", |claim| {
    let source = source_claim(&claim.object).ok().flatten().filter(|_| !storage::was_bound(&claim.object));
    Vec::from_iter(source.map(|name| format!("{}/{name}", claim.namespace())))
});

fn waiting_for<'a>(cache: &'a Cache, source: &Item<PersistentVolumeClaim>) -> Vec<&'a Claim> {
    cache.indexed(&BY_SOURCE, &format!("{}/{}", source.namespace(), source.name())).collect()
}

/// The claim's source and its unbound clones.
pub(super) fn related(cache: &Cache, claim: &Item<PersistentVolumeClaim>) -> Vec<ObjectKey> {
    let source = source_claim(&claim.object).ok().flatten();
    let source = source.map(|name| ObjectKey::new(Resource::PersistentVolumeClaim, claim.namespace(), name));
    waiting_for(cache, claim).into_iter().map(|clone| clone.key()).chain(source).collect()
}

/// A clone whose copy of the claim has begun.
pub(super) fn reader<'a>(cache: &'a Cache, source: &Claim) -> Option<&'a Claim> {
    let mut clones = waiting_for(cache, source).into_iter();
    clones.find(|claim| !claim.deleting() && clone::unfinished_volume(cache, claim).is_some())
}

/// Lets the scheduler choose again.
pub(super) fn leave_lost_node(cache: &Cache, claim: &Claim, node: &str) -> Option<Write> {
    if !cache.is_node_lost(node) || storage::users(cache, claim).iter().any(|pod| node_of(pod).is_some()) {
        return None;
    }
    let new = clone::without_chosen_node(&claim.object);
    (new != claim.object).then(|| claim.update(new))
}

/// Creates the unfinished volume on `node`, or reassigns it there. `None` leaves the rest to the cloner.
pub(super) fn place(cache: &Cache, claim: &Claim, source: &Claim, class: &StorageClass, node: &str) -> Option<Plan> {
    let Some(volume) = clone::unfinished_volume(cache, claim) else {
        return Some(Plan::new(clone::begin(claim, source, class, node)));
    };
    let current = model::provisioned_on(&volume.object).filter(|current| *current != node)?;
    // A volume from a backup may have been finished and used since.
    let may_have_data =
        backup::unlocated_since(&volume.object).is_some() || !model::directory_state(&volume.object).is_empty();
    if volume.deleting() || (may_have_data && cache.get::<Node>("", current).is_some()) {
        return None;
    }
    let mut moved = volume.object.clone();
    if !may_have_data {
        volume_move::add_stale_copy(&mut moved, current);
    }
    volume_move::relocate(&mut moved, node);
    Some(Plan::new([claim.check(), volume.update(moved)]))
}

#[cfg(test)]
mod tests;
