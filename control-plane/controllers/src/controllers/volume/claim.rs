//! Binds claims that do not wait for the scheduler, keeps their status, and protects them while they are in use.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass};
use trellis_model::Resource;
use trellis_model::defaults::add_finalizer;
use trellis_model::storage::{self as model, CLAIM_PROTECTION, csi, deletion};

use super::{COMPONENT, clones, expand, remove_finalizer};
use crate::reconcile::builtin::node_of;
use crate::reconcile::{
    Cache, Context, Controller, EventRecord, Index, Now, ObjectKey, Plan, PodSummary, Watch, Write,
};
use crate::storage::{
    self, CLAIMS_BY_VOLUME, Claim, Host, PODS_BY_CLAIM, Requirements, Unbound, VOLUMES_BY_DIRECTORY, VOLUMES_BY_OFFER,
    Volume,
};

const UNBOUND: Index<PersistentVolumeClaim> =
    Index::new(
        "unbound",
        |claim| {
            if model::claim_phase(&claim.object) == "Bound" { Vec::new() } else { vec![String::new()] }
        },
    );

fn unbound_keys(cache: &Cache) -> Vec<ObjectKey> {
    cache.indexed(&UNBOUND, "").map(|claim| claim.key()).collect()
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ClaimController {
    /// The last Event about each waiting claim, so that it is not repeated.
    reported: HashMap<ObjectKey, String>,
}

impl Controller for ClaimController {
    fn name(&self) -> &'static str {
        "persistentvolumeclaim-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<PersistentVolumeClaim>(),
            Watch::indexed(&UNBOUND),
            Watch::indexed(&VOLUMES_BY_OFFER),
            Watch::indexed(&VOLUMES_BY_DIRECTORY),
            Watch::indexed(&CLAIMS_BY_VOLUME),
            Watch::indexed(&PODS_BY_CLAIM),
            Watch::indexed(&clones::BY_SOURCE),
            Watch::mapped::<PersistentVolumeClaim>(|claim, cache| clones::related(cache, claim)),
            Watch::mapped::<StorageClass>(|_, cache| unbound_keys(cache)),
            Watch::mapped::<Node>(|_, cache| unbound_keys(cache)),
            Watch::mapped::<CSINode>(|_, cache| unbound_keys(cache)).optional(),
            Watch::mapped::<CSIDriver>(|_, cache| unbound_keys(cache)).optional(),
            Watch::mapped::<CSIStorageCapacity>(|_, cache| unbound_keys(cache)).optional(),
            Watch::mapped::<PersistentVolume>(|volume, cache| {
                let mut keys: Vec<_> =
                    cache.indexed(&CLAIMS_BY_VOLUME, volume.name()).map(|claim| claim.key()).collect();
                match storage::claim_of(cache, &volume.object) {
                    Some(claim) => keys.extend(clones::related(cache, claim).into_iter().chain([claim.key()])),
                    None => keys.extend(unbound_keys(cache)),
                }
                keys
            }),
            Watch::mapped::<PodSummary>(|pod, _| {
                let key = |name: &str| ObjectKey::new(Resource::PersistentVolumeClaim, pod.namespace(), name);
                pod.object.claim_names().map(key).collect()
            }),
        ]
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let (cache, reported) = (cx.cache, self.reported.remove(key));
        let Some(claim) = cache.by_key::<PersistentVolumeClaim>(key) else { return Plan::default() };
        let waiting = match plan(cache, claim, cx.now) {
            Ok(plan) => return plan,
            Err(event) => *event,
        };
        self.reported.insert(key.clone(), waiting.message.clone());
        if reported.as_ref() != Some(&waiting.message) {
            cx.record(waiting);
        }
        Plan::default()
    }
}

