//! Finds a PersistentVolume for each restored claim. No volume of another claim is written, and none is deleted.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod};
pub(super) use trellis_controllers::storage::has_delete_policy;
use trellis_controllers::storage::mark_bound;
pub(super) use trellis_model::backup::is_placeholder;
use trellis_model::backup::{RESTORE, RESTORE_PENDING, RESTORE_PLACEHOLDER, UNLOCATED, awaits_restore, restored_from};
use trellis_model::storage::{self, csi, deletion};
use trellis_model::volume_move::{self, Move};
use trellis_model::{AnyObject, Resource};
use trellis_proto::api::namespace_restore_claim::Data;
use trellis_proto::api::{NamespaceRestoreClaim, NamespaceRestorePlan};

use super::contents::{Contents, Objects, name_of};
use super::new_volumes::{class_of_substitute, mapped_class};
use super::plan::Input;
use super::retention::restore_policy;
use super::selection::{is_pod, owners};
use super::writes::Write;
use crate::volumes::Refusal;
use crate::volumes::provision::{gets_delete_policy, retire};

pub(super) const RETAIN: &str = "Retain";
pub(super) const DELETE: &str = "Delete";

#[derive(Debug, Default)]
pub(super) struct VolumeWrites {
    /// Creates the volumes that get an archive and do not exist. No other claim can bind them.
    pub placeholders: Vec<Write>,
    /// Keeps the data of the claims that the restore removes.
    pub retained: Vec<Write>,
    /// By claim. Each must commit with its claim, or the volume would count as released.
    pub bindings: BTreeMap<String, Write>,
}

/// Changes the claims in `wanted` to fit their volumes.
pub(super) fn plan(input: &Input<'_>, wanted: &mut Objects, report: &mut NamespaceRestorePlan) -> VolumeWrites {
    let mut planner = Planner { input, report, writes: VolumeWrites::default() };
    let (mut claims, mut volumes) = (BTreeSet::new(), BTreeSet::new());
    for object in wanted.values_mut() {
        let AnyObject::PersistentVolumeClaim(claim) = object else { continue };
        volumes.extend(planner.restore(claim));
        claims.insert(name_of(&**claim).to_owned());
    }
    for claim in input.current.all::<PersistentVolumeClaim>() {
        let Some(volume) = bound_volume(claim, input.current) else { continue };
        if !volumes.contains(name_of(volume)) && !is_ephemeral(claim, input.current) {
            planner.retain(claim, volume);
        }
    }
    for name in input.saved.all::<PersistentVolumeClaim>().map(name_of).filter(|name| !claims.contains(*name)) {
        let warning = format!("the ephemeral volume {name} is not restored; the Pod's replacement gets a new one");
        planner.report.warnings.push(warning);
    }
    for (name, volume) in &input.saved.volumes {
        let is_local = claim_ref(volume).is_some_and(|claim| claim.namespace.as_ref() == Some(&input.saved.name));
        if is_local && storage::volume_phase(volume) == "Released" && !input.current.volumes.contains_key(name) {
            planner.report.warnings.push(format!("volume {name} is not restored; it had no claim in the backup"));
        }
    }
    planner.writes
}

struct Planner<'a> {
    input: &'a Input<'a>,
    report: &'a mut NamespaceRestorePlan,
    writes: VolumeWrites,
}

