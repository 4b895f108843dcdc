//! Which volumes an unbound claim may take.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use trellis_model::selector::LabelSelector;
use trellis_model::storage::data_source::cloning_from;
use trellis_model::storage::{self, SELECTED_NODE, csi, deletion};

use super::csi::nodes_with_room;
use super::{CLAIMS_BY_VOLUME, Claim, Host, VOLUMES_BY_OFFER, Volume, claim_of, clone, sharing_directory};
use crate::reconcile::{Cache, Item};

/// A claim without a volume.
#[derive(Debug, Clone, PartialEq)]
pub struct Unbound {
    /// The claim.
    pub claim: Claim,
    /// Existing volumes that fit it, best first.
    pub candidates: Vec<Volume>,
    /// Its class, if the built-in or an external provisioner can make a volume for it.
    pub provisioner: Option<Arc<Item<StorageClass>>>,
    /// The claim that the built-in provisioner is to copy.
    pub source: Option<Claim>,
    /// Whether the choice waits until a Pod's node is known.
    pub waits_for_pod: bool,
    /// Why it cannot have the volume that it names or that is reserved for it.
    pub mismatch: Option<Mismatch>,
    /// The nodes that have room for a new volume, if the driver says.
    nodes_with_room: Option<Vec<LabelSelector>>,
}

/// Why a claim cannot have one particular volume.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot bind to volume {volume:?}: {cause}")]
pub struct Mismatch {
    volume: String,
    cause: Cause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Cause {
    #[error("it does not exist")]
    Missing,
    #[error("it is already bound to a different claim")]
    Taken,
    #[error("it is being deleted")]
    Terminating,
    #[error("its data is being deleted")]
    DataDeleted,
    #[error("it shares its directory with a released volume that is being reclaimed")]
    DirectoryReclaimed,
    #[error("it is an unfinished clone")]
    Cloning,
    #[error("it is too small")]
    TooSmall,
    #[error("storageClassName does not match")]
    Class,
    #[error("volumeAttributesClassName does not match")]
    AttributesClass,
    #[error("volumeMode does not match")]
    VolumeMode,
    #[error("it lacks a requested access mode")]
    AccessModes,
}

impl Mismatch {
    /// Whether the volume belongs to another claim.
    pub fn is_taken(&self) -> bool {
        self.cause == Cause::Taken
    }

    /// The reason of the Event that reports it.
    pub(crate) fn event_reason(&self) -> &'static str {
        match self.cause {
            Cause::Missing | Cause::Taken | Cause::DataDeleted | Cause::DirectoryReclaimed => "FailedBinding",
            _ => "VolumeMismatch",
        }
    }
}

impl Unbound {
    /// Looks for volumes. O(free volumes of the claim's class).
    pub fn new(cache: &Cache, claim: &Claim) -> Self {
        let mut unbound = Self {
            claim: claim.clone(),
            candidates: Vec::new(),
            provisioner: None,
            source: None,
            waits_for_pod: false,
            mismatch: None,
            nodes_with_room: None,
        };
        if let Some(name) = storage::volume_name(&claim.object) {
            match named_volume(cache, claim, name) {
                Ok(volume) => unbound.candidates.push(volume.clone()),
                Err(cause) => unbound.mismatch = Some(Mismatch { volume: name.to_owned(), cause }),
            }
        } else if !unbound.find_reserved(cache) {
            unbound.find_in_class(cache);
        }
        unbound
    }

    /// Returns whether a reservation settles the choice. A reserved volume need not match the class or the selector.
    fn find_reserved(&mut self, cache: &Cache) -> bool {
        let claim = self.claim.clone();
        let named = cache.indexed(&VOLUMES_BY_OFFER, &format!("{}/{}", claim.namespace(), claim.name()));
        let mut is_decided = false;
        let finished = named.filter(|volume| cloning_from(&volume.object).is_none());
        for volume in finished.filter(|volume| is_reserved_for(&volume.object, &claim)) {
            let fit = check_fit(&claim.object, volume);
            is_decided |= fit.is_ok();
            match fit.and_then(|()| check_data(cache, volume)) {
                Ok(()) => self.candidates.push(volume.clone()),
                Err(cause) => self.mismatch = Some(Mismatch { volume: volume.name().to_owned(), cause }),
            }
        }
        self.candidates.sort_by_key(|volume| (access_modes(volume).len(), storage::capacity(&volume.object)));
        is_decided
    }

