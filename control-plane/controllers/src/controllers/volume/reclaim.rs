//! Keeps the phase of each volume, and reclaims it when its claim is gone.
//!
//! Phase `Released` with policy `Delete` makes the node delete the data (see [`trellis_model::storage::deletion`]), so
//! a provisioned volume whose data must stay is `Failed` instead, with the reason in its message. The same goes for
//! the volumes of external provisioners, which act on that phase too.

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use trellis_model::Resource;
use trellis_model::capabilities::is_outdated;
use trellis_model::defaults::add_finalizer;
use trellis_model::storage::deletion;
use trellis_model::storage::{
    self as model, BOUND_BY_CONTROLLER, DIRECTORY_DELETED, LOCAL_DIRECTORY, VOLUME_PROTECTION, csi,
};

use super::external::{self, CancelledClaims};
use super::{COMPONENT, remove_finalizer};
use crate::reconcile::{Cache, Change, Context, Controller, EventRecord, Index, ObjectKey, Plan, Watch};
use crate::storage::{self, VOLUMES_BY_DIRECTORY, Volume};

const NOT_RELEASED: &str = "the data is retained, because the claim in claimRef did not release this volume";

const BY_NODE: Index<PersistentVolume> =
    Index::new("node", |volume| model::provisioned_on(&volume.object).map(str::to_owned).into_iter().collect());
const BY_CLAIM_UID: Index<PersistentVolume> =
    Index::new("claim-uid", |volume| model::claim_uid(&volume.object).map(str::to_owned).into_iter().collect());

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct VolumeController {
    cancelled: CancelledClaims,
}

/// What becomes of a volume.
enum Verdict<'a> {
    /// Free, or reserved for a claim that is yet to be bound.
    Available,
    /// The claim that it was reserved for has another volume.
    Unbind,
    Bound,
    /// Its claim is gone, and its policy keeps the data.
    Retain,
    /// Its external provisioner is to delete it.
    HandOver,
    /// Its policy is `Delete`, but the data stays for this reason.
    Refuse(String),
    /// The object goes, and the data stays with this other volume.
    LeaveTo(&'a Volume),
    /// The node is to delete the data.
    Order,
    /// The data or its node is gone.
    Remove,
}

impl Controller for VolumeController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<PersistentVolume>(),
            Watch::indexed(&BY_NODE),
            Watch::indexed(&BY_CLAIM_UID),
            Watch::indexed(&VOLUMES_BY_DIRECTORY),
            Watch::observed::<Node>(),
            Watch::mapped::<PersistentVolume>(|volume, cache| {
                storage::sharing_directory(cache, volume).map(|other| other.key()).collect()
            }),
            Watch::mapped::<PersistentVolumeClaim>(|claim, cache| {
                cache.indexed(&BY_CLAIM_UID, claim.uid()).map(|volume| volume.key()).collect()
            }),
        ]
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        self.cancelled.observe(change);
        let before = change.before::<Node>().map(|node| is_outdated(&node.object));
        let after = change.after::<Node>().map(|node| is_outdated(&node.object));
        if before != after {
            let cache = cx.cache;
            cache.indexed(&BY_NODE, &change.key.name).for_each(|volume| cx.enqueue(volume.key()));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(volume) = cx.cache.by_key::<PersistentVolume>(key) else { return Plan::default() };
        // Only other finalizers hold it, and the decision to keep its data stands.
        if deletion::is_gone(&volume.object) && model::volume_phase(&volume.object) == "Failed" {
            return Plan::default();
        }
        let verdict = judge(cx.cache, volume, &self.cancelled);
        let mut new = with_verdict(&volume.object, &verdict);
        let phase_changed = model::volume_phase(&new) != model::volume_phase(&volume.object);
        if phase_changed {
            new.status.get_or_insert_default().last_phase_transition_time = Some(cx.now.time());
        }
        if !volume.deleting() {
            // An order is withdrawn first, so that the node cannot act on it while the object terminates.
            let is_withdrawn = matches!(verdict, Verdict::LeaveTo(_)) && !phase_changed;
            if is_withdrawn || matches!(verdict, Verdict::Remove) {
                return Plan::new([volume.delete()]);
            }
            add_finalizer(&mut new.metadata, VOLUME_PROTECTION);
        } else if !matches!(verdict, Verdict::Bound | Verdict::Order) {
            remove_finalizer(&mut new.metadata, VOLUME_PROTECTION);
        }
        if new == volume.object {
            return Plan::default();
        }
        let failure = deletion::note(&new).filter(|_| phase_changed && model::volume_phase(&new) == "Failed");
        let event = failure.map(|note| {
            EventRecord::new(
                Resource::PersistentVolume,
                &new.metadata,
                COMPONENT,
                "VolumeFailedDelete",
                note.to_owned(),
            )
        });
        let mut plan = Plan::new([volume.update(new)]);
        plan.events.extend(event.map(EventRecord::warning));
        if let Verdict::LeaveTo(other) = verdict {
            // Otherwise two released volumes could each leave the data to the other.
            plan.writes.push(other.check());
        }
        plan
    }
}

