//! Claims that start as a copy of another claim.
//!
//! ```text
//! Pending ─node selected─> volume with CLONING_FROM ─the leader's cloner has verified the copy─> Bound
//! ```
//!
//! As with an external provisioner, the claim's Pod stays unscheduled until the volume has its data.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use trellis_model::storage::data_source::{CLONING_FROM, UnsupportedSource, cloning_from, source_claim};
use trellis_model::storage::{self, SELECTED_NODE};

use super::bind::{annotate, new_volume, provisioned_name};
use super::{Claim, Volume, volume_of};
use crate::reconcile::{Cache, Write};

/// Equals the claim's selected node if that was chosen for a Pod, and not by the user. Such a choice can be revised.
const CHOSEN_NODE: &str = "trellis.dev/chosen-node";

/// Why the built-in provisioner cannot fill a claim from its source.
#[derive(Debug, thiserror::Error)]
pub(super) enum SourceError {
    #[error(transparent)]
    Unsupported(#[from] UnsupportedSource),
    #[error("the source claim {0:?} does not exist")]
    Missing(String),
    #[error("the source claim {0:?} is being deleted")]
    Deleting(String),
    #[error("the source claim {0:?} is not bound")]
    Unbound(String),
    #[error("the source claim {0:?} has a static or CSI volume, which the built-in provisioner cannot clone")]
    Foreign(String),
    #[error("the source claim {0:?} requests more storage than its clone")]
    Larger(String),
}

pub(super) fn has_source(claim: &PersistentVolumeClaim) -> bool {
    source_claim(claim) != Ok(None)
}

/// The claim to copy, if there is one. A copy that has begun survives the source's expansion, and delays its deletion.
pub(super) fn source<'a>(cache: &'a Cache, claim: &Claim) -> Result<Option<&'a Claim>, SourceError> {
    let Some(name) = source_claim(&claim.object)? else { return Ok(None) };
    let Some(source) = cache.get::<PersistentVolumeClaim>(claim.namespace(), &name) else {
        return Err(SourceError::Missing(name));
    };
    let Some(volume) = volume_of(cache, source) else { return Err(SourceError::Unbound(name)) };
    if storage::provisioned_on(&volume.object).is_none() {
        return Err(SourceError::Foreign(name));
    }
    if unfinished_volume(cache, claim).is_none() {
        if source.deleting() {
            return Err(SourceError::Deleting(name));
        }
        if storage::requested(&source.object) > storage::requested(&claim.object) {
            return Err(SourceError::Larger(name));
        }
    }
    Ok(Some(source))
}

/// The volume that is being filled for the claim.
pub(crate) fn unfinished_volume<'a>(cache: &'a Cache, claim: &Claim) -> Option<&'a Volume> {
    let volume = cache.get::<PersistentVolume>("", &provisioned_name(claim))?;
    cloning_from(&volume.object).map(|_| volume)
}

/// The writes that start the copy.
pub(crate) fn begin(claim: &Claim, source: &Claim, class: &StorageClass, node: &str) -> [Write; 3] {
    let mut volume = new_volume(claim, class, node);
    annotate(&mut volume.metadata, CLONING_FROM, source.name());
    [claim.check(), source.check(), Write::Create(volume.into())]
}

/// Only a check if the claim has selected the node already.
pub(super) fn choose_node(claim: &Claim, node: &str) -> Write {
    if annotation(&claim.object, SELECTED_NODE) == Some(node) {
        return claim.check();
    }
    let mut new = claim.object.clone();
    annotate(&mut new.metadata, SELECTED_NODE, node);
    annotate(&mut new.metadata, CHOSEN_NODE, node);
    claim.update(new)
}

/// The claim without the node that was chosen for its Pod. A node that the user selected stays.
pub fn without_chosen_node(claim: &PersistentVolumeClaim) -> PersistentVolumeClaim {
    let mut new = claim.clone();
    if let Some(annotations) = &mut new.metadata.annotations
        && annotations.remove(CHOSEN_NODE).as_deref() == annotation(claim, SELECTED_NODE)
    {
        annotations.remove(SELECTED_NODE);
    }
    new.metadata.annotations.take_if(|all| all.is_empty());
    new
}

fn annotation<'a>(claim: &'a PersistentVolumeClaim, key: &str) -> Option<&'a str> {
    claim.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}
