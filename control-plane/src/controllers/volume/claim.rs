//! Binds claims that do not wait for the scheduler, keeps their status, and protects them while they are in use.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use trellis_model::Resource;
use trellis_model::defaults::add_finalizer;
use trellis_model::storage::{self as model, CLAIM_PROTECTION};

use super::{COMPONENT, remove_finalizer};
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Cache, Context, Controller, EventRecord, Index, ObjectKey, Plan, Watch, Write};
use crate::storage::{self, Claim, FREE_VOLUMES, PODS_BY_CLAIM, Requirements, Unbound, Volume};

const UNBOUND: Index<PersistentVolumeClaim> =
    Index::new("unbound", |claim| if phase(&claim.object) == "Bound" { Vec::new() } else { vec![String::new()] });

fn phase(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

fn unbound_keys(cache: &Cache) -> Vec<ObjectKey> {
    cache.indexed(&UNBOUND, "").map(|claim| claim.key()).collect()
}

/// See the module.
#[derive(Debug, Default)]
pub struct ClaimController {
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
            Watch::indexed(&FREE_VOLUMES),
            Watch::indexed(&PODS_BY_CLAIM),
            Watch::mapped::<StorageClass>(|_, cache| unbound_keys(cache)),
            Watch::mapped::<Node>(|_, cache| unbound_keys(cache)),
            Watch::mapped::<PersistentVolume>(|volume, cache| {
                match volume.object.spec.as_ref().and_then(|spec| spec.claim_ref.clone()) {
                    Some(claim) => {
                        let (namespace, name) = (claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default());
                        vec![ObjectKey::new(Resource::PersistentVolumeClaim, namespace, name)]
                    }
                    None => unbound_keys(cache),
                }
            }),
            Watch::mapped::<Pod>(|pod, _| {
                let key = |(_, name)| ObjectKey::new(Resource::PersistentVolumeClaim, pod.namespace(), name);
                model::claims_of(&pod.object).map(key).collect()
            }),
        ]
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let (cache, reported) = (cx.cache, self.reported.remove(key));
        let Some(claim) = cache.by_key::<PersistentVolumeClaim>(key) else { return Plan::default() };
        let mut new = claim.object.clone();
        if claim.deleting() {
            // Only finalizers keep a Pod whose grace period is 0. In a foreground deletion, one waits for this claim.
            let is_gone = |pod: &Pod| pod.metadata.deletion_grace_period_seconds == Some(0);
            if storage::users(cache, claim).iter().all(|pod| node_of(pod).is_none() || is_gone(&pod.object)) {
                remove_finalizer(&mut new.metadata, CLAIM_PROTECTION);
            }
            return Plan::new((new != claim.object).then(|| claim.update(new)));
        }
        add_finalizer(&mut new.metadata, CLAIM_PROTECTION);
        if let Some(volume) = storage::volume_of(cache, claim) {
            return Plan::new(bound(claim, &new, volume));
        }
        if phase(&new) == "Bound" {
            new.status.get_or_insert_default().phase = Some("Lost".to_owned());
        } else if model::claim_class(&new).is_none() && model::volume_name(&new).is_none() {
            // The claim is older than the default class.
            let classes = cache.all::<StorageClass>().map(|class| &class.object);
            new.spec.get_or_insert_default().storage_class_name = storage::default_class(classes);
        }
        if new != claim.object {
            return Plan::new([claim.update(new)]);
        }
        let waiting = match bind(cache, claim) {
            Ok(writes) => return Plan::new(writes),
            Err(event) => *event,
        };
        self.reported.insert(key.clone(), waiting.message.clone());
        if reported.as_ref() != Some(&waiting.message) {
            cx.record(waiting);
        }
        Plan::default()
    }
}

/// Mirrors the volume in the claim's status. A provisioned volume is a directory, so expanding it is only bookkeeping.
fn bound(claim: &Claim, new: &PersistentVolumeClaim, volume: &Volume) -> Vec<Write> {
    let (mut writes, mut offered) = (Vec::new(), volume.object.clone());
    if model::provisioned_on(&offered).is_some() && model::requested(new) > model::capacity(&offered) {
        let size = k8s_openapi::apimachinery::pkg::api::resource::Quantity(model::requested(new).to_string());
        offered.spec.get_or_insert_default().capacity = Some([("storage".to_owned(), size)].into());
        writes.push(volume.update(offered.clone()));
    }
    let new = storage::bound_claim(new, &offered);
    writes.extend((new != claim.object).then(|| claim.update(new)));
    writes
}

/// The writes that bind the claim, or the Event that says why it waits.
fn bind(cache: &Cache, claim: &Claim) -> Result<Vec<Write>, Box<EventRecord>> {
    let event = |reason, message| {
        EventRecord::new(Resource::PersistentVolumeClaim, &claim.object.metadata, COMPONENT, reason, message)
    };
    let unbound = Unbound::new(cache, claim);
    match unbound.candidates.first() {
        None if unbound.provisioner.is_none() => {
            return Err(event("FailedBinding", unbound.explain(cache)).warning().into());
        }
        Some(volume) if !unbound.waits_for_pod => return Ok(storage::bind(claim, volume).into()),
        _ => {}
    }
    // A Pod with `spec.nodeName` in its manifest never passes through the scheduler.
    for pod in storage::users(cache, claim) {
        let Some(node) = node_of(pod).and_then(|name| cache.get::<Node>("", name)) else { continue };
        let (needs, labels) = (Requirements::of(cache, pod), node.object.metadata.labels.clone().unwrap_or_default());
        return match needs.refusal(node.name(), &labels) {
            None => Ok(needs.writes(node.name(), &labels)),
            Some(why) => Err(event("FailedBinding", format!("Pod {:?} is on node {}: {why}", pod.name(), node.name()))
                .warning()
                .into()),
        };
    }
    Err(event("WaitForFirstConsumer", "waiting for first consumer to be created before binding".to_owned()).into())
}
