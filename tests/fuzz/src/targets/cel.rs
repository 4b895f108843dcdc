//! CEL expressions, from their source to their value.

use serde_json::{Value as Json, json};
use trellis_expressions::budget::Budget;
use trellis_expressions::cel::admission::{PolicyInput, environment};
use trellis_expressions::cel::{AdmissionInput, Authorizer, Decision, Type};
use trellis_expressions::pattern::Compiler;
use trellis_model::rbac::Access;

struct DenyAll;

impl Authorizer for DenyAll {
    fn check(&self, _: Option<(&str, &str)>, _: &Access<'_>) -> Decision {
        Decision { allowed: false, reason: String::new() }
    }
}

/// An expression that was accepted with type checks has the same value when it is loaded without them.
pub fn expression(data: &[u8]) {
    let Ok(source) = std::str::from_utf8(data) else { return };
    let stored = evaluate(Compiler::for_stored(), source);
    if let Some(checked) = evaluate(Compiler::for_request(), source) {
        assert_eq!(stored, Some(checked));
    }
}

fn evaluate(mut compiler: Compiler, source: &str) -> Option<Json> {
    let program =
        environment(&Type::Dyn, None).with_object_literals().compile(source, &Type::Dyn, &mut compiler).ok()?;
    let object = json!({"n": 3, "s": "héllo", "list": [1, 2, 3], "map": {"a": 1, "b": 2}, "x-y": 1, "namespace": "ns"});
    let request = json!({"resource": {"group": "apps", "resource": "deployments"}, "namespace": "ns", "name": "web"});
    let input = AdmissionInput { object: &object, old_object: &Json::Null, request: &request, authorizer: &DenyAll };
    let budget = Budget::default();
    let activation =
        input.activation(PolicyInput { namespace: &Json::Null, params: &Json::Null, variables: &[] }, &budget);
    activation.evaluate(&program, &budget).and_then(|value| value.to_json(&budget)).ok()
}