fn judge<'a>(cache: &'a Cache, volume: &'a Volume, cancelled: &CancelledClaims) -> Verdict<'a> {
    let object = &volume.object;
    // The cloner removes an unfinished clone that has lost its claim.
    let is_unfinished = model::data_source::cloning_from(object).is_some() && !deletion::was_ever_bound(object);
    if is_unfinished || model::claim_uid(object).is_none() {
        return Verdict::Available;
    }
    let is_deleted_externally = csi::is_reclaimed_externally(object) && storage::has_delete_policy(object);
    let claim = match storage::claim_of(cache, object) {
        Some(claim) => claim,
        None if !is_deleted_externally => return judge_released(cache, volume),
        None if cancelled.allow_deletion(object) => return Verdict::HandOver,
        None => return Verdict::Refuse(NOT_RELEASED.into()),
    };
    match model::volume_name(&claim.object) {
        // The claim took another volume while this one was being provisioned.
        Some(name) if name != volume.name() && is_deleted_externally && external::is_unused(object) => {
            Verdict::HandOver
        }
        Some(name) if name != volume.name() => Verdict::Unbind,
        Some(_) if model::claim_phase(&claim.object) == "Bound" => Verdict::Bound,
        _ => Verdict::Available,
    }
}

/// Trellis deletes only the volumes that it provisioned. The data of any other is retained, whatever its policy.
fn judge_released<'a>(cache: &'a Cache, volume: &'a Volume) -> Verdict<'a> {
    let object = &volume.object;
    let Some(node_name) = model::provisioned_on(object).filter(|_| storage::has_delete_policy(object)) else {
        return Verdict::Retain;
    };
    if model::directory_state(object) == DIRECTORY_DELETED {
        return Verdict::Remove;
    }
    if !deletion::was_bound(object) {
        return Verdict::Refuse(NOT_RELEASED.into());
    }
    let Some(node) = cache.get::<Node>("", node_name) else { return Verdict::Remove };
    if deletion::has_begun(object) {
        return Verdict::Order;
    }
    let mut others = storage::sharing_directory(cache, volume);
    if let Some(other) = others.find(|other| deletion::keeps_data_of(&other.object, object)) {
        return Verdict::LeaveTo(other);
    }
    let path = model::data_path(object).unwrap_or_default();
    if !model::is_provisioned_directory(object)
        && !path.parent().is_some_and(|parent| parent.ends_with(LOCAL_DIRECTORY))
    {
        return Verdict::Refuse(format!(
            "the data is retained, because {} is not a provisioned directory",
            path.display()
        ));
    }
    if is_outdated(&node.object) {
        return Verdict::Refuse(format!("the data is deleted once node {node_name} has been upgraded"));
    }
    Verdict::Order
}

fn with_verdict(volume: &PersistentVolume, verdict: &Verdict<'_>) -> PersistentVolume {
    let mut new = volume.clone();
    let (phase, note) = match verdict {
        Verdict::Bound => {
            storage::mark_bound(&mut new);
            return new;
        }
        Verdict::Available | Verdict::Unbind => ("Available", None),
        // The note also keeps the phase from being taken for that of release 9d31ef9, which wrote no record.
        Verdict::Retain | Verdict::HandOver if !deletion::was_bound(volume) => {
            ("Released", Some("the claim in claimRef was never bound to this volume".to_owned()))
        }
        Verdict::Retain | Verdict::HandOver | Verdict::Order | Verdict::Remove => ("Released", None),
        Verdict::Refuse(why) => ("Failed", Some(why.clone())),
        Verdict::LeaveTo(other) => {
            ("Failed", Some(format!("the data is retained, because volume {} has the same directory", other.name())))
        }
    };
    let status = new.status.get_or_insert_default();
    status.phase = Some(phase.to_owned());
    if model::provisioned_on(volume).is_some() || csi::is_reclaimed_externally(volume) {
        status.message = deletion::message_with_note(volume, note.as_deref());
    }
    if matches!(verdict, Verdict::Unbind) {
        unbind(&mut new);
    }
    new
}

/// A reservation that a user made keeps its name.
fn unbind(volume: &mut PersistentVolume) {
    let chosen_by_controller = volume.metadata.annotations.as_mut().and_then(|all| all.remove(BOUND_BY_CONTROLLER));
    volume.metadata.annotations.take_if(|all| all.is_empty());
    let reference = &mut volume.spec.get_or_insert_default().claim_ref;
    match reference {
        Some(reference) if chosen_by_controller.is_none() => reference.uid = None,
        _ => *reference = None,
    }
}