impl Planner<'_> {
    /// Returns the name of the claim's volume.
    fn restore(&mut self, claim: &mut PersistentVolumeClaim) -> Option<String> {
        let Input { saved, current, options, .. } = *self.input;
        let Some(old) = bound_volume(claim, saved) else { return self.restore_unbound(claim) };
        let (name, archive) = (name_of(claim).to_owned(), name_of(old).to_owned());
        let (has_archive, was_unused) =
            (options.archives.contains(&archive), options.unused_volumes.contains(&archive));
        let mut entry = NamespaceRestoreClaim { name: name.clone(), archive, ..NamespaceRestoreClaim::default() };

        let class = if has_archive { mapped_class(old, options) } else { None };
        let mut existing = find_volume(claim, old, current, has_archive, class);
        if existing.is_none()
            && has_archive
            && let Some(class) = class_of_substitute(old, saved, options)
        {
            self.await_provisioning(entry, class);
            return None;
        }
        if existing.is_none() && !has_archive {
            existing = keep_current(claim, current);
        }
        let Some(mut volume) = existing.cloned().or_else(|| self.recreate(claim, old)) else {
            // The claim becomes Lost, and binds no other volume.
            entry.set_data(Data::Lost);
            self.report.claims.push(entry);
            return None;
        };
        // A copy's Pending claim can bind its placeholder before the Namespace is paused.
        let is_new = storage::volume_phase(&volume) != "Bound" || (saved.copy_of.is_some() && is_placeholder(&volume));
        let new_class = current.storage_class(storage::volume_class(&volume));
        if awaits_restore(&volume) && is_new && gets_delete_policy(old, &volume, new_class.as_ref()) {
            // It is a placeholder.
            set_policy(&mut volume, DELETE);
        }
        restore_policy(&mut volume);
        if has_archive || (existing.is_none() && !was_unused && storage::provisioned_on(old).is_some()) {
            await_data(&mut volume);
            if existing.is_none() {
                let annotations = volume.metadata.annotations.get_or_insert_default();
                annotations.insert(RESTORE_PLACEHOLDER.to_owned(), "true".to_owned());
            }
        }
        if existing.is_none() && !has_archive && !was_unused {
            // Its directory may have been retained, and be the only copy.
            set_policy(&mut volume, RETAIN);
        }
        if restored_from(&volume).is_some() {
            storage::set_claim_class(claim, storage::volume_class(&volume));
        }
        bind(claim, &mut volume, current);
        entry.volume = name_of(&volume).to_owned();
        if has_archive {
            entry.set_data(Data::Restored);
            entry.node = self.check_node(&name, &volume);
        } else {
            entry.set_data(if awaits_restore(&volume) { Data::Lost } else { Data::Current });
        }
        let volume_name = entry.volume.clone();
        if !was_unused {
            self.report.claims.push(entry);
        } else if !storage::directory_state(&volume).is_empty() {
            self.report_newer_data(&name);
        }
        if has_archive && existing.is_none() {
            let mut placeholder = volume.clone();
            set_policy(&mut placeholder, RETAIN);
            let status = placeholder.status.get_or_insert_default();
            status.phase = Some("Released".to_owned());
            // In place of the record that it was bound.
            status.message = Some("created by a restore".to_owned());
            self.writes.placeholders.push(Write::Create(placeholder.into()));
        }
        let write = if existing.is_some() { Write::Update } else { Write::Create };
        self.writes.bindings.insert(name, write(volume.into()));
        Some(volume_name)
    }

    /// The claim's entry names no volume until the step that creates volumes has provisioned one.
    fn await_provisioning(&mut self, mut entry: NamespaceRestoreClaim, class: &str) {
        if self.input.current.cluster_uid(Resource::StorageClass, class).is_none() {
            let refusal = Refusal::NoClass(class.to_owned());
            self.report.blockers.push(format!("claim {} needs a new volume, but {refusal}", entry.name));
        }
        entry.set_data(Data::Restored);
        self.report.claims.push(entry);
    }

    fn restore_unbound(&mut self, claim: &mut PersistentVolumeClaim) -> Option<String> {
        if let Some(annotations) = &mut claim.metadata.annotations {
            annotations.remove(storage::SELECTED_NODE);
        }
        let mut volume = keep_current(claim, self.input.current)?.clone();
        restore_policy(&mut volume);
        self.report_newer_data(name_of(claim));
        self.writes.bindings.insert(name_of(claim).to_owned(), Write::Update(volume.clone().into()));
        Some(name_of(&volume).to_owned())
    }

    /// It may belong to a replica, which must not meet the restored ones.
    fn report_newer_data(&mut self, claim: &str) {
        let fact = format!("claim {claim} was first used after the backup");
        if self.input.options.archives.is_empty() || self.input.saved.copy_of.is_some() {
            self.report.warnings.push(format!("{fact}, and keeps its current data"));
        } else {
            self.report.blockers.push(format!(
                "{fact}, so its data would be newer than the rest; export it if you need it, stop its Pods and delete it"
            ));
        }
    }

    /// `None` for external storage that is deleted or has another PersistentVolume.
    fn recreate(&self, claim: &PersistentVolumeClaim, old: &PersistentVolume) -> Option<PersistentVolume> {
        let Input { current, options, new_uid, .. } = *self.input;
        let mut volume = old.clone();
        volume_move::clear(&mut volume);
        csi::end_transfer(&mut volume);
        volume_move::set_stale_copies(&mut volume, BTreeSet::new());
        let meta = &mut volume.metadata;
        meta.uid = Some(new_uid());
        (meta.deletion_timestamp, meta.deletion_grace_period_seconds, meta.owner_references) = (None, None, None);
        // With the first one, the controller could offer a placeholder to any claim.
        for annotation in [storage::BOUND_BY_CONTROLLER, RESTORE, RESTORE_PLACEHOLDER, UNLOCATED] {
            meta.annotations.get_or_insert_default().remove(annotation);
        }

        let is_taken = |volume: &PersistentVolume| current.volumes.values().any(|other| collide(volume, other));
        let Some(node) = storage::provisioned_on(old) else {
            let is_deleted = csi::is_reclaimed_externally(old) && has_delete_policy(old);
            return (!is_deleted && !is_taken(&volume)).then_some(volume);
        };
        if let Some(new_node) = options.node_map.get(node) {
            volume_move::relocate(&mut volume, new_node);
        }
        let mut number = 0;
        while is_taken(&volume) {
            number += 1;
            rename(&mut volume, format!("{}{number}", substitute_prefix(claim)));
        }
        Some(volume)
    }

    /// Returns the node that receives the archive. A CSI volume has none yet.
    fn check_node(&mut self, claim: &str, volume: &PersistentVolume) -> String {
        if csi::source(volume).is_some() {
            return String::new();
        }
        let (ready, node) = (&self.input.current.ready_nodes, storage::provisioned_on(volume).unwrap_or_default());
        let mapped = self.input.options.node_map.get(node);
        let target = mapped.map_or(node, String::as_str);
        let problem = match mapped {
            _ if Move::of(volume).is_some() => Some("is being moved; wait for the move, or cancel it".to_owned()),
            Some(_) if ready.contains(node) => Some(format!("is on node {node}, which is Ready; leave out --map-node")),
            None if !ready.contains(node) => Some(format!(
                "is on node {node}, which is not Ready; if the node will not return, add --map-node {node}=NODE"
            )),
            _ if self.input.current.cordoned_nodes.contains(target) => Some(format!(
                "needs node {target}, which is cordoned, so its Pods could not start; run `trellis uncordon {target}`"
            )),
            _ => None,
        };
        self.report.blockers.extend(problem.map(|problem| format!("the volume of claim {claim} {problem}")));
        target.to_owned()
    }

    fn retain(&mut self, claim: &PersistentVolumeClaim, volume: &PersistentVolume) {
        let restored = self.input.saved.get::<PersistentVolumeClaim>(name_of(claim));
        let is_replaced = restored.is_some_and(|restored| restored.metadata.uid == claim.metadata.uid);
        let fate = if is_replaced { "is replaced" } else { "is not in the backup" };
        let (claim, name) = (name_of(claim), name_of(volume));
        self.report.warnings.push(format!(
            "the current volume of claim {claim} {fate}; its data is retained in PersistentVolume {name}"
        ));
        let mut retained = volume.clone();
        set_policy(&mut retained, RETAIN);
        if is_replaced {
            retire(&mut retained, (self.input.new_uid)());
        }
        self.writes.retained.push(Write::Update(retained.into()));
    }
}