fn plan(cache: &Cache, claim: &Claim, now: &Now) -> Outcome {
    if claim.deleting() {
        let Some(clone) = clones::reader(cache, claim) else { return Ok(release(cache, claim)) };
        let message = format!("the deletion waits until the clone {} is finished or deleted", clone.name());
        return Err(event(claim, "WaitForClone", message).into());
    }
    let mut new = claim.object.clone();
    add_finalizer(&mut new.metadata, CLAIM_PROTECTION);
    if let Some(volume) = storage::volume_of(cache, claim) {
        return Ok(Plan::new(bound(claim, &new, volume, now)));
    }
    if new != claim.object {
        return Ok(Plan::new([claim.update(new)]));
    }
    let unbound = Unbound::new(cache, claim);
    if storage::was_bound(&new) { rebind(&unbound) } else { bind(cache, &unbound) }
}

/// Lets a terminating claim go once no Pod uses it.
fn release(cache: &Cache, claim: &Claim) -> Plan {
    // Only finalizers keep a Pod whose grace period is 0. In a foreground deletion, one waits for this claim.
    let is_gone = |pod: &PodSummary| pod.metadata.deletion_grace_period_seconds == Some(0);
    let mut new = claim.object.clone();
    if storage::users(cache, claim).iter().all(|pod| node_of(pod).is_none() || is_gone(&pod.object)) {
        remove_finalizer(&mut new.metadata, CLAIM_PROTECTION);
    }
    if new == claim.object {
        return Plan::default();
    }
    let mut writes = vec![claim.update(new)];
    // A volume that was provisioned a moment ago has no record of its claim yet.
    let is_reclaimed =
        |volume: &PersistentVolume| model::provisioned_on(volume).is_some() || csi::is_reclaimed_externally(volume);
    let volume = storage::volume_of(cache, claim).filter(|volume| is_reclaimed(&volume.object));
    if let Some(volume) = volume.filter(|volume| !deletion::was_bound(&volume.object)) {
        let mut recorded = volume.object.clone();
        storage::mark_bound(&mut recorded);
        writes.push(volume.update(recorded));
    }
    Plan::new(writes)
}

/// Expands the volume if necessary, and mirrors it in the claim's status.
fn bound(claim: &Claim, new: &PersistentVolumeClaim, volume: &Volume, now: &Now) -> Vec<Write> {
    let mut offered = expand::resized(new, &volume.object);
    let reference = offered.spec.get_or_insert_default().claim_ref.get_or_insert_default();
    if (reference.namespace.as_deref(), reference.name.as_deref()) != (Some(claim.namespace()), Some(claim.name())) {
        *reference = storage::reference(claim);
    }
    let mut new = storage::bound_claim(new, &offered);
    // The conditions of other claims belong to their resizer and their nodes.
    if model::provisioned_on(&offered).is_some() {
        expand::set_conditions(&mut new, &offered, now.time());
    }
    let mut writes = Vec::new();
    writes.extend((offered != volume.object).then(|| volume.update(offered)));
    writes.extend((new != claim.object).then(|| claim.update(new)));
    writes
}

/// The plan that binds a claim, or the Event that says why it waits.
type Outcome = Result<Plan, Box<EventRecord>>;

fn event(claim: &Claim, reason: &'static str, message: String) -> EventRecord {
    EventRecord::new(Resource::PersistentVolumeClaim, &claim.object.metadata, COMPONENT, reason, message)
}

/// A claim that has been bound takes only its own volume again, and is `Lost` without it.
fn rebind(unbound: &Unbound) -> Outcome {
    let claim = &unbound.claim;
    if let Some(volume) = unbound.candidates.first().filter(|_| model::volume_name(&claim.object).is_some()) {
        return Ok(Plan::new(storage::bind(claim, volume)));
    }
    let mut lost = claim.object.clone();
    let status = lost.status.get_or_insert_default();
    status.phase = Some("Lost".to_owned());
    status.access_modes = None;
    status.capacity = None;
    if lost != claim.object {
        return Ok(Plan::new([claim.update(lost)]));
    }
    let mismatch = unbound.mismatch.as_ref().filter(|_| model::volume_name(&claim.object).is_some());
    let reason = if mismatch.is_some_and(|mismatch| mismatch.is_taken()) { "ClaimMisbound" } else { "ClaimLost" };
    let cause = mismatch.map_or_else(
        || format!("it has the annotation {} but no volumeName", model::BIND_COMPLETED),
        ToString::to_string,
    );
    Err(event(claim, reason, format!("the claim has lost its volume: {cause}")).warning().into())
}

