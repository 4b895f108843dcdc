//! Admission webhooks. Mutating ones are called in the order of their configurations' names, validating ones concurrently.

mod config;
mod patch;
mod protocol;

use std::sync::Arc;

use serde_json::json;
use trellis_model::patch::json_patch;

use super::{Attributes, Review, Version, View};
use crate::error::{ApiError, Denial};
use config::Webhook;
use protocol::{Failure, Phase, Response};
use trellis_store::Versioned;

#[derive(Debug)]
pub(super) struct Webhooks {
    mutating: Vec<Webhook>,
    validating: Vec<Webhook>,
}

impl Webhooks {
    /// Takes the stored configurations of both kinds, in key order.
    pub fn new(mutating: &[Arc<Versioned>], validating: &[Arc<Versioned>]) -> Self {
        let read = |list: &[Arc<Versioned>]| list.iter().flat_map(|stored| config::read(stored)).collect();
        Self { mutating: read(mutating), validating: read(validating) }
    }

    pub(crate) fn may_match(&self, request: &Attributes<'_>) -> bool {
        self.mutating.iter().chain(&self.validating).any(|webhook| webhook.matcher.may_match(request))
    }

    pub async fn mutate(&self, review: &mut Review<'_>) -> Result<(), ApiError> {
        for (index, webhook) in self.mutating.iter().enumerate() {
            if !review.is_due(&webhook.id) {
                continue;
            }
            let Some((version, view)) = select(webhook, review).await? else { continue };
            let position = format!("round_{}_index_{index}", review.round);
            let response = call(webhook, review, &view, Phase::Mutating, &position).await?;
            let mutated = match response.and_then(|response| response.patch) {
                Some(patch) => {
                    let unusable = |why: &dyn std::fmt::Display| {
                        Denial::internal(format!("cannot apply the patch of webhook {:?}: {why}", webhook.name))
                    };
                    if view.object.is_null() {
                        return Err(unusable(&"this operation has no object to change").into());
                    }
                    let mut object = Arc::unwrap_or_clone(view.object);
                    json_patch(&mut object, &patch).map_err(|error| unusable(&error))?;
                    review.set_object(version, object).await.map_err(|error| unusable(&error))?
                }
                None => false,
            };
            review.invoked(&webhook.id, webhook.reinvoke);
            let record = json!({"configuration": webhook.configuration, "webhook": webhook.name, "mutated": mutated});
            review
                .attributes
                .notes
                .annotate(format!("mutation.webhook.admission.k8s.io/{position}"), record.to_string());
        }
        Ok(())
    }

    pub async fn validate(&self, review: &Review<'_>) -> Result<(), ApiError> {
        let mut selected = Vec::new();
        for webhook in &self.validating {
            if let Some((_, view)) = select(webhook, review).await? {
                selected.push((webhook, view, format!("round_0_index_{}", selected.len())));
            }
        }
        let mut calls = Vec::with_capacity(selected.len());
        for (webhook, view, position) in &selected {
            calls.push(call(webhook, review, view, Phase::Validating, position));
        }
        // Every webhook is heard, so that the error does not depend on which one is fastest.
        futures::future::join_all(calls).await.into_iter().try_for_each(|result| result.map(drop))
    }
}

/// The request as the webhook wants to see it, if the webhook applies to it.
async fn select(webhook: &Webhook, review: &Review<'_>) -> Result<Option<(Version, View)>, ApiError> {
    let Some(version) = review.matches(&webhook.matcher)? else { return Ok(None) };
    let view = review.view(version).await?;
    match webhook.conditions.hold(review, &view).await {
        Ok(matches) => Ok(matches.then_some((version, view))),
        Err(_) if webhook.fails_open => Ok(None),
        Err(error) => {
            let why = format!("admission webhook {:?} has a failing match condition: {error}", webhook.name);
            Err(ApiError::forbidden(review.attributes.kind, review.attributes.name, why))
        }
    }
}

/// The response of a webhook that allows the request. `None` if the call failed and its policy is to ignore that.
async fn call(
    webhook: &Webhook,
    review: &Review<'_>,
    view: &View,
    phase: Phase,
    position: &str,
) -> Result<Option<Response>, ApiError> {
    let (name, notes) = (&webhook.name, review.attributes.notes);
    if review.attributes.dry_run && webhook.has_side_effects {
        return Err(ApiError::BadRequest(format!("admission webhook {name:?} does not support dry run")));
    }
    let mut response = match protocol::exchange(review.context.admission(), webhook, view, phase).await {
        Ok(response) => response,
        Err(failure) if webhook.fails_open => {
            webhook.log_ignored(&failure);
            notes.annotate(format!("failed-open.{}.webhook.admission.k8s.io/{position}", phase.name()), name.clone());
            return Ok(None);
        }
        Err(failure) => return Err(failed(webhook, &failure)),
    };
    for warning in std::mem::take(&mut response.warnings) {
        notes.warn(warning);
    }
    for (key, value) in std::mem::take(&mut response.annotations) {
        notes.annotate(format!("{name}/{key}"), value);
    }
    match response.denial.take() {
        Some(denial) => Err(denial.into()),
        None => Ok(Some(response)),
    }
}

fn failed(webhook: &Webhook, failure: &Failure) -> ApiError {
    Denial::internal(format!("failed calling webhook {:?}: {failure}", webhook.name)).into()
}
