//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy.
//!
//! | Module | Job |
//! |---|---|
//! | `compile` | A policy's expressions |
//! | `params` | Finding a binding's parameters, and who may refer to them |
//! | `evaluation` | The input of one evaluation, and the thread that it runs on |
//! | `validating`, `mutating` | What becomes of the results |
//! | `patch` | Apply configurations and JSON patches |
//! | `conditions` | The match conditions of webhooks, which are evaluated in the same way |
//! | `type_check` | The warnings in a validating policy's status |

mod compile;
mod conditions;
mod evaluation;
mod mutating;
mod params;
mod patch;
mod type_check;
mod validating;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::admissionregistration::v1::{
    MatchResources, MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, ParamKind, ParamRef,
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use serde_json::json;
use trellis_model::{Resource, Typed};
use trellis_store::Versioned;

use super::{Attributes, Matcher, Review, Version};
use crate::error::{ApiError, Denial};
use crate::pattern::Compiler;
pub(super) use compile::compile_errors;
use compile::{Compiled, Spec};
pub(super) use conditions::WebhookConditions;
pub(super) use params::authorize_params;
pub use type_check::type_warnings;

/// The kinds that configure policies. No policy applies to them, so that a broken one can always be repaired.
pub(super) const KINDS: [Resource; 4] = [
    Resource::MutatingAdmissionPolicy,
    Resource::MutatingAdmissionPolicyBinding,
    Resource::ValidatingAdmissionPolicy,
    Resource::ValidatingAdmissionPolicyBinding,
];

/// The policies that have bindings, by name.
#[derive(Debug)]
pub(super) struct Policies {
    mutating: Vec<Arc<Policy>>,
    validating: Vec<Arc<Policy>>,
}

#[derive(Debug)]
struct Policy {
    name: String,
    matcher: Matcher,
    ignores_failures: bool,
    param_kind: Option<ParamKind>,
    reads_namespace: bool,
    bindings: Vec<Binding>,
    spec: Spec,
    compiled: OnceLock<Compiled>,
}

#[derive(Debug)]
struct Binding {
    name: String,
    matcher: Matcher,
    param_ref: Option<ParamRef>,
    /// The `validationActions`.
    actions: Vec<String>,
}

/// The bindings of each policy.
type Bindings = HashMap<String, Vec<Binding>>;

fn decoded<T: Typed>(stored: &Versioned) -> Option<T> {
    let decoded = super::parse(&stored.object.json);
    decoded.inspect_err(|error| tracing::error!(key = %stored.key, %error, "ignoring an admission policy")).ok()
}

impl Policies {
    /// `lists` has the stored objects of each of the [`KINDS`].
    pub(super) fn new(lists: &[Vec<Arc<Versioned>>]) -> Self {
        let mut bindings = Bindings::new();
        for stored in &lists[1] {
            let Some(spec) = decoded(stored).and_then(|b: MutatingAdmissionPolicyBinding| b.spec) else { continue };
            let binding = Binding::new(stored, spec.match_resources.as_ref(), spec.param_ref, Vec::new());
            bindings.entry(spec.policy_name.unwrap_or_default()).or_default().push(binding);
        }
        let mutating = Policy::all(&lists[0], bindings, |p: MutatingAdmissionPolicy| p.spec.map(Spec::Mutating));

        let mut bindings = Bindings::new();
        for stored in &lists[3] {
            let Some(spec) = decoded(stored).map(|b: ValidatingAdmissionPolicyBinding| b.spec) else { continue };
            let binding = Binding::new(stored, spec.match_resources.as_ref(), spec.param_ref, spec.validation_actions);
            bindings.entry(spec.policy_name).or_default().push(binding);
        }
        let validating = Policy::all(&lists[2], bindings, |p: ValidatingAdmissionPolicy| p.spec.map(Spec::Validating));
        Self { mutating, validating }
    }

    /// Whether the rules of a policy can match the request. It reads no object.
    pub(super) fn may_match(&self, request: &Attributes<'_>) -> bool {
        self.mutating.iter().chain(&self.validating).any(|policy| policy.may_match(request))
    }
}

impl Binding {
    fn new(
        stored: &Versioned,
        resources: Option<&MatchResources>,
        param_ref: Option<ParamRef>,
        actions: Vec<String>,
    ) -> Self {
        Self { name: stored.key.name.to_string(), matcher: Matcher::of_resources(resources), param_ref, actions }
    }
}

impl Policy {
    fn all<T: Typed>(
        stored: &[Arc<Versioned>],
        mut bindings: Bindings,
        spec_of: fn(T) -> Option<Spec>,
    ) -> Vec<Arc<Self>> {
        let bound = stored.iter().filter_map(|stored| {
            let name = stored.key.name.to_string();
            let bindings = bindings.remove(&name)?;
            let spec = spec_of(decoded(stored)?)?;
            let common = spec.common();
            Some(Arc::new(Self {
                name,
                matcher: Matcher::of_resources(common.match_constraints),
                ignores_failures: common.failure_policy == Some("Ignore"),
                param_kind: common.param_kind.cloned(),
                reads_namespace: memchr::memmem::find(&stored.object.json, b"namespaceObject").is_some(),
                bindings,
                spec,
                compiled: OnceLock::new(),
            }))
        });
        bound.collect()
    }

    fn may_match(&self, request: &Attributes<'_>) -> bool {
        self.matcher.may_match(request) && !KINDS.contains(&request.kind)
    }

    /// Each binding that applies to the request, with the version in which the policy sees it.
    fn matching(&self, review: &Review<'_>) -> Result<Vec<(&Binding, Version)>, ApiError> {
        let mut matching = Vec::new();
        if self.may_match(review.attributes)
            && let Some(version) = review.matches(&self.matcher)?
        {
            for binding in &self.bindings {
                matching.extend(review.matches(&binding.matcher)?.map(|_| (binding, version)));
            }
        }
        Ok(matching)
    }

    fn compiled(&self) -> &Compiled {
        self.compiled.get_or_init(|| self.spec.compile_untyped(&mut Compiler::for_stored()))
    }

    /// The error for a request that the policy refuses. `reason` is one of Kubernetes' status reasons.
    fn denial(&self, binding: &Binding, request: &Attributes<'_>, reason: &str, why: &str) -> ApiError {
        let (policy, binding, Attributes { kind, name, .. }) = (&self.name, &binding.name, request);
        let cause = format!("{} '{policy}' with binding '{binding}' denied request: {why}", self.spec.kind());
        let code = match reason {
            "Unauthorized" => 401,
            "Forbidden" => 403,
            "RequestEntityTooLarge" => 413,
            _ => 422,
        };
        ApiError::from(Denial {
            code,
            reason: reason.to_owned(),
            message: format!("{} {name:?} is forbidden: {cause}", kind.qualified_plural()),
            details: json!({"name": name, "group": kind.group(), "kind": kind.plural(), "causes": [{"message": cause}]}),
        })
    }
}

/// The reason for a denial that names none.
const INVALID: &str = "Invalid";