/// Whether a missing directory is what a restore has left, and not a loss that must fail a backup.
pub(crate) fn never_had_data(volume: &PersistentVolume) -> bool {
    // Below feature level 5 a placeholder has no annotation.
    let never_had_claim = storage::volume_phase(volume) == "Released" && !deletion::was_bound(volume);
    never_had_claim || (is_placeholder(volume) && !awaits_restore(volume))
}

/// Whether the claim is an `ephemeral` volume of the Pod that owns it.
fn is_ephemeral(claim: &PersistentVolumeClaim, contents: &Contents) -> bool {
    let pods = owners(&claim.metadata).iter().filter(|owner| is_pod(owner));
    let mut volumes = pods.filter_map(|owner| contents.get::<Pod>(&owner.name)).flat_map(storage::claims_of);
    volumes.any(|(source, name)| source.ephemeral.is_some() && name == name_of(claim))
}

fn claim_ref(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

pub(super) fn bound_volume<'a>(claim: &PersistentVolumeClaim, contents: &'a Contents) -> Option<&'a PersistentVolume> {
    let volume = contents.volumes.get(storage::volume_name(claim)?)?;
    (storage::claim_uid(volume) == claim.metadata.uid.as_deref()).then_some(volume)
}

/// Begins the name of a volume that replaces one whose name is taken.
fn substitute_prefix(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}-restored-", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// The claim's own volume in the cluster: that of the backup, or its substitute from an earlier restore.
fn find_volume<'a>(
    claim: &PersistentVolumeClaim,
    old: &PersistentVolume,
    current: &'a Contents,
    is_overwritten: bool,
    class: Option<&str>,
) -> Option<&'a PersistentVolume> {
    let prefix = substitute_prefix(claim);
    let is_usable = |volume: &&PersistentVolume| {
        let is_own = match claim_ref(volume) {
            Some(to) => (&to.namespace, &to.name) == (&claim.metadata.namespace, &claim.metadata.name),
            // Another claim may have used it meanwhile.
            None => !is_overwritten,
        };
        let holder = current.get::<PersistentVolumeClaim>(name_of(claim));
        let is_held = holder.is_some_and(|holder| holder.metadata.uid.as_deref() == storage::claim_uid(volume));
        let is_going = deletion::has_begun(volume)
            // Its node would delete it while the archive is being staged.
            || (is_overwritten && !is_held && has_delete_policy(volume) && deletion::was_bound(volume))
            || (csi::is_reclaimed_externally(volume) && storage::awaits_deletion(volume))
            || (volume.metadata.deletion_timestamp.is_some() && storage::volume_phase(volume) != "Bound");
        let is_writable = (storage::provisioned_on(volume).is_some() || csi::source(volume).is_some())
            && class.is_none_or(|class| storage::volume_class(volume) == class)
            && !current.volumes.values().any(|other| deletion::keeps_data_of(other, volume) && is_in_use(other));
        let is_unfinished_clone = storage::data_source::cloning_from(volume).is_some();
        is_own && !is_going && !is_unfinished_clone && (is_writable || !is_overwritten)
    };
    let named = current.volumes.values().filter(|v| {
        name_of(*v) == name_of(old) || name_of(*v).starts_with(&prefix) || restored_from(v) == Some(name_of(old))
    });
    named.filter(is_usable).max_by_key(|volume| is_in_use(volume))
}

