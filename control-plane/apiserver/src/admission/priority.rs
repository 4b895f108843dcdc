//! Resolves a Pod's `priorityClassName`, or the global default, to its priority and preemption policy.

use std::sync::LazyLock;

use memchr::memmem::Finder;
use serde_json::Value;
use trellis_model::k8s_openapi::api::scheduling::v1::PriorityClass;
use trellis_model::{AnyObject, Resource};

use super::{Plugin, Request, parse, stored};
use crate::error::ApiError;

const DEFAULT_PREEMPTION_POLICY: &str = "PreemptLowerPriority";

pub(super) struct Priorities;

/// The object as webhooks and policies see it. A Pod without a class gets its default priority only after them, but a
/// patch that sets a class begins by removing that.
pub(super) fn with_defaults(object: &AnyObject) -> Value {
    let mut value = object.to_canonical_value();
    if let (AnyObject::Pod(_), Some(Value::Object(spec))) = (object, value.get_mut("spec")) {
        spec.entry("priority").or_insert(0.into());
        spec.entry("preemptionPolicy").or_insert(DEFAULT_PREEMPTION_POLICY.into());
    }
    value
}

/// Removes what [`with_defaults`] added to `before` and a mutator left unchanged.
pub(super) fn remove_defaults(before: &AnyObject, mutated: &mut AnyObject) {
    let (AnyObject::Pod(before), AnyObject::Pod(mutated)) = (before, mutated) else { return };
    let (Some(before), Some(mutated)) = (&before.spec, &mut mutated.spec) else { return };
    mutated.priority.take_if(|priority| before.priority.is_none() && *priority == 0);
    mutated
        .preemption_policy
        .take_if(|policy| before.preemption_policy.is_none() && policy == DEFAULT_PREEMPTION_POLICY);
}

fn global_default(request: &Request<'_>) -> Result<Option<PriorityClass>, ApiError> {
    // Every new Pod asks, and searching the JSON is much cheaper than decoding it.
    static FIELD: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("\"globalDefault\""));
    let kind = Resource::PriorityClass;
    let all = request.store.in_namespace((kind.group(), kind.name()), "");
    let candidates = all.iter().map(|class| &class.object.json).filter(|json| FIELD.find(json).is_some());
    let classes: Vec<PriorityClass> = candidates.map(|json| parse(json)).collect::<Result<_, _>>()?;
    Ok(classes.into_iter().filter(|class| class.global_default == Some(true)).min_by_key(|class| class.value))
}

impl Plugin for Priorities {
    fn mutate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        let AnyObject::Pod(pod) = object else { return Ok(()) };
        let Some(spec) = pod.spec.as_mut() else { return Ok(()) };
        if let Some(AnyObject::Pod(old)) = request.old {
            // These fields are immutable, so an update that leaves them out keeps them.
            let Some(old) = &old.spec else { return Ok(()) };
            spec.priority = spec.priority.or(old.priority);
            spec.preemption_policy = spec.preemption_policy.take().or_else(|| old.preemption_policy.clone());
            spec.priority_class_name = spec.priority_class_name.take().or_else(|| old.priority_class_name.clone());
            return Ok(());
        }
        let class = match spec.priority_class_name.as_deref().filter(|name| !name.is_empty()) {
            Some(name) => stored::<PriorityClass>(request.store, "", name)?,
            None if spec.priority.is_none() => global_default(request)?,
            None => None,
        };
        if let Some(class) = class {
            spec.priority = class.value;
            // A Pod may decline the preemption that its class allows, but not the reverse.
            let declined = spec.preemption_policy.take().filter(|policy| policy == "Never");
            spec.preemption_policy = declined.or(class.preemption_policy);
            spec.priority_class_name = class.metadata.name;
        }
        Ok(())
    }

    fn allocate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        if let (AnyObject::Pod(pod), None) = (object, request.old)
            && let Some(spec) = &mut pod.spec
        {
            spec.priority.get_or_insert(0);
            spec.preemption_policy.get_or_insert_with(|| DEFAULT_PREEMPTION_POLICY.to_owned());
        }
        Ok(())
    }

    fn validate(&self, request: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        match object {
            // Kubernetes rejects such a Pod. Release 0.1 accepted it, and its workloads must keep getting Pods.
            AnyObject::Pod(pod) if request.old.is_none() => {
                let name = pod.spec.as_ref().and_then(|spec| spec.priority_class_name.as_deref()).unwrap_or_default();
                if !name.is_empty() && stored::<PriorityClass>(request.store, "", name)?.is_none() {
                    warnings.push(format!("spec.priorityClassName: no PriorityClass with name {name} was found"));
                }
            }
            AnyObject::PriorityClass(class) if class.global_default == Some(true) => {
                if let Some(other) =
                    global_default(request)?.and_then(|other| other.metadata.name).filter(|name| name != object.name())
                {
                    let why = format!("PriorityClass {other} is already marked as default. Only one default can exist");
                    return Err(ApiError::forbidden(Resource::PriorityClass, object.name(), why));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
