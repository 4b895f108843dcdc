//! Runs the mutating policies.

use std::sync::Arc;

use serde_json::Value;

use super::evaluation::{Evaluation, Meter};
use super::params::params;
use super::patch::{self, PatchError};
use super::{Binding, INVALID, Policies, Policy};
use crate::admission::{Operation, Review, Version};
use crate::budget::{Budget, OBJECT_COST};
use crate::cel::ConditionError;
use crate::error::ApiError;

/// Why a mutation was not applied. The policy's `failurePolicy` decides what follows.
#[derive(Debug, thiserror::Error)]
enum MutationError {
    #[error(transparent)]
    Expression(#[from] ConditionError),
    #[error(transparent)]
    Patch(#[from] PatchError),
}

/// A policy with one of its bindings and one value of `params`.
struct Invocation<'i> {
    policy: &'i Arc<Policy>,
    binding: &'i Binding,
    version: Version,
    params: Arc<Value>,
}

impl Policies {
    /// One round of all policies, in the order of their names.
    pub(in crate::admission) async fn mutate(&self, review: &mut Review<'_>) -> Result<(), ApiError> {
        if review.attributes.operation == Operation::Delete {
            return Ok(());
        }
        // Rules and selectors see the object as it was before the round, as in Kubernetes.
        let mut invocations = Vec::new();
        for policy in &self.mutating {
            for (binding, version) in policy.matching(review)? {
                match params(policy, binding, review).await {
                    Ok(all) => invocations.extend(all.into_iter().map(|params| Invocation {
                        policy,
                        binding,
                        version,
                        params,
                    })),
                    Err(error) => policy.fail(binding, review, &error.to_string())?,
                }
            }
        }
        let mut meter = Meter::default();
        for invocation in invocations {
            invocation.run(review, &mut meter).await?;
        }
        Ok(())
    }
}

impl Policy {
    fn fail(&self, binding: &Binding, review: &Review<'_>, why: &str) -> Result<(), ApiError> {
        if self.ignores_failures { Ok(()) } else { Err(self.denial(binding, review.attributes, INVALID, why)) }
    }
}

impl Invocation<'_> {
    async fn run(&self, review: &mut Review<'_>, meter: &mut Meter) -> Result<(), ApiError> {
        let Self { policy, binding, version, ref params } = *self;
        let key = format!("policy {} {} {}", policy.name, binding.name, params["metadata"]["uid"]);
        if !review.is_due(&key) {
            return Ok(());
        }
        let evaluation = Evaluation::new(policy, review, version, params).await?;
        let conditions =
            |e: &Evaluation, budget: &Budget| e.compiled().conditions.evaluate(&e.activation(budget), budget);
        match meter.run(evaluation, conditions).await {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(error) => return policy.fail(binding, review, &error.to_string()),
        }
        for index in 0..policy.compiled().mutations.len() {
            let evaluation = Evaluation::new(policy, review, version, params).await?;
            let why = match meter.run(evaluation, move |e, budget| mutated(e, index, version, budget)).await {
                Ok(object) => match review.set_object(version, object).await {
                    Ok(_) => continue,
                    Err(error) => error.to_string(),
                },
                Err(error) => error.to_string(),
            };
            policy.fail(binding, review, &why)?;
        }
        review.invoked(&key, policy.spec.wants_reinvocation());
        Ok(())
    }
}

/// The object after one mutation.
fn mutated(evaluation: &Evaluation, index: usize, version: Version, budget: &Budget) -> Result<Value, MutationError> {
    let ((patch_type, expression), activation) =
        (&evaluation.compiled().mutations[index], evaluation.activation(budget));
    budget.renew(OBJECT_COST);
    let patch = expression.run(|program| activation.evaluate(program, budget)?.to_json(budget))?;
    Ok(patch::apply(*patch_type, &patch, &evaluation.view.object, version, budget)?)
}
