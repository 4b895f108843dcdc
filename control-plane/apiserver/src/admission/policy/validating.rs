//! Runs the validating policies.

use std::collections::BTreeMap;

use serde_json::json;

use super::compile::Validation;
use super::evaluation::{Evaluation, Meter};
use super::params::params;
use super::{Binding, INVALID, Policies, Policy};
use crate::admission::{Notes, Review};
use crate::budget::{Budget, OBJECT_COST};
use crate::cel::{self, Activation, ConditionError, Value};
use crate::error::ApiError;

const FAILURE_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";
const MAX_ANNOTATION_BYTES: usize = 10 * 1024;
/// How many failed validations of one evaluation are reported.
const MAX_FAILURES: usize = 64;
const MAX_MESSAGE_CHARS: usize = 5 * 1024;

/// What one evaluation found.
#[derive(Default)]
struct Findings {
    failures: Vec<Failure>,
    annotations: Vec<(String, String)>,
    /// The first error in an audit annotation. It denies the request whatever the binding's actions are.
    annotation_error: Option<ConditionError>,
}

struct Failure {
    /// The index of the validation.
    index: usize,
    message: String,
    reason: Option<String>,
}

impl Failure {
    fn of_error(index: usize, error: &ConditionError) -> Self {
        Self { index, message: error.to_string(), reason: None }
    }
}

impl Policies {
    /// Evaluates every binding, so that all warnings and annotations are collected, and returns the first denial.
    pub(in crate::admission) async fn validate(&self, review: &Review<'_>) -> Result<(), ApiError> {
        let (mut meter, mut denial, request) = (Meter::default(), None, review.attributes);
        for policy in &self.validating {
            let mut annotations: BTreeMap<String, Vec<String>> = BTreeMap::new();
            for (binding, version) in policy.matching(review)? {
                let mut deny = |reason: &str, why: &str| {
                    denial.get_or_insert_with(|| policy.denial(binding, request, reason, why));
                };
                let all_params = params(policy, binding, review).await.unwrap_or_else(|error| {
                    if !policy.ignores_failures {
                        deny(INVALID, &error.to_string());
                    }
                    Vec::new()
                });
                for params in all_params {
                    let evaluation = Evaluation::new(policy, review, version, &params).await?;
                    let ignores_failures = policy.ignores_failures;
                    let findings = meter.run(evaluation, move |e, budget| evaluate(e, ignores_failures, budget)).await;
                    for failure in &findings.failures {
                        report(policy, binding, failure, request.notes);
                        if binding.has_action("Deny") {
                            deny(failure.reason.as_deref().unwrap_or(INVALID), &failure.message);
                        }
                    }
                    if let Some(error) = findings.annotation_error.filter(|_| !ignores_failures) {
                        deny(INVALID, &error.to_string());
                    }
                    for (key, value) in findings.annotations {
                        let values = annotations.entry(key).or_default();
                        if values.len() < MAX_FAILURES && !values.contains(&value) {
                            values.push(value);
                        }
                    }
                }
            }
            for (key, values) in annotations {
                request.notes.annotate(format!("{}/{key}", policy.name), values.join(", "));
            }
        }
        denial.map_or(Ok(()), Err)
    }
}

impl Binding {
    fn has_action(&self, action: &str) -> bool {
        self.actions.iter().any(|own| own == action)
    }
}

/// Carries out the actions `Warn` and `Audit`.
fn report(policy: &Policy, binding: &Binding, failure: &Failure, notes: &Notes) {
    let (policy, name, message) = (&policy.name, &binding.name, &failure.message);
    if binding.has_action("Warn") {
        notes.warn(format!(
            "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{name}': {message}"
        ));
    }
    if binding.has_action("Audit") {
        let record = json!([{"message": message, "policy": policy, "binding": name,
            "expressionIndex": failure.index, "validationActions": binding.actions}]);
        notes.annotate(FAILURE_ANNOTATION.to_owned(), record.to_string());
    }
}

fn evaluate(evaluation: &Evaluation, ignores_failures: bool, budget: &Budget) -> Findings {
    let (compiled, activation) = (evaluation.compiled(), evaluation.activation(budget));
    let mut findings = Findings::default();
    match compiled.conditions.evaluate(&activation, budget) {
        Ok(true) => {}
        Ok(false) => return findings,
        Err(error) => {
            findings.failures.extend((!ignores_failures).then(|| Failure::of_error(0, &error)));
            return findings;
        }
    }
    budget.renew(OBJECT_COST);
    for (index, validation) in compiled.validations.iter().enumerate() {
        match validation.expression.run(|program| activation.test(program, budget)) {
            Ok(true) => {}
            Ok(false) => {
                let message = message(validation, &activation, budget);
                findings.failures.push(Failure { index, message, reason: validation.reason.clone() });
            }
            Err(error) => {
                findings.failures.extend((!ignores_failures).then(|| Failure::of_error(index, &error)));
                if error.exhausts_budget() {
                    return findings;
                }
            }
        }
        if findings.failures.len() == MAX_FAILURES {
            break;
        }
    }
    budget.renew(OBJECT_COST);
    for (key, expression) in &compiled.audit_annotations {
        match expression.run(|program| annotation(activation.evaluate(program, budget)?)) {
            Ok(value) => findings.annotations.extend(value.map(|value| (key.clone(), value))),
            Err(error) => _ = findings.annotation_error.get_or_insert(error),
        }
    }
    findings
}

fn message<'a>(validation: &'a Validation, activation: &Activation<'a>, budget: &Budget) -> String {
    let program = validation.message_expression.as_ref().and_then(|expression| expression.program.as_ref().ok());
    let computed = program.and_then(|program| activation.evaluate(program, budget).ok()?.as_message());
    computed.unwrap_or_else(|| match &validation.message {
        Some(message) => format!("{message:.MAX_MESSAGE_CHARS$}"),
        None => format!("failed expression: {:.MAX_MESSAGE_CHARS$}", validation.expression.source),
    })
}

fn annotation(value: Value<'_>) -> Result<Option<String>, cel::Error> {
    match value {
        Value::Null => Ok(None),
        Value::String(text) => {
            let text = text[..text.floor_char_boundary(MAX_ANNOTATION_BYTES)].trim();
            Ok((!text.is_empty()).then(|| text.to_owned()))
        }
        other => Err(cel::Error::Failed(format!("expected a string or null, got {}", other.type_name()))),
    }
}
