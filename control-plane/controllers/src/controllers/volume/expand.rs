//! Expands provisioned volumes. For a directory that is only bookkeeping; a size-limited volume waits for its node.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::storage::expansion::{self, Report};
use trellis_model::storage::{self, PRE_RESIZE_CAPACITY};

const RESIZING: &str = "Resizing";
const RESTART_PENDING: &str = "FileSystemResizePending";
const NODE_ERROR: &str = "NodeResizeError";

/// The volume after the next step towards the size that the claim requests.
pub(super) fn resized(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> PersistentVolume {
    let mut new = volume.clone();
    if storage::provisioned_on(volume).is_none() {
        return new;
    }
    let report = expansion::size_before(volume).and(expansion::report(volume));
    if report == Some(Report::Done) {
        new.metadata.annotations.get_or_insert_default().remove(PRE_RESIZE_CAPACITY);
        return new;
    }
    let (requested, capacity) = (storage::requested(claim), storage::capacity(volume));
    let has_failed = matches!(report, Some(Report::Failed(_)));
    let is_lowered = requested < capacity && expansion::size_before(volume).is_some_and(|size| requested > size);
    if requested > capacity || (has_failed && is_lowered) {
        new.spec.get_or_insert_default().capacity =
            Some([("storage".to_owned(), Quantity(requested.to_string()))].into());
        expansion::begin(&mut new, volume);
    }
    new
}

/// Makes the claim's conditions say how far the expansion of its volume is.
pub(super) fn set_conditions(claim: &mut PersistentVolumeClaim, volume: &PersistentVolume, now: Time) {
    let wanted = condition(volume);
    let status = claim.status.get_or_insert_default();
    let mut conditions = status.conditions.take().unwrap_or_default();
    let is_wanted = |condition: &PersistentVolumeClaimCondition| {
        wanted
            .as_ref()
            .is_some_and(|(kind, message)| condition.type_ == *kind && condition.message.as_ref() == Some(message))
    };
    conditions.retain(|condition| {
        is_wanted(condition) || ![RESIZING, RESTART_PENDING, NODE_ERROR].contains(&condition.type_.as_str())
    });
    let is_present = conditions.iter().any(is_wanted);
    if let Some((kind, message)) = wanted.filter(|_| !is_present) {
        conditions.push(PersistentVolumeClaimCondition {
            type_: kind.to_owned(),
            status: "True".to_owned(),
            message: Some(message),
            last_transition_time: Some(now),
            ..PersistentVolumeClaimCondition::default()
        });
    }
    status.conditions = Some(conditions).filter(|conditions| !conditions.is_empty());
}

fn condition(volume: &PersistentVolume) -> Option<(&'static str, String)> {
    expansion::size_before(volume)?;
    let node = storage::provisioned_on(volume)?;
    Some(match expansion::report(volume) {
        Some(Report::NeedsRestart) => (
            RESTART_PENDING,
            format!("node {node} cannot grow the file system while it is mounted; delete the claim's Pods to finish"),
        ),
        Some(Report::Failed(why)) => (NODE_ERROR, why),
        _ => (RESIZING, format!("waiting for node {node} to grow the file system")),
    })
}
