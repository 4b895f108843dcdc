//! Workloads from below feature level 5, whose Pods keep the behavior of that time where the kubelet's could stop them.
//! Only the node knows the image, so every such Pod is marked. They also lose the [`Ignored`] fields.

use trellis_model::capabilities::LEVEL_4_BEHAVIOR;
use trellis_model::k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use trellis_model::{AnyObject, FieldError, linux_capabilities, pod_resources};
use trellis_store::Store;

use super::{IgnoredFields, lineage, mark, reference_to, template_spec};
use crate::admission::Request;
use crate::auth::Caller;
use crate::names::LEVEL_5_SINCE;

/// The annotation of such a workload whose [`Ignored`] fields are in effect.
const APPLY_FIELDS: &str = "trellis.dev/apply-ignored-fields";

/// The parts of a Pod spec that had no effect.
#[derive(Default, PartialEq)]
struct Ignored {
    resources: Option<ResourceRequirements>,
    hostname_override: Option<String>,
    dropped_capabilities: Vec<String>,
}

impl Ignored {
    fn of(spec: &PodSpec) -> Option<Self> {
        let ignored = Self {
            resources: pod_resources::of_spec(spec).cloned(),
            hostname_override: spec.hostname_override.clone(),
            dropped_capabilities: containers(spec).flat_map(linux_capabilities::added_and_dropped).collect(),
        };
        (ignored != Self::default()).then_some(ignored)
    }

    fn of_workload(workload: &AnyObject) -> Option<Self> {
        template_spec(workload).and_then(Self::of)
    }

    fn remove_from(spec: &mut PodSpec) {
        spec.resources = None;
        spec.hostname_override = None;
        let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
        containers.for_each(linux_capabilities::keep_added);
    }

    fn warning(&self) -> String {
        let fields = [
            (self.resources.is_some(), "the Pod-level resources"),
            (self.hostname_override.is_some(), "hostnameOverride"),
            (!self.dropped_capabilities.is_empty(), "entries of capabilities.drop that are also in capabilities.add"),
        ];
        let fields: Vec<&str> = fields.into_iter().filter_map(|(is_set, name)| is_set.then_some(name)).collect();
        format!(
            "Ignoring {}, as an earlier release did; to change that for new Pods, annotate the workload with \
             {APPLY_FIELDS}=true",
            fields.join(" and ")
        )
    }
}

fn containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.containers.iter().chain(spec.init_containers.iter().flatten())
}

/// Makes a controller's new Pod behave as the workload's earlier ones did.
pub(super) fn adapt(store: &Store, object: &mut AnyObject) -> Option<IgnoredFields> {
    if !matches!(object, AnyObject::Pod(_)) {
        return None;
    }
    let owners = lineage::owners_before(store, object, LEVEL_5_SINCE);
    let outermost = owners.last()?;
    mark(object.meta_mut(), LEVEL_4_BEHAVIOR);
    let AnyObject::Pod(pod) = object else { return None };
    let spec = pod.spec.as_mut()?;
    let ignored = Ignored::of(spec).filter(|_| !owners.iter().any(has_opted_in))?;
    Ignored::remove_from(spec);
    Some(IgnoredFields { workload: reference_to(outermost), warning: ignored.warning() })
}

/// Marks a Pod that an operator creates for one of its earlier objects.
pub(super) fn adapt_for_operator(request: &Request<'_>, object: &mut AnyObject) {
    let is_new_pod = matches!(object, AnyObject::Pod(_)) && request.old.is_none();
    if is_new_pod && lineage::has_operator_owner_before(request.store, object.meta(), LEVEL_5_SINCE) {
        mark(object.meta_mut(), LEVEL_4_BEHAVIOR);
    }
}

/// Whether a problem of a controller's copy of a template is in a field that its Pods will not have.
pub(super) fn excuses(store: &Store, copy: &AnyObject, problem: &FieldError) -> bool {
    if !["template.spec.resources", "template.spec.hostnameOverride"].iter().any(|path| problem.field.contains(path)) {
        return false;
    }
    let owners = lineage::owners_before(store, copy, LEVEL_5_SINCE);
    !owners.is_empty() && !owners.iter().any(has_opted_in)
}

/// A client that sets or changes the fields now wants them to take effect.
pub(super) fn record_opt_in(request: &Request<'_>, workload: &mut AnyObject) {
    let Some(wanted) = Ignored::of_workload(workload) else { return };
    if matches!(request.caller, Caller::System(_)) || !is_earlier(request.store, workload) {
        return;
    }
    if request.old.is_none_or(|old| has_opted_in(old) || Ignored::of_workload(old) != Some(wanted)) {
        mark(workload.meta_mut(), APPLY_FIELDS);
    }
}

/// Removes from a copy of the workload's Pod spec what its Pods will not have.
pub(super) fn remove_ignored(store: &Store, workload: &AnyObject, spec: &mut PodSpec) {
    if warning_for(store, workload).is_some() {
        Ignored::remove_from(spec);
    }
}

pub(super) fn warning_for(store: &Store, workload: &AnyObject) -> Option<String> {
    let ignored = Ignored::of_workload(workload)?;
    (!has_opted_in(workload) && is_earlier(store, workload)).then(|| ignored.warning())
}

fn has_opted_in(workload: &AnyObject) -> bool {
    let annotation = workload.meta().annotations.as_ref().and_then(|all| all.get(APPLY_FIELDS));
    annotation.is_some_and(|value| value == "true")
}

fn is_earlier(store: &Store, workload: &AnyObject) -> bool {
    lineage::is_before(store, workload, LEVEL_5_SINCE)
}
