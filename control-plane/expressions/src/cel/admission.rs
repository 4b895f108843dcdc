//! The variables of admission expressions, and the match conditions that webhooks and policies share.

use std::sync::{Arc, LazyLock};

use k8s_openapi::api::admissionregistration::v1::MatchCondition;
use serde_json::{Value as Json, json};
use trellis_model::field::{FieldError, Path};
use trellis_model::rbac::Access;

use super::library::authorizer::{AUTHORIZER, AccessCheck, RESOURCE_CHECK, Stage};
use super::{Activation, CompileError, Environment, Error, LazyVariable, Program, Shape, Type, Value};
use crate::budget::{Budget, OBJECT_COST};
use crate::pattern::Compiler;

/// The cost limit for all match conditions of one webhook or policy, as in Kubernetes.
const MATCH_CONDITIONS_COST: u64 = OBJECT_COST / 4;

/// Answers the checks of the `authorizer` variable.
pub trait Authorizer {
    /// Checks the ServiceAccount with this namespace and name, or without one, the user of the request.
    fn check(&self, service_account: Option<(&str, &str)>, access: &Access<'_>) -> Decision;
}

#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    pub allowed: bool,
    pub reason: String,
}

/// A request as expressions see it.
#[derive(Clone, Copy)]
pub struct AdmissionInput<'a> {
    /// Null for a delete.
    pub object: &'a Json,
    /// Null for a create.
    pub old_object: &'a Json,
    /// An AdmissionRequest. Its objects are not read.
    pub request: &'a Json,
    pub authorizer: &'a dyn Authorizer,
}

/// What a policy adds to the [`AdmissionInput`].
#[derive(Clone, Copy)]
pub struct PolicyInput<'a> {
    pub namespace: &'a Json,
    pub params: &'a Json,
    pub variables: &'a [LazyVariable],
}

impl<'a> AdmissionInput<'a> {
    /// The values for an [`environment`].
    pub fn activation(&self, policy: PolicyInput<'a>, budget: &Budget) -> Activation<'a> {
        let json = |json| Value::from_json(json, None, budget);
        let text = |json: &Json| Arc::from(json.as_str().unwrap_or_default());
        let request_resource = AccessCheck {
            stage: Stage::Resource,
            group: text(&self.request["resource"]["group"]),
            resource: text(&self.request["resource"]["resource"]),
            subresource: text(&self.request["subResource"]),
            namespace: text(&self.request["namespace"]),
            name: text(&self.request["name"]),
            ..AccessCheck::default()
        };
        let declared = vec![
            json(self.object),
            json(self.old_object),
            json(self.request),
            json(policy.namespace),
            AccessCheck::default().into(),
            request_resource.into(),
            json(policy.params),
        ];
        Activation::new(declared).with_lazy(policy.variables).with_authorizer(self.authorizer)
    }
}

/// The variables of an admission expression. `params` is declared if it has a type.
pub fn environment(object: &Type, params: Option<Type>) -> Environment {
    static REQUEST: LazyLock<Type> = LazyLock::new(request_type);
    static NAMESPACE: LazyLock<Type> = LazyLock::new(namespace_type);
    let mut declared = vec![
        ("object", object.clone()),
        ("oldObject", object.clone()),
        ("request", REQUEST.clone()),
        ("namespaceObject", NAMESPACE.clone()),
        ("authorizer", Type::named(AUTHORIZER)),
        ("authorizer.requestResource", Type::named(RESOURCE_CHECK)),
    ];
    declared.extend(params.map(|type_| ("params", type_)));
    Environment::new(declared)
}

/// The schema of an object with these string fields and other properties.
fn object(strings: &[&str], mut properties: Json) -> Json {
    for name in strings {
        properties[name] = json!({"type": "string"});
    }
    json!({"type": "object", "properties": properties})
}

fn request_type() -> Type {
    let strings = json!({"type": "array", "items": {"type": "string"}});
    let kind = object(&["group", "version", "kind"], json!({}));
    let resource = object(&["group", "version", "resource"], json!({}));
    let extra = json!({"type": "object", "additionalProperties": strings});
    let request = object(
        &["subResource", "requestSubResource", "name", "namespace", "operation"],
        json!({
            "kind": kind, "requestKind": kind, "resource": resource, "requestResource": resource,
            "userInfo": object(&["username", "uid"], json!({"groups": strings, "extra": extra})),
            "dryRun": {"type": "boolean"}, "options": {},
        }),
    );
    Shape::of_schema(&request, false).type_.clone()
}

fn namespace_type() -> Type {
    let strings = json!({"type": "array", "items": {"type": "string"}});
    let map = json!({"type": "object", "additionalProperties": {"type": "string"}});
    let metadata = object(
        &["name", "generateName", "namespace", "uid", "resourceVersion"],
        json!({
            "labels": map, "annotations": map, "finalizers": strings, "creationTimestamp": {}, "deletionTimestamp": {},
            "generation": {"type": "integer"}, "deletionGracePeriodSeconds": {"type": "integer"},
        }),
    );
    let spec = object(&[], json!({"finalizers": strings}));
    let status = object(&["phase"], json!({"conditions": {"type": "array"}}));
    Shape::of_schema(&object(&[], json!({"metadata": metadata, "spec": spec, "status": status})), false).type_.clone()
}

/// An expression of a stored webhook or policy. If it does not compile, each evaluation fails.
#[derive(Debug)]
pub struct Expression {
    pub source: String,
    pub program: Result<Program, CompileError>,
}

/// Why an [`Expression`] has no value.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ConditionError {
    #[error("compilation error: {0}")]
    Compile(CompileError),
    #[error("expression '{expression}' resulted in error: {error}")]
    Evaluate { expression: String, error: Error },
}

