//! Decides which restored claims get a volume from a provisioner, and in which class.

use futures::stream::{self, StreamExt as _};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_model::AnyObject;
use trellis_model::storage::{self, PROVISIONED_BY, csi};
use trellis_proto::api::namespace_restore_claim::Data;
use trellis_proto::api::{NamespaceRestoreOptions, NamespaceRestorePlan};

use super::claims::{bound_volume, has_delete_policy};
use super::contents::{Contents, name_of};
use crate::volumes::VolumeError;
use crate::volumes::provision::Order;
use crate::volumes::snapshot::node_of_pod;

const CONCURRENT_ORDERS: usize = 16;

/// The class that `--map-class` gives the data of this volume.
pub(super) fn mapped_class<'a>(old: &PersistentVolume, options: &'a NamespaceRestoreOptions) -> Option<&'a str> {
    options.class_map.get(storage::volume_class(old)).map(String::as_str)
}

/// The class of the volume that replaces `old`, which the cluster lacks. `None` if its object can be created again.
pub(super) fn class_of_substitute<'a>(
    old: &'a PersistentVolume,
    saved: &Contents,
    options: &'a NamespaceRestoreOptions,
) -> Option<&'a str> {
    // Only the handle of a static volume that outlives its claim can be expected to work, and not for a copy.
    let is_dynamic = old.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(PROVISIONED_BY));
    let needs_disk = csi::source(old).is_some() && (is_dynamic || has_delete_policy(old) || saved.copy_of.is_some());
    mapped_class(old, options).or_else(|| needs_disk.then(|| storage::volume_class(old)))
}

/// Applies `--map-class` to the claims that have no volume yet, and to those that StatefulSets will create.
pub(super) fn map_future_claims(saved: &mut Contents, options: &NamespaceRestoreOptions) {
    let map = |claim: &mut PersistentVolumeClaim| {
        if let Some(class) = storage::claim_class(claim).and_then(|class| options.class_map.get(class)) {
            storage::set_claim_class(claim, class);
        }
    };
    for object in saved.objects.values_mut() {
        match object {
            AnyObject::PersistentVolumeClaim(claim) if storage::volume_name(claim).is_none() => map(claim),
            AnyObject::StatefulSet(set) => set.spec.volume_claim_templates.iter_mut().flatten().for_each(map),
            _ => {}
        }
    }
}

/// Creates a placeholder for each claim that the plan restores without naming a volume. Returns whether there was any.
pub(super) async fn provision(
    ops: &Ops,
    saved: &Contents,
    options: &NamespaceRestoreOptions,
    plan: &NamespaceRestorePlan,
) -> Result<bool, ApiError> {
    let mut orders = Vec::new();
    for entry in plan.claims.iter().filter(|entry| entry.data() == Data::Restored && entry.volume.is_empty()) {
        let Some(claim) = saved.get::<PersistentVolumeClaim>(&entry.name) else { continue };
        let Some(old) = bound_volume(claim, saved) else { continue };
        let Some(class) = class_of_substitute(old, saved, options) else { continue };
        let node = storage::provisioned_on(old).or_else(|| node_of_user(claim, saved));
        let node = node.map(|node| options.node_map.get(node).map_or(node, String::as_str));
        let archive_bytes = options.archive_bytes.get(&entry.archive).copied().unwrap_or_default();
        orders.push(Order { claim, old, class, archive_bytes, node });
    }
    let tasks: Vec<_> = orders.iter().map(|order| order.create_placeholder(ops)).collect();
    let outcomes: Vec<_> = stream::iter(tasks).buffer_unordered(CONCURRENT_ORDERS).collect().await;
    match outcomes.into_iter().find_map(Result::err) {
        Some(VolumeError::Api(error)) => Err(error),
        Some(error) => Err(ApiError::Precondition(error.to_string())),
        None => Ok(!orders.is_empty()),
    }
}

fn node_of_user<'a>(claim: &PersistentVolumeClaim, saved: &'a Contents) -> Option<&'a str> {
    let mut users = saved.all::<Pod>().filter(|pod| storage::claims_of(pod).any(|(_, name)| name == name_of(claim)));
    users.find_map(node_of_pod)
}
