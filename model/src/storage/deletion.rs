//! When the data of a provisioned volume may be deleted.
//!
//! ```text
//! Bound ─claim deleted, policy Delete─> ordered ─agent─> DirectoryDeleting ─agent─> DirectoryDeleted ─> removed
//!                                          └─edit of claimRef or policy─> Pending: the controller decides again
//! ```
//!
//! While a volume is bound, the controller records its uid and the claim's in `status.message`. Neither an edit nor a
//! saved manifest can set that. An *order* is this record together with phase `Released`, policy `Delete` and the same
//! claim in `claimRef`. The agent deletes only after it has written [`DIRECTORY_DELETING`] over the very version that it
//! judged, and from then on the API refuses edits that would keep the volume.

use k8s_openapi::api::core::v1::PersistentVolume;

use super::{
    ADOPTED_DIRECTORY_DELETING, DIRECTORY_DELETED, DIRECTORY_DELETING, VOLUME_PROTECTION, awaits_deletion, claim_uid,
    directory_state, has_own_directory, provisioned_on, share_directory, volume_phase,
};

const NOTE_SEPARATOR: &str = "; ";

/// What the node agent does next about a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Write [`with_step`]: a leader of release 9d31ef9 keeps no record, and its phase may be older than `claimRef`.
    /// With the phase reset, it has to look at the claim again.
    RequestConfirmation,
    /// Write [`with_step`], which makes the order final.
    Begin,
    /// Remove the data, then write [`with_step`].
    RemoveData,
    /// Write [`with_step`] and leave the data to another volume that has the same directory.
    KeepData,
}

/// The node agent's decision. `others` are the node's volumes, read no earlier than `volume`, which may be stale.
pub fn next_step(volume: &PersistentVolume, others: &[PersistentVolume]) -> Option<Step> {
    provisioned_on(volume)?;
    claim_uid(volume)?;
    if !awaits_deletion(volume) || directory_state(volume) == DIRECTORY_DELETED {
        return None;
    }
    if !names_claim(volume) {
        return Some(Step::RequestConfirmation);
    }
    if !has_begun(volume) {
        return Some(Step::Begin);
    }
    // The listing also shows that the deletion is not over: its directory's name may have been used again since.
    others.iter().find(|other| other.metadata.uid == volume.metadata.uid && other.status == volume.status)?;
    let is_shared = others.iter().any(|other| keeps_data_of(other, volume));
    Some(if is_shared { Step::KeepData } else { Step::RemoveData })
}

/// The volume with the status that a step writes.
pub fn with_step(volume: &PersistentVolume, step: Step) -> PersistentVolume {
    let mut next = volume.clone();
    let status = next.status.get_or_insert_default();
    match step {
        Step::RequestConfirmation => {
            status.phase = Some("Pending".to_owned());
            status.message = record(volume);
        }
        Step::Begin if !has_own_directory(volume) => status.reason = Some(ADOPTED_DIRECTORY_DELETING.to_owned()),
        Step::Begin => status.reason = Some(DIRECTORY_DELETING.to_owned()),
        Step::RemoveData | Step::KeepData => status.reason = Some(DIRECTORY_DELETED.to_owned()),
    }
    next
}

/// Whether `other` is another volume that still needs the directory of `volume`.
pub fn keeps_data_of(other: &PersistentVolume, volume: &PersistentVolume) -> bool {
    other.metadata.uid != volume.metadata.uid && share_directory(volume, other) && !has_begun(other) && !is_gone(other)
}

/// Whether the controller has let go of the volume, so that only other finalizers hold it.
pub fn is_gone(volume: &PersistentVolume) -> bool {
    let is_protected = volume.metadata.finalizers.iter().flatten().any(|name| name == VOLUME_PROTECTION);
    volume.metadata.deletion_timestamp.is_some() && !is_protected
}

/// Whether the data may be partly or wholly deleted.
pub fn has_begun(volume: &PersistentVolume) -> bool {
    let states = [DIRECTORY_DELETING, ADOPTED_DIRECTORY_DELETING, DIRECTORY_DELETED];
    provisioned_on(volume).is_some() && states.contains(&directory_state(volume))
}

/// The `status.message` that says that the volume is or was bound to the claim in its `claimRef`.
pub fn record(volume: &PersistentVolume) -> Option<String> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let (namespace, name) = (claim.namespace.as_deref()?, claim.name.as_deref()?);
    let (volume_uid, claim_uid) = (volume.metadata.uid.as_deref()?, claim_uid(volume)?);
    Some(format!("volume {volume_uid} holds the data of claim {namespace}/{name} ({claim_uid})"))
}

/// A `status.message` that keeps the volume's record and adds a note for the user.
pub fn message_with_note(volume: &PersistentVolume, note: Option<&str>) -> Option<String> {
    let record = if was_bound(volume) { record(volume) } else { stored_record(volume).map(str::to_owned) };
    let parts: Vec<&str> = record.as_deref().into_iter().chain(note).collect();
    (!parts.is_empty()).then(|| parts.join(NOTE_SEPARATOR))
}

/// Whether the claim in `claimRef` was really bound to this object. Release 9d31ef9 left only the phase to tell.
pub fn was_bound(volume: &PersistentVolume) -> bool {
    let is_unrecorded = message(volume).is_empty() && ["Bound", "Released"].contains(&volume_phase(volume));
    names_claim(volume) || (is_unrecorded && claim_uid(volume).is_some())
}

/// Whether any claim was ever bound to this object.
pub fn was_ever_bound(volume: &PersistentVolume) -> bool {
    stored_record(volume).is_some() || was_bound(volume)
}

/// What `status.message` says after the record.
pub fn note(volume: &PersistentVolume) -> Option<&str> {
    match stored_record(volume) {
        Some(_) => message(volume).split_once(NOTE_SEPARATOR).map(|(_, note)| note),
        None => Some(message(volume)).filter(|note| !note.is_empty()),
    }
}

fn names_claim(volume: &PersistentVolume) -> bool {
    record(volume).is_some_and(|record| stored_record(volume) == Some(&record))
}

fn stored_record(volume: &PersistentVolume) -> Option<&str> {
    message(volume).split(NOTE_SEPARATOR).next().filter(|first| first.starts_with("volume "))
}

fn message(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.message.as_deref()).unwrap_or_default()
}
