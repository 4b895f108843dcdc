//! The objects that a binding passes to its policy as `params`.

use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::{
    MutatingAdmissionPolicy, ParamKind, ParamRef, ValidatingAdmissionPolicy,
};
use serde_json::Value;
use trellis_model::rbac::{Access, ResourceAccess};
use trellis_model::selector::LabelSelector;
use trellis_model::{AnyObject, Resource};
use trellis_store::{Store, Versioned};

use super::compile::Spec;
use super::{Binding, Policy};
use crate::admission::{Context, Review, stored};
use crate::auth::Caller;
use crate::encode::{decode_as, key_of};
use crate::error::ApiError;

/// The policy runs once for each object that a selector finds.
const MAX_PARAMS: usize = 1000;

/// Why a binding cannot be evaluated. The policy's `failurePolicy` decides what follows.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParamError {
    #[error("failed to configure policy: cannot find the paramKind {0}")]
    UnknownKind(String),
    #[error("failed to configure binding: paramRef.namespace must not be provided for a cluster-scoped `paramKind`")]
    UnexpectedNamespace,
    #[error("failed to configure binding: a cluster-scoped resource needs a paramRef.namespace for its parameters")]
    MissingNamespace,
    #[error("failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction")]
    NotFound,
    #[error("failed to configure binding: the selector finds more than {MAX_PARAMS} parameters")]
    TooMany,
    #[error("failed to configure binding: {0}")]
    Unreadable(#[from] ApiError),
}

async fn resolve(context: &Context, kind: &ParamKind) -> Result<Resource, ParamError> {
    let (api_version, name) =
        (kind.api_version.as_deref().unwrap_or_default(), kind.kind.as_deref().unwrap_or_default());
    match context.resolve_kind(api_version, name).await {
        Err(ApiError::BadRequest(_)) => Err(ParamError::UnknownKind(format!("{api_version} {name}"))),
        other => Ok(other?),
    }
}

/// The values of `params` to evaluate the policy with. Without parameters, that is one `null`.
pub(super) async fn params(
    policy: &Policy,
    binding: &Binding,
    review: &Review<'_>,
) -> Result<Vec<Arc<Value>>, ParamError> {
    let (Some(kind), Some(reference)) = (&policy.param_kind, &binding.param_ref) else {
        return Ok(vec![Arc::default()]);
    };
    let (context, kind) = (review.context, resolve(review.context, kind).await?);
    let namespace = match (kind.namespaced(), reference.namespace.as_deref().unwrap_or_default()) {
        (false, "") => "",
        (false, _) => return Err(ParamError::UnexpectedNamespace),
        (true, "") if review.attributes.namespace.is_empty() => return Err(ParamError::MissingNamespace),
        (true, "") => review.attributes.namespace,
        (true, namespace) => namespace,
    };
    let mut found = find(context.store(), kind, namespace, reference)?;
    if found.is_empty() && reference.parameter_not_found_action.as_deref() == Some("Deny") {
        // Another member may have just created them.
        context.backend().read_barrier().await?;
        found = find(context.store(), kind, namespace, reference)?;
        if found.is_empty() {
            return Err(ParamError::NotFound);
        }
    }
    let mut values = Vec::new();
    for object in found {
        let object = context.convert_one(kind, object).await?;
        values.push(Arc::new(decode_as(kind, &object, context.admission().sealer())?.to_canonical_value()));
    }
    Ok(values)
}

fn find(
    store: &Store,
    kind: Resource,
    namespace: &str,
    reference: &ParamRef,
) -> Result<Vec<Arc<Versioned>>, ParamError> {
    let Some(selector) = &reference.selector else {
        let name = reference.name.as_deref().unwrap_or_default();
        return Ok(Vec::from_iter(store.get(&key_of(kind, namespace, name))));
    };
    let internal = |error: &dyn std::fmt::Display| ApiError::Internal(error.to_string());
    let selector = LabelSelector::from_k8s(selector).map_err(|error| internal(&error))?;
    let page = store.list((kind.group(), kind.name()), Some(namespace).filter(|name| !name.is_empty()), None, 0, None);
    let mut found = page.map_err(|error| internal(&error))?.items;
    found.retain(|object| selector.matches(&object.object.index.labels));
    if found.len() > MAX_PARAMS { Err(ParamError::TooMany) } else { Ok(found) }
}

/// The policy's name and the parameters of a binding that has them.
fn reference(object: &AnyObject) -> Option<(&str, &ParamRef)> {
    match object {
        AnyObject::MutatingAdmissionPolicyBinding(b) => {
            let spec = b.spec.as_ref()?;
            spec.policy_name.as_deref().zip(spec.param_ref.as_ref())
        }
        AnyObject::ValidatingAdmissionPolicyBinding(b) => Some((&b.spec.policy_name, b.spec.param_ref.as_ref()?)),
        _ => None,
    }
}

fn param_kind(object: &AnyObject) -> Option<ParamKind> {
    Spec::of(object)?.common().param_kind.cloned()
}

/// The `paramKind` of the stored policy that a binding names.
fn bound_param_kind(store: &Store, binding: Resource, policy: &str) -> Result<Option<ParamKind>, ApiError> {
    Ok(match binding {
        Resource::MutatingAdmissionPolicyBinding => {
            stored::<MutatingAdmissionPolicy>(store, "", policy)?.and_then(|policy| policy.spec?.param_kind)
        }
        _ => stored::<ValidatingAdmissionPolicy>(store, "", policy)?.and_then(|policy| policy.spec?.param_kind),
    })
}

/// A policy can reveal its parameters. So its author must be able to read all objects of the `paramKind`, and the
/// author of a binding those that it refers to. If their kind is unknown, that means objects of every kind.
pub(in crate::admission) async fn authorize_params(
    context: &Context,
    caller: &Caller,
    object: &AnyObject,
    old: Option<&AnyObject>,
) -> Result<(), ApiError> {
    if caller.is_trusted() {
        return Ok(());
    }
    let (kind, verb, namespace, name) = match (param_kind(object), reference(object)) {
        (Some(kind), _) if old.and_then(param_kind).as_ref() != Some(&kind) => (Some(kind), "get", "", ""),
        (_, Some((policy, params))) if old.and_then(reference) != Some((policy, params)) => {
            context.backend().read_barrier().await?;
            let name = params.name.as_deref().unwrap_or_default();
            let verb = if name.is_empty() { "list" } else { "get" };
            let kind = bound_param_kind(context.store(), object.kind(), policy)?;
            (kind, verb, params.namespace.as_deref().unwrap_or_default(), name)
        }
        _ => return Ok(()),
    };
    let resolved = match &kind {
        Some(kind) => resolve(context, kind).await.ok(),
        None => None,
    };
    let (group, resource) = resolved.map_or(("*", "*"), |kind| (kind.group(), kind.plural()));
    // Only cluster-wide rights count for cluster-scoped parameters.
    let namespace = if resolved.is_none_or(|kind| kind.namespaced()) { namespace } else { "" };
    let access = Access::Resource(ResourceAccess { verb, group, resource, subresource: "", namespace, name });
    if context.auth().decide(caller, &access).await.is_some() {
        return Ok(());
    }
    let scope = if namespace.is_empty() { "the whole cluster".to_owned() } else { format!("namespace {namespace:?}") };
    Err(ApiError::Forbidden {
        what: format!("{} {:?}", object.kind().qualified_plural(), object.name()),
        why: format!(
            "to use these parameters, user {:?} must be able to {verb} {resource:?} of API group {group:?} in {scope}",
            caller.user_name()
        ),
    })
}
