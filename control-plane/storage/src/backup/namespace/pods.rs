//! A restore stops every running Pod. Built-in controllers replace theirs, and the others come from the backup.
//! So does a Pod whose ephemeral volume has data in the backup, because a replacement would get an empty one.

use std::collections::BTreeSet;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_apiserver::admission::set_propagation;
use trellis_apiserver::ops::delete::own_grace;
use trellis_model::batch::{self, TRACKING_FINALIZER};
use trellis_model::resources::is_finished;
use trellis_model::workload::has_stable_identity;
use trellis_model::{AnyObject, Resource, storage};
use trellis_proto::api::NamespaceRestorePlan;
use trellis_proto::api::namespace_restore_change::Action;

use super::contents::{Contents, Objects, key, name_of};
use super::plan::{Input, change};
use super::selection::{is_pod, owners, retain_owners};
use super::writes::Write;
use crate::volumes::snapshot::node_of_pod;

const CONTROLLERS: [Resource; 5] =
    [Resource::ReplicaSet, Resource::ReplicationController, Resource::StatefulSet, Resource::DaemonSet, Resource::Job];

fn built_in_controller(pod: &Pod) -> Option<Resource> {
    let owner = owners(&pod.metadata).iter().find(|owner| owner.controller == Some(true))?;
    Resource::from_api_version_kind(&owner.api_version, &owner.kind).ok().filter(|kind| CONTROLLERS.contains(kind))
}

/// Whether a Pod of the backup is itself restored.
pub(super) fn is_restored(pod: &Pod, input: &Input<'_>) -> bool {
    let is_needed = |kind| if is_finished(pod) { kind == Resource::Job } else { has_ephemeral_data(pod, input) };
    built_in_controller(pod).is_none_or(is_needed)
}

fn has_ephemeral_data(pod: &Pod, input: &Input<'_>) -> bool {
    let ephemeral = storage::claims_of(pod).filter(|(source, _)| source.ephemeral.is_some());
    let mut volumes =
        ephemeral.filter_map(|(_, claim)| storage::volume_name(input.saved.get::<PersistentVolumeClaim>(&claim)?));
    volumes.any(|volume| input.options.archives.iter().any(|archive| archive == volume))
}

fn controller_uid(pod: &Pod) -> Option<&str> {
    owners(&pod.metadata).iter().find(|owner| owner.controller == Some(true)).map(|owner| owner.uid.as_str())
}

fn has_finished_job(pod: &Pod, current: &Contents) -> bool {
    let mut jobs = owners(&pod.metadata).iter().filter_map(|owner| current.get::<Job>(&owner.name));
    built_in_controller(pod) == Some(Resource::Job) && jobs.any(|job| batch::finished(job).is_some())
}

/// Whether a Pod of the cluster stays, as the record of work that must not be done again.
fn stays(pod: &Pod, input: &Input<'_>) -> bool {
    if !is_finished(pod) || pod.metadata.deletion_timestamp.is_some() {
        return false;
    }
    let saved = input.saved.get::<Pod>(name_of(pod)).filter(|saved| saved.metadata.uid == pod.metadata.uid);
    if built_in_controller(pod) == Some(Resource::Job) {
        return saved.is_some_and(is_finished) || has_finished_job(pod, input.current);
    }
    let has_succeeded = pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Succeeded"));
    saved.is_some_and(|saved| has_succeeded || is_finished(saved))
}

/// Stops the Pods that were created up to `revision`.
pub(super) fn stop(input: &Input<'_>, revision: u64, report: &mut NamespaceRestorePlan) -> Vec<Write> {
    let Input { saved, current, options, .. } = input;
    let is_old = |pod: &Pod| current.pod_revisions.get(name_of(pod)).is_some_and(|created| *created <= revision);
    let mut writes = Vec::new();
    for pod in current.all::<Pod>().filter(|pod| is_old(pod) && !stays(pod, input)) {
        let name = name_of(pod);
        let is_lost = |node: &str| {
            let is_given_up = options.node_map.contains_key(node) && !current.ready_nodes.contains(node);
            is_given_up || current.cluster_uid(Resource::Node, node).is_none()
        };
        let Some(node) = node_of_pod(pod).filter(|node| !is_finished(pod) && !is_lost(node)) else {
            writes.push(Write::Remove(pod.clone().into()));
            continue;
        };
        if current.ready_nodes.contains(node) {
            report.stopping_pods.insert(name.to_owned(), pod.metadata.uid.clone().unwrap_or_default());
        } else if has_stable_identity(&pod.metadata)
            || storage::claims_of(pod).next().is_some()
            || saved.get::<Pod>(name).is_some_and(|pod| is_restored(pod, input))
        {
            report.blockers.push(format!(
                "Pod {name} cannot be stopped, because node {node} is not Ready; if the node will not return, add \
                 --map-node {node}=NODE"
            ));
        }
        let mut stopped = pod.clone();
        untrack(&mut stopped);
        if pod.metadata.deletion_timestamp.is_none() {
            // With no grace period it would leave the API before its node has stopped it.
            writes.push(Write::Terminate { object: stopped.into(), grace_seconds: own_grace(pod).max(1) });
        } else if stopped != *pod {
            writes.push(Write::Update(stopped.into()));
        }
    }
    writes
}

