//! Keeps the workloads of earlier releases running under rules that have become stricter.
//!
//! Below feature level 3, Trellis stored and ignored some fields for which it now refuses a Pod. A workload from that
//! time is *grandfathered*: its controller's Pods and claims are created without those fields. They are removed before
//! admission, which then runs in full, so the result is always a Pod that the workload's author could have asked for.

mod data_source;
mod fields;
mod level_4;
mod level_5;
mod level_6;
mod lineage;

use trellis_model::capabilities::{BEST_EFFORT_PROPAGATION, Capabilities, Capability};
use trellis_model::k8s_openapi::api::core::v1::{ObjectReference, Pod, PodStatus};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::{AnyObject, FieldError, Resource, Subresource, pod_resources};
use trellis_store::{Store, Versioned};

pub(super) use self::level_4::template_spec;
use super::{Plugin, Request};
use crate::auth::Caller;
use crate::encode::key_of;
use crate::error::ApiError;

/// The annotation of a grandfathered workload whose `runtimeClassName` has been edited: the name that it had before.
const ORIGINAL_CLASS: &str = "trellis.dev/original-runtime-class";
/// Fields that one warning names.
const MAX_LISTED: usize = 3;

/// What was left out of a grandfathered workload's Pod or claim.
#[derive(Debug)]
#[non_exhaustive]
pub struct IgnoredFields {
    /// The outermost grandfathered owner.
    pub workload: ObjectReference,
    /// Names the fields and their problems.
    pub warning: String,
}

/// Prepares an object that a controller is about to create for admission.
pub fn adapt_grandfathered(store: &Store, object: &mut AnyObject) -> Option<IgnoredFields> {
    if !matches!(object.kind(), Resource::Pod | Resource::PersistentVolumeClaim) {
        return None;
    }
    let all = [
        level_5::adapt(store, object),
        level_6::adapt(store, object),
        level_4::adapt(store, object),
        remove_refused_fields(store, object),
    ];
    all.into_iter().flatten().reduce(|first, next| IgnoredFields {
        warning: format!("{}. {}", first.warning, next.warning),
        workload: next.workload,
    })
}

/// A Pod with a workload's spec, and with the restart rules and mount propagation that its Pods would get.
pub fn next_pod(store: &Store, workload: &AnyObject) -> Option<Pod> {
    let mut spec = template_spec(workload)?.clone();
    if level_4::warning_for(store, workload).is_some() {
        trellis_model::restart::remove_overrides(&mut spec);
    }
    level_5::remove_ignored(store, workload, &mut spec);
    let status =
        pod_resources::of_spec(&spec).map(|_| PodStatus { resources: spec.resources.clone(), ..PodStatus::default() });
    let mut pod = Pod { spec: Some(spec), status, ..Pod::default() };
    if is_grandfathered(store, workload) {
        relax_propagation(&mut pod);
    }
    Some(pod)
}

fn remove_refused_fields(store: &Store, object: &mut AnyObject) -> Option<IgnoredFields> {
    let owners = lineage::grandfathered_owners(store, object);
    let outermost = owners.last()?;
    if let AnyObject::Pod(pod) = object {
        relax_propagation(pod);
    }
    let is_original = |class: &str| owners.iter().any(|owner| original_class(owner) == class);
    let (adapted, problems) = fields::without_ignored(store, object, &is_original)?;
    *object = adapted;
    Some(IgnoredFields { workload: reference_to(outermost), warning: warning(&problems) })
}

fn reference_to(workload: &AnyObject) -> ObjectReference {
    ObjectReference {
        api_version: Some(workload.kind().api_version().to_owned()),
        kind: Some(workload.kind().name().to_owned()),
        namespace: Some(workload.namespace().to_owned()),
        name: Some(workload.name().to_owned()),
        uid: Some(workload.uid().to_owned()),
        ..ObjectReference::default()
    }
}

/// Sets an annotation to `true`, unless it has a value.
fn mark(metadata: &mut ObjectMeta, key: &str) {
    metadata.annotations.get_or_insert_default().entry(key.to_owned()).or_insert_with(|| "true".to_owned());
}