    fn find_in_class(&mut self, cache: &Cache) {
        let claim = &self.claim.object;
        let class_name = storage::claim_class(claim).unwrap_or_default();
        let class = cache.get::<StorageClass>("", class_name);
        let mode = class.and_then(|class| class.object.volume_binding_mode.as_deref());
        let is_delayed = mode == Some("WaitForFirstConsumer");
        self.provisioner = class.filter(|class| obstacle(cache, &self.claim, Some(&class.object)).is_none()).cloned();
        let is_local = self.provisioner.is_some() && self.external_class().is_none();
        if is_local {
            self.source = clone::source(cache, &self.claim).ok().flatten().cloned();
        }
        // A selected node asks for a new volume there. A free volume would not have the data of a source.
        let needs_new_volume = (is_delayed && self.selected_node().is_some())
            || (clone::has_source(claim) && self.external_class().is_none());
        if !needs_new_volume {
            let is_usable = |volume: &&Volume| {
                let is_match = check_fit(claim, volume).is_ok() && selects(claim, &volume.object);
                // A claim whose volume has lost its `claimRef` is about to get it back.
                let mut named_by = cache.indexed(&CLAIMS_BY_VOLUME, volume.name());
                is_match && !named_by.any(|other| super::was_bound(&other.object)) && check_data(cache, volume).is_ok()
            };
            self.candidates = cache.indexed(&VOLUMES_BY_OFFER, class_name).filter(is_usable).cloned().collect();
        }
        // Kubernetes' controller saves the volumes with more access modes for later; its scheduler does not.
        let modes = |volume: &Volume| if is_delayed { 0 } else { access_modes(volume).len() };
        self.candidates.sort_by_key(|volume| (modes(volume), storage::capacity(&volume.object)));
        self.waits_for_pod = is_delayed || (is_local && self.candidates.is_empty());
        // Once provisioning has begun, the capacity may already be without this volume.
        if is_delayed && self.selected_node().is_none() {
            self.nodes_with_room = class.and_then(|class| nodes_with_room(cache, &self.claim, class));
        }
    }

    /// Its class, if an external provisioner can make a volume for it.
    pub(crate) fn external_class(&self) -> Option<&StorageClass> {
        let class = &self.provisioner.as_ref()?.object;
        csi::is_external_provisioner(&class.provisioner).then_some(class)
    }

    /// The only node on which a volume may be provisioned.
    pub(crate) fn selected_node(&self) -> Option<&str> {
        let node = self.claim.object.metadata.annotations.as_ref()?.get(SELECTED_NODE)?;
        Some(node.as_str()).filter(|node| !node.is_empty())
    }

    /// Why it has neither a candidate nor a provisioner.
    pub fn explain(&self, cache: &Cache) -> String {
        if let Some(mismatch) = &self.mismatch {
            return mismatch.to_string();
        }
        let class = cache.get::<StorageClass>("", storage::claim_class(&self.claim.object).unwrap_or_default());
        let why = obstacle(cache, &self.claim, class.map(|class| &class.object)).unwrap_or_default();
        match self.selected_node() {
            _ if clone::has_source(&self.claim.object) => format!("cannot fill the claim from its dataSource: {why}"),
            Some(node) => format!("the annotation {SELECTED_NODE} asks for a new volume on node {node}, but {why}"),
            None => format!("no existing volume matches, and {why}"),
        }
    }

    /// Why no volume can be provisioned on the node, as part of a scheduling message.
    pub(crate) fn provisioning_refusal(&self, host: Host<'_>) -> Option<String> {
        let class = self.provisioner.as_ref().map(|class| &class.object);
        if !class.is_some_and(|class| allows_topology(class, host.labels)) {
            return Some("node(s) didn't find available persistent volumes to bind".to_owned());
        }
        if let Some(node) = self.selected_node().filter(|node| *node != host.name) {
            return Some(format!("node(s) didn't match the selected node of claim {:?} ({node})", self.claim.name()));
        }
        if self.nodes_with_room.as_ref().is_some_and(|all| !all.iter().any(|nodes| nodes.matches(host.labels))) {
            return Some("node(s) did not have enough free storage".to_owned());
        }
        host.is_outdated.then(|| "node(s) must be upgraded".to_owned())
    }
}