fn bind(cache: &Cache, unbound: &Unbound) -> Outcome {
    let claim = &unbound.claim;
    if let Some(volume) = unbound.candidates.first().filter(|_| !unbound.waits_for_pod) {
        return Ok(Plan::new(storage::bind(claim, volume)));
    }
    // The claim is older than the default class.
    if model::claim_class(&claim.object).is_none()
        && model::volume_name(&claim.object).is_none()
        && let Some(class) = storage::default_class(cache.all::<StorageClass>().map(|class| &class.object))
    {
        let mut new = claim.object.clone();
        new.spec.get_or_insert_default().storage_class_name = Some(class);
        return Ok(Plan::new([claim.update(new)]));
    }
    let failed = |message| Err(event(claim, "FailedBinding", message).warning().into());
    let mismatch = unbound.mismatch.as_ref();
    let mismatch = mismatch.map(|mismatch| event(claim, mismatch.event_reason(), mismatch.to_string()).warning());
    if unbound.candidates.is_empty() && unbound.provisioner.is_none() {
        return mismatch.map_or_else(|| failed(unbound.explain(cache)), |event| Err(event.into()));
    }
    if let Some(class) =
        unbound.external_class().filter(|_| !unbound.waits_for_pod || unbound.selected_node().is_some())
    {
        let request = storage::request_provisioning(claim, class, None);
        if !request.is_check() {
            return Ok(Plan::new([request]));
        }
        let message = format!("waiting for the external provisioner {} to create a volume", class.provisioner);
        return Err(mismatch.unwrap_or_else(|| event(claim, "ExternalProvisioning", message)).into());
    }
    if let Some((name, class)) = unbound.selected_node().zip(unbound.provisioner.as_ref()) {
        if let Some(write) = clones::leave_lost_node(cache, claim, name) {
            return Ok(Plan::new([write]));
        }
        let Some(node) = cache.get::<Node>("", name) else {
            return failed(format!("node {name} in the annotation {} does not exist", model::SELECTED_NODE));
        };
        return match (unbound.provisioning_refusal(Host::of(node)), &unbound.source) {
            (Some(why), _) => failed(format!("cannot provision a volume on node {name}: {why}")),
            (None, None) => Ok(Plan::new(storage::provision(claim, &class.object, name))),
            (None, Some(source)) => clones::place(cache, claim, source, &class.object, name).ok_or_else(|| {
                event(claim, "Provisioning", format!("copying claim {} to node {name}", source.name())).into()
            }),
        };
    }
    // A Pod with `spec.nodeName` in its manifest never passes through the scheduler.
    let users = storage::users(cache, claim);
    for pod in &users {
        let Some(node) = node_of(pod).and_then(|name| cache.get::<Node>("", name)) else { continue };
        let (needs, host) = (Requirements::of(cache, pod), Host::of(node));
        return match needs.refusal(host) {
            None => Ok(Plan::new(needs.writes(host).unwrap_or_default())),
            Some(why) => failed(format!("Pod {:?} is on node {}: {why}", pod.name(), node.name())),
        };
    }
    let waiting = match users.first() {
        Some(pod) => event(claim, "WaitForPodScheduled", format!("waiting for Pod {} to be scheduled", pod.name())),
        None => event(claim, "WaitForFirstConsumer", "waiting for first consumer to be created before binding".into()),
    };
    Err(mismatch.unwrap_or(waiting).into())
}