/// Keeps the Pod's Job from counting it, and the Pod from waiting for a paused controller.
fn untrack(pod: &mut Pod) {
    set_propagation(&mut pod.metadata, None);
    let finalizers = &mut pod.metadata.finalizers;
    finalizers.iter_mut().for_each(|all| all.retain(|name| name != TRACKING_FINALIZER));
    finalizers.take_if(|all| all.is_empty());
}

/// Lists the changes to the Pods that have no built-in controller.
pub(super) fn describe(input: &Input<'_>, wanted: &Objects, report: &mut NamespaceRestorePlan) {
    let is_standalone =
        |object: &AnyObject| object.downcast_ref::<Pod>().is_some_and(|pod| built_in_controller(pod).is_none());
    for object in wanted.values().filter(|object| is_standalone(object)) {
        match input.current.get::<Pod>(object.name()) {
            Some(pod) if stays(pod, input) => report.unchanged_objects += 1,
            Some(_) => report.changes.push(change(Action::Replace, object)),
            None => report.changes.push(change(Action::Create, object)),
        }
    }
    let newer = input.current.objects.iter().filter(|(key, pod)| is_standalone(pod) && !wanted.contains_key(key));
    report.changes.extend(newer.map(|(_, pod)| change(Action::Delete, pod)));
}

/// Creates the restored Pods that do not exist. A node may remember the old UIDs, so they get new ones.
pub(super) fn create(input: &Input<'_>, wanted: &Objects, report: &mut NamespaceRestorePlan) -> Vec<Write> {
    let (mut writes, mut controllers) = (Vec::new(), BTreeSet::new());
    for saved in wanted.values().filter_map(AnyObject::downcast_ref::<Pod>) {
        if let Some(existing) = input.current.get::<Pod>(name_of(saved)) {
            if existing.metadata.deletion_timestamp.is_some() && !is_finished(saved) {
                report.blockers.push(format!("Pod {} is still terminating", name_of(saved)));
            }
            continue;
        }
        let mut pod = saved.clone();
        retain_owners(&mut pod.metadata, |owner| !is_pod(owner));
        pod.metadata.uid = Some((input.new_uid)());
        let spec = pod.spec.get_or_insert_default();
        spec.node_name.take_if(|node| is_finished(saved) || !can_return(saved, node, input.current));
        if is_finished(saved) {
            untrack(&mut pod);
            writes.push(Write::Create(pod.into()));
            continue;
        }
        if has_finished_job(saved, input.current) {
            continue;
        }
        spec.ephemeral_containers = None;
        match built_in_controller(saved) {
            None => pod.metadata.creation_timestamp = Some(Time(input.now)),
            Some(Resource::StatefulSet) => {}
            // It keeps its age, because a controller with too many Pods deletes the youngest.
            Some(_) => controllers.extend(controller_uid(saved)),
        }
        pod.status = None;
        let mut object = AnyObject::from(pod);
        object.prepare_create();
        writes.push(Write::Create(object));
    }
    stop_replacements(input.current, wanted, &controllers).into_iter().chain(writes).collect()
}

/// Unpaused `controllers` have replaced the old Pods. Stops those, or they would delete the restored ones as surplus.
fn stop_replacements(current: &Contents, wanted: &Objects, controllers: &BTreeSet<&str>) -> Vec<Write> {
    let mut writes = Vec::new();
    for pod in current.all::<Pod>().filter(|pod| controller_uid(pod).is_some_and(|uid| controllers.contains(uid))) {
        let mut stopped = pod.clone();
        untrack(&mut stopped);
        let object = AnyObject::from(stopped);
        if wanted.contains_key(&key(&object)) || is_finished(pod) || pod.metadata.deletion_timestamp.is_some() {
            continue;
        }
        writes.push(match node_of_pod(pod) {
            Some(_) => Write::Terminate { object, grace_seconds: own_grace(pod).max(1) },
            None => Write::Remove(object),
        });
    }
    writes
}

/// The manifest may have named the node, so a Pod goes elsewhere only if it must.
fn can_return(pod: &Pod, node: &str, current: &Contents) -> bool {
    let mut volume_nodes = storage::claims_of(pod).filter_map(|(_, claim)| {
        let volume = storage::volume_name(current.get::<PersistentVolumeClaim>(&claim)?)?;
        storage::provisioned_on(current.volumes.get(volume)?)
    });
    current.ready_nodes.contains(node) && volume_nodes.all(|other| other == node)
}