/// A volume and a claim that name each other are bound without further checks.
fn named_volume<'a>(cache: &'a Cache, claim: &Claim, name: &str) -> Result<&'a Volume, Cause> {
    let volume = cache.get::<PersistentVolume>("", name).ok_or(Cause::Missing)?;
    check_data(cache, volume)?;
    if is_reserved_for(&volume.object, claim) {
        return Ok(volume);
    }
    if volume.object.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some()) {
        return Err(Cause::Taken);
    }
    // Only the reference was removed from the claim's own volume.
    if super::was_bound(&claim.object) {
        return Ok(volume);
    }
    check_fit(&claim.object, volume)?;
    if storage::volume_class(&volume.object) != storage::claim_class(&claim.object).unwrap_or_default() {
        return Err(Cause::Class);
    }
    Ok(volume)
}

/// Whether `claimRef` has the claim's name, and its uid or none.
pub(super) fn is_reserved_for(volume: &PersistentVolume, claim: &Claim) -> bool {
    let Some(reference) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { return false };
    reference.namespace.as_deref() == Some(claim.namespace())
        && reference.name.as_deref() == Some(claim.name())
        && storage::claim_uid(volume).is_none_or(|uid| uid == claim.uid())
}

fn check_fit(claim: &PersistentVolumeClaim, volume: &Volume) -> Result<(), Cause> {
    let (Some(wanted), Some(offered)) = (&claim.spec, &volume.object.spec) else { return Err(Cause::Missing) };
    if volume.deleting() {
        return Err(Cause::Terminating);
    }
    if storage::capacity(&volume.object) < storage::requested(claim) {
        return Err(Cause::TooSmall);
    }
    let wanted_attributes = wanted.volume_attributes_class_name.as_deref().unwrap_or_default();
    if wanted_attributes != offered.volume_attributes_class_name.as_deref().unwrap_or_default() {
        return Err(Cause::AttributesClass);
    }
    if wanted.volume_mode != offered.volume_mode {
        return Err(Cause::VolumeMode);
    }
    if !wanted.access_modes.iter().flatten().all(|mode| access_modes(volume).contains(mode)) {
        return Err(Cause::AccessModes);
    }
    Ok(())
}

/// An order to delete the directory may have been planned before this volume existed, and still be uncommitted. So the
/// volume waits while another with its directory *could* have one, until the controller has removed that other.
fn check_data(cache: &Cache, volume: &Volume) -> Result<(), Cause> {
    if deletion::has_begun(&volume.object) {
        return Err(Cause::DataDeleted);
    }
    if cloning_from(&volume.object).is_some() {
        return Err(Cause::Cloning);
    }
    let may_be_ordered = |other: &PersistentVolume| {
        let is_released = deletion::was_bound(other) && claim_of(cache, other).is_none();
        let is_reclaimed = storage::provisioned_on(other).is_some() && super::has_delete_policy(other);
        is_released && is_reclaimed && !deletion::is_gone(other)
    };
    if sharing_directory(cache, volume).any(|other| may_be_ordered(&other.object)) {
        return Err(Cause::DirectoryReclaimed);
    }
    Ok(())
}

fn access_modes(volume: &Volume) -> &[String] {
    volume.object.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default()
}

fn selects(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_none_or(|selector| LabelSelector::from_k8s(selector).is_ok_and(|s| s.matches(&volume.metadata.labels)))
}

fn allows_topology(class: &StorageClass, labels: &BTreeMap<String, String>) -> bool {
    let allowed = class.allowed_topologies.as_deref().unwrap_or_default();
    allowed.is_empty()
        || allowed.iter().any(|term| {
            let mut all = term.match_label_expressions.iter().flatten();
            all.all(|wanted| labels.get(&wanted.key).is_some_and(|value| wanted.values.contains(value)))
        })
}

/// Why no volume can be provisioned for the claim.
fn obstacle(cache: &Cache, claim: &Claim, class: Option<&StorageClass>) -> Option<String> {
    let spec = claim.object.spec.as_ref()?;
    Some(match (storage::claim_class(&claim.object).unwrap_or_default(), class) {
        ("", _) => "the claim has no storage class".to_owned(),
        (name, None) => format!("storageclass.storage.k8s.io {name:?} not found"),
        _ if spec.volume_mode.as_deref() == Some("Block") => "block volumes are not supported".to_owned(),
        (_, Some(class)) if csi::is_external_provisioner(&class.provisioner) => return None,
        (name, Some(class)) if !storage::is_local_provisioner(&class.provisioner) => {
            format!("the provisioner {:?} of class {name:?} is not available", class.provisioner)
        }
        _ if spec.selector.is_some() => "a claim with a selector is not provisioned".to_owned(),
        _ => clone::source(cache, claim).err()?.to_string(),
    })
}
