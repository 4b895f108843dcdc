//! `trellis-lab storage`.

use trellis_client::object::{Named, Parts};
use trellis_model::{
    k8s_openapi::api::core::v1::PersistentVolume,
    storage::{provisioned_on, volume_phase},
};

use super::{Exclusive, open_cluster};
use crate::{
    Error, Result,
    backend::{Lifecycle, network_disks},
    base::{
        progress::Progress,
        topology::{Storage, Topology, add_classes},
    },
};

/// A note names at most this many claims.
const MAX_NAMED_CLAIMS: usize = 5;

/// Chooses what new claims get, also those that name one of `classes` or a class that an earlier call has added.
/// Returns lines for the user.
pub fn set_storage(
    lab: &dyn Lifecycle,
    storage: Storage,
    classes: &[String],
    progress: &Progress,
) -> Result<Vec<String>> {
    let exclusive = Exclusive::acquire(lab, progress)?;
    let lab = exclusive.lab.as_ref();
    let mut topology = Topology { storage, ..lab.topology().clone() };
    add_classes(&mut topology.storage_classes, classes)?;
    let bare = || Error::lacking(format!("lab {} has no cluster", topology.name), "create it without --bare");
    let api = open_cluster(lab)?.ok_or_else(bare)?;
    if storage == Storage::Network {
        network_disks::check(lab)?;
    }
    let mut lines = network_disks::apply(lab.store_storage(topology)?.as_ref(), progress)?;
    lines.extend(note_on_existing_claims(&api.list_typed()?, storage));
    Ok(lines)
}

/// Without it, a user would take the next test's verdict for that of the new storage.
fn note_on_existing_claims(volumes: &[PersistentVolume], storage: Storage) -> Option<String> {
    let is_other_kind = |volume: &&PersistentVolume| match storage {
        Storage::Network => provisioned_on(volume).is_some(),
        Storage::Local => volume.annotation(trellis_model::storage::PROVISIONED_BY) == Some(network_disks::DRIVER),
    };
    let bound = volumes.iter().filter(is_other_kind).filter(|volume| volume_phase(volume) == "Bound");
    let references = bound.filter_map(|volume| volume.spec().claim_ref.as_ref());
    let mut claims: Vec<String> = references
        .filter_map(|claim| Some(format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?)))
        .collect();
    if claims.is_empty() {
        return None;
    }
    claims.sort();
    if claims.len() > MAX_NAMED_CLAIMS {
        let more = claims.split_off(MAX_NAMED_CLAIMS).len();
        claims.push(format!("and {more} more"));
    }
    let kind = if storage == Storage::Network { "local volumes" } else { "network disks" };
    Some(format!("note: existing claims keep their {kind} until they are deleted: {}", claims.join(", ")))
}
