//! Workloads from below feature level 4. Nodes then ignored container restart policies, let every user read a token, and
//! admitted a Pod that names its node whatever it requested.

use trellis_model::capabilities::LEGACY_NODE_RULES;
use trellis_model::k8s_openapi::api::core::v1::PodSpec;
use trellis_model::resources::{Amounts, pod_requests};
use trellis_model::restart::{self, Rules};
use trellis_model::service_account::has_private_tokens;
use trellis_model::{AnyObject, FieldError};
use trellis_store::Store;

use super::{IgnoredFields, lineage, mark, reference_to};
use crate::admission::Request;
use crate::auth::Caller;
use crate::names::LEVEL_4_SINCE;
use crate::queries::pod_template;

/// The annotation of such a workload whose container restart policies are in effect.
const RESTART_RULES: &str = "trellis.dev/container-restart-rules";

/// Makes a controller's new Pod behave as the workload's earlier ones did.
pub(super) fn adapt(store: &Store, object: &mut AnyObject) -> Option<IgnoredFields> {
    let AnyObject::Pod(pod) = &*object else { return None };
    let spec = pod.spec.as_ref()?;
    let has_overrides = restart::overriding(spec).next().is_some();
    let needs_legacy_rules = needs_legacy_rules(spec);
    if !has_overrides && !needs_legacy_rules {
        return None;
    }
    let owners = lineage::owners_before(store, object, LEVEL_4_SINCE);
    let outermost = owners.last()?;
    let AnyObject::Pod(pod) = object else { return None };
    if needs_legacy_rules {
        mark(&mut pod.metadata, LEGACY_NODE_RULES);
    }
    if !has_overrides || owners.iter().any(has_opted_in) {
        return None;
    }
    restart::remove_overrides(pod.spec.as_mut()?);
    Some(IgnoredFields { workload: reference_to(outermost), warning: warning() })
}

/// The same for a Pod that an operator creates for one of its earlier objects.
pub(super) fn adapt_for_operator(request: &Request<'_>, object: &mut AnyObject) {
    if let AnyObject::Pod(pod) = object
        && request.old.is_none()
        && pod.spec.as_ref().is_some_and(needs_legacy_rules)
        && lineage::has_operator_owner_before(request.store, &pod.metadata, LEVEL_4_SINCE)
    {
        mark(&mut pod.metadata, LEGACY_NODE_RULES);
    }
}

fn needs_legacy_rules(spec: &PodSpec) -> bool {
    let may_not_fit = spec.node_name.is_some() && pod_requests(spec) != Amounts::default();
    may_not_fit || has_private_tokens(spec)
}

/// Whether a problem of a controller's copy of a template is in a field that its Pods will not have.
pub(super) fn excuses(store: &Store, copy: &AnyObject, problem: &FieldError) -> bool {
    if !problem.field.contains("].restartPolicy") {
        return false;
    }
    let owners = lineage::owners_before(store, copy, LEVEL_4_SINCE);
    !owners.is_empty() && !owners.iter().any(has_opted_in)
}

/// A client that sets or changes the fields now wants them to take effect.
pub(super) fn record_opt_in(request: &Request<'_>, workload: &mut AnyObject) {
    let wanted = overrides(workload);
    if wanted.is_empty() || matches!(request.caller, Caller::System(_)) || !is_earlier(request.store, workload) {
        return;
    }
    if request.old.is_none_or(|old| has_opted_in(old) || overrides(old) != wanted) {
        mark(workload.meta_mut(), RESTART_RULES);
    }
}

pub(super) fn warning_for(store: &Store, workload: &AnyObject) -> Option<String> {
    let is_ignored = !overrides(workload).is_empty() && !has_opted_in(workload) && is_earlier(store, workload);
    is_ignored.then(warning)
}

fn warning() -> String {
    format!(
        "Ignoring the containers' restartPolicy and restartPolicyRules, as an earlier release did; to apply them to \
         new Pods, annotate the workload with {RESTART_RULES}=true"
    )
}

fn has_opted_in(workload: &AnyObject) -> bool {
    let annotation = workload.meta().annotations.as_ref().and_then(|all| all.get(RESTART_RULES));
    annotation.is_some_and(|value| value == "true")
}

fn is_earlier(store: &Store, workload: &AnyObject) -> bool {
    lineage::is_before(store, workload, LEVEL_4_SINCE)
}

fn overrides(workload: &AnyObject) -> Vec<(Option<String>, Rules)> {
    let containers = template_spec(workload).into_iter().flat_map(restart::overriding);
    containers.map(|container| (container.restart_policy.clone(), Rules::of(container))).collect()
}

pub(crate) fn template_spec(workload: &AnyObject) -> Option<&PodSpec> {
    match workload {
        AnyObject::PodTemplate(_) => None,
        _ => pod_template(workload)?.spec.as_ref(),
    }
}