/// Whether an invalid object is a controller's copy of a grandfathered template that yields valid Pods. The copy keeps
/// the ignored fields, because a Deployment recognizes its ReplicaSet by an equal template. A Pod or claim may only
/// have an invalid [`data_source`].
pub(super) fn is_template_copy(store: &Store, caller: &Caller, object: &AnyObject) -> bool {
    if !matches!(caller, Caller::System(_)) {
        return false;
    }
    let is_in_source = |problem: &FieldError| data_source::excuses(object.kind(), problem);
    if !matches!(object.kind(), Resource::ReplicaSet | Resource::Job) {
        return object.validate_create().iter().all(is_in_source);
    }
    let predates_level_3 = !lineage::grandfathered_owners(store, object).is_empty();
    let adapted = if predates_level_3 { fields::without_ignored(store, object, &|_| false) } else { None };
    let problems = adapted.as_ref().map_or(object, |(adapted, _)| adapted).validate_create();
    problems.iter().all(|problem| {
        is_in_source(problem)
            || level_4::excuses(store, object, problem)
            || level_5::excuses(store, object, problem)
            || level_6::excuses(store, object, problem)
    })
}

fn warning(problems: &[FieldError]) -> String {
    let mut listed: Vec<String> = problems.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    if problems.len() > MAX_LISTED {
        listed.push(format!("and {} more", problems.len() - MAX_LISTED));
    }
    format!("Ignoring fields that only an earlier release accepted; correct or remove them: {}", listed.join("; "))
}

fn annotated_class(workload: &AnyObject) -> Option<&String> {
    workload.meta().annotations.as_ref()?.get(ORIGINAL_CLASS)
}

fn original_class(workload: &AnyObject) -> String {
    annotated_class(workload).cloned().unwrap_or_else(|| fields::runtime_class(workload))
}

/// Whether an object may lack defaults or need adapting. A release that adds a default to Pods must name its own level here.
pub(super) fn may_be_outdated(store: &Store, stored: &Versioned) -> bool {
    lineage::predates(store, stored, crate::names::LEVEL_6_SINCE) || lineage::predates_rules(store, stored)
}

fn has_bidirectional_mount(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| Capabilities::required_by(spec).contains(Capability::BidirectionalMounts))
}

/// Only the node knows whether it can propagate a mount, so the field stays.
fn relax_propagation(pod: &mut Pod) {
    if has_bidirectional_mount(pod) {
        pod.metadata.annotations.get_or_insert_default().insert(BEST_EFFORT_PROPAGATION.to_owned(), "true".to_owned());
    }
}

fn is_grandfathered(store: &Store, object: &AnyObject) -> bool {
    let stored = store.get(&key_of(object.kind(), object.namespace(), object.name()));
    stored.is_some_and(|stored| lineage::predates_rules(store, &stored))
}

/// Handles updates of grandfathered objects.
pub(super) struct Grandfathered;

impl Plugin for Grandfathered {
    fn mutate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        level_4::record_opt_in(request, object);
        level_4::adapt_for_operator(request, object);
        level_5::record_opt_in(request, object);
        level_6::record_opt_in(request, object);
        level_5::adapt_for_operator(request, object);
        level_6::adapt_for_operator(request, object);
        let Some(old) = request.old else { return Ok(()) };
        if let AnyObject::Pod(pod) = object {
            // The status that reports a container's exit lets an upgraded agent start it again.
            if has_bidirectional_mount(pod) && is_grandfathered(request.store, old) {
                relax_propagation(pod);
            }
        } else if lineage::is_workload(old.kind())
            && fields::is_served(request.store, Resource::RuntimeClass)
            && is_grandfathered(request.store, old)
        {
            // A class that is named after the upgrade must exist.
            let original = original_class(old);
            if annotated_class(object).is_some() || fields::runtime_class(object) != original {
                object.meta_mut().annotations.get_or_insert_default().insert(ORIGINAL_CLASS.to_owned(), original);
            }
        }
        Ok(())
    }

    fn validate(&self, request: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        let is_edit = request.old.is_some() && request.subresource == Subresource::Main;
        if request.old.is_none() {
            warnings.extend(level_6::warning_for_operator(object));
        }
        if is_edit {
            warnings.extend(level_4::warning_for(request.store, object));
            warnings.extend(level_5::warning_for(request.store, object));
            warnings.extend(level_6::warning_for(request.store, object));
        }
        if is_edit && lineage::is_workload(object.kind()) && is_grandfathered(request.store, object) {
            let ignored = fields::without_ignored(request.store, object, &|class| class == original_class(object));
            warnings.extend(ignored.map(|(_, problems)| warning(&problems)));
        }
        Ok(())
    }
}