fn is_in_use(volume: &PersistentVolume) -> bool {
    storage::volume_phase(volume) == "Bound"
}

/// Substitutes the cluster's claim of the same name, if that has a volume.
fn keep_current<'a>(claim: &mut PersistentVolumeClaim, current: &'a Contents) -> Option<&'a PersistentVolume> {
    let existing = current.get::<PersistentVolumeClaim>(name_of(claim))?;
    let volume = bound_volume(existing, current)?;
    // Its current owners may be about to go.
    let owners = claim.metadata.owner_references.take();
    *claim = existing.clone();
    claim.metadata.owner_references = owners;
    Some(volume)
}

/// Whether the two have the same name or the same storage.
fn collide(one: &PersistentVolume, other: &PersistentVolume) -> bool {
    let handle = |volume| csi::source(volume).map(|source| (&source.driver, &source.volume_handle));
    let place =
        |volume: &PersistentVolume| Some((storage::data_path(volume)?, volume.spec.as_ref()?.node_affinity.clone()));
    name_of(one) == name_of(other)
        || storage::share_directory(one, other)
        || (handle(one).is_some() && handle(one) == handle(other))
        || (place(one).is_some() && place(one) == place(other))
}

/// Gives the volume a directory of the new name, on the same disk.
fn rename(volume: &mut PersistentVolume, name: String) {
    let old = storage::data_path(volume).unwrap_or_default();
    let is_own_directory = old.file_name().is_some_and(|last| last == name_of(volume));
    let path = if is_own_directory { old.with_file_name(&name) } else { storage::provisioned_path(&name) };
    let spec = volume.spec.get_or_insert_default();
    spec.host_path = None;
    spec.local.get_or_insert_default().path = path.display().to_string();
    volume.metadata.name = Some(name);
}

pub(super) fn set_policy(volume: &mut PersistentVolume, policy: &str) {
    volume.spec.get_or_insert_default().persistent_volume_reclaim_policy = Some(policy.to_owned());
}

fn await_data(volume: &mut PersistentVolume) {
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.entry(RESTORE_PENDING.to_owned()).or_insert_with(|| "true".to_owned());
    if storage::directory_state(volume).is_empty() && csi::source(volume).is_none() {
        volume.status.get_or_insert_default().reason = Some(storage::DIRECTORY_ADOPTED.to_owned());
    }
}

fn bind(claim: &mut PersistentVolumeClaim, volume: &mut PersistentVolume, current: &Contents) {
    let existing = current.get::<PersistentVolumeClaim>(name_of(claim));
    let spec = claim.spec.get_or_insert_default();
    spec.volume_name.clone_from(&volume.metadata.name);
    if let Some(existing) = existing.filter(|existing| storage::volume_name(existing) == Some(name_of(volume))) {
        // A volume cannot shrink.
        spec.resources = existing.spec.as_ref().and_then(|spec| spec.resources.clone());
    }
    if storage::claim_uid(volume) != claim.metadata.uid.as_deref() {
        volume.spec.get_or_insert_default().claim_ref = Some(ObjectReference {
            api_version: Some(Resource::PersistentVolumeClaim.api_version().to_owned()),
            kind: Some(Resource::PersistentVolumeClaim.name().to_owned()),
            namespace: claim.metadata.namespace.clone(),
            name: claim.metadata.name.clone(),
            uid: claim.metadata.uid.clone(),
            ..ObjectReference::default()
        });
    }
    mark_bound(volume);
}