impl ConditionError {
    pub fn exhausts_budget(&self) -> bool {
        matches!(self, Self::Evaluate { error, .. } if error.exhausts_budget())
    }
}

impl Expression {
    pub fn compile(source: &str, expected: &Type, environment: &Environment, compiler: &mut Compiler) -> Self {
        Self { source: source.trim().to_owned(), program: environment.compile(source, expected, compiler) }
    }

    /// Calls `evaluate` with the program, and names the expression in an error.
    pub fn run<'e, T>(&'e self, evaluate: impl FnOnce(&'e Program) -> Result<T, Error>) -> Result<T, ConditionError> {
        let program = self.program.as_ref().map_err(|error| ConditionError::Compile(error.clone()))?;
        evaluate(program)
            .map_err(|error| ConditionError::Evaluate { expression: format!("{:.1000}", self.source), error })
    }
}

/// The `matchConditions` of a webhook or policy.
#[derive(Debug, Default)]
pub struct MatchConditions(pub Vec<Expression>);

impl MatchConditions {
    /// Compiles the conditions of a stored webhook.
    pub fn compile(conditions: &[MatchCondition]) -> Self {
        Self::compile_in(&environment(&Type::Dyn, None), conditions, &mut Compiler::for_stored())
    }

    pub fn compile_in(environment: &Environment, conditions: &[MatchCondition], compiler: &mut Compiler) -> Self {
        let compile = |c: &MatchCondition| Expression::compile(&c.expression, &Type::Bool, environment, compiler);
        Self(conditions.iter().map(compile).collect())
    }

    /// Reports the compile errors in the conditions of a webhook that is being written.
    pub fn check(conditions: &[MatchCondition], path: &Path, compiler: &mut Compiler, out: &mut Vec<FieldError>) {
        let compiled = Self::compile_in(&environment(&Type::Dyn, None), conditions, compiler);
        for (i, condition) in compiled.0.into_iter().enumerate() {
            if let Err(error) = condition.program {
                out.push(FieldError::invalid(&path.index(i).child("expression"), condition.source, &error.to_string()));
            }
        }
    }

    /// Whether a webhook applies to the request.
    pub fn matches(&self, input: &AdmissionInput<'_>, budget: &Budget) -> Result<bool, ConditionError> {
        let policy = PolicyInput { namespace: &Json::Null, params: &Json::Null, variables: &[] };
        self.evaluate(&input.activation(policy, budget), budget)
    }

    /// Whether all conditions hold. One that is false wins over an error in another.
    pub fn evaluate<'a>(&'a self, activation: &Activation<'a>, budget: &Budget) -> Result<bool, ConditionError> {
        budget.renew(MATCH_CONDITIONS_COST);
        let mut result = Ok(true);
        for condition in &self.0 {
            match condition.run(|program| activation.test(program, budget)) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(error) if error.exhausts_budget() => return Err(error),
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }
}
