//! Workloads from below feature level 6, when `hostUsers: false` had no effect. Their nodes, volumes or IDs may not work
//! in a user namespace, so their Pods lose the field, and do not claim an isolation that they lack.

use serde_json::Value;
use trellis_model::k8s_openapi::api::core::v1::PodSpec;
use trellis_model::{AnyObject, FieldError};
use trellis_store::Store;

use super::{IgnoredFields, lineage, mark, reference_to, template_spec};
use crate::admission::Request;
use crate::auth::Caller;
use crate::encode::kind_of;
use crate::names::LEVEL_6_SINCE;

/// The annotation of such a workload whose `hostUsers` is in effect. It is `false` on an operator's Pod that lost
/// the field.
const USER_NAMESPACE: &str = "trellis.dev/user-namespace";

/// Makes a controller's new Pod behave as the workload's earlier ones did.
pub(super) fn adapt(store: &Store, object: &mut AnyObject) -> Option<IgnoredFields> {
    if !matches!(object, AnyObject::Pod(pod) if is_requested(pod.spec.as_ref())) {
        return None;
    }
    let workload = reference_to(&exempt_owner(store, object)?);
    let AnyObject::Pod(pod) = object else { return None };
    remove_request(pod.spec.as_mut()?);
    Some(IgnoredFields { workload, warning: warning() })
}

/// The same for a Pod that an operator creates for one of its earlier custom resources.
pub(super) fn adapt_for_operator(request: &Request<'_>, object: &mut AnyObject) {
    let is_candidate = matches!(object, AnyObject::Pod(pod) if is_requested(pod.spec.as_ref()));
    if !is_candidate || request.old.is_some() || !has_exempt_custom_owner(request.store, object) {
        return;
    }
    let AnyObject::Pod(pod) = object else { return };
    pod.spec.iter_mut().for_each(remove_request);
    pod.metadata.annotations.get_or_insert_default().insert(USER_NAMESPACE.to_owned(), "false".to_owned());
}

/// The warning for a new Pod that [`adapt_for_operator`] has changed.
pub(super) fn warning_for_operator(object: &AnyObject) -> Option<String> {
    let has_node_ids = matches!(object, AnyObject::Pod(pod) if !is_requested(pod.spec.as_ref()));
    (has_node_ids && annotation(object) == Some("false")).then(warning)
}

fn has_exempt_custom_owner(store: &Store, pod: &AnyObject) -> bool {
    let mut is_earlier = false;
    for stored in lineage::ancestors(store, pod.meta()) {
        let owner = kind_of(&stored.key).ok().and_then(|kind| AnyObject::decode(kind, &stored.object.json).ok());
        if owner.as_ref().is_some_and(has_opted_in) {
            return false;
        }
        is_earlier |= matches!(owner, Some(AnyObject::Custom(_))) && lineage::predates(store, &stored, LEVEL_6_SINCE);
    }
    is_earlier && !has_opted_in(pod)
}

fn remove_request(spec: &mut PodSpec) {
    spec.host_users = None;
    let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
    for context in containers.filter_map(|container| container.security_context.as_mut()) {
        context.proc_mount = None;
    }
}

/// Whether a problem of a controller's copy of a template goes away with `hostUsers`.
pub(super) fn excuses(store: &Store, copy: &AnyObject, problem: &FieldError) -> bool {
    let is_conflict =
        [".hostNetwork", ".HostPID", ".HostIPC", ".volumeDevices"].iter().any(|name| problem.field.ends_with(name));
    is_conflict && is_requested(template_spec(copy)) && exempt_owner(store, copy).is_some()
}

/// A client that sets the field now wants it to take effect.
pub(super) fn record_opt_in(request: &Request<'_>, workload: &mut AnyObject) {
    if matches!(request.caller, Caller::System(_)) || !is_ignored(request.store, workload) {
        return;
    }
    if request.old.is_none_or(|old| has_opted_in(old) || !is_requested_by(old)) {
        mark(workload.meta_mut(), USER_NAMESPACE);
    }
}

pub(super) fn warning_for(store: &Store, workload: &AnyObject) -> Option<String> {
    is_ignored(store, workload).then(warning)
}

fn warning() -> String {
    format!(
        "Ignoring hostUsers: false, as an earlier release did; to give new Pods a user namespace, annotate the \
         workload with {USER_NAMESPACE}=true"
    )
}

/// The outermost earlier owner, unless one has opted in.
fn exempt_owner(store: &Store, object: &AnyObject) -> Option<AnyObject> {
    let mut owners = lineage::owners_before(store, object, LEVEL_6_SINCE);
    if owners.iter().any(has_opted_in) { None } else { owners.pop() }
}

fn is_ignored(store: &Store, workload: &AnyObject) -> bool {
    let may_have_pods = matches!(workload, AnyObject::Custom(_)) || template_spec(workload).is_some();
    may_have_pods
        && !has_opted_in(workload)
        && lineage::is_before(store, workload, LEVEL_6_SINCE)
        && is_requested_by(workload)
}

fn is_requested_by(workload: &AnyObject) -> bool {
    match workload {
        AnyObject::Custom(_) => contains_request(&workload.to_value()["spec"]),
        _ => is_requested(template_spec(workload)),
    }
}

/// A custom resource may have the field at any depth.
fn contains_request(value: &Value) -> bool {
    match value {
        Value::Object(fields) => value["hostUsers"] == false || fields.values().any(contains_request),
        Value::Array(items) => items.iter().any(contains_request),
        _ => false,
    }
}

fn is_requested(spec: Option<&PodSpec>) -> bool {
    spec.is_some_and(|spec| spec.host_users == Some(false))
}

fn has_opted_in(workload: &AnyObject) -> bool {
    annotation(workload) == Some("true")
}

fn annotation(object: &AnyObject) -> Option<&str> {
    object.meta().annotations.as_ref()?.get(USER_NAMESPACE).map(String::as_str)
}
