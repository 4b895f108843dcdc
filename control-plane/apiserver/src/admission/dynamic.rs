//! Admission that is configured through the API: policies and webhooks.

use std::sync::Arc;

use trellis_model::{Resource, Subresource};

use super::policy::{self, Policies};
use super::webhook::Webhooks;
use super::{Attributes, Payload, Review, expressions};
use crate::error::ApiError;
use trellis_store::{Derived, Store, Versioned};

const GROUP: &str = "admissionregistration.k8s.io";

/// All policies and webhooks as of one revision.
#[derive(Debug)]
pub(crate) struct Hooks {
    policies: Policies,
    webhooks: Webhooks,
}

impl Hooks {
    pub(super) fn of(store: Store) -> Derived<Self> {
        let kinds = [Resource::MutatingWebhookConfiguration, Resource::ValidatingWebhookConfiguration];
        Derived::new(store, &[&kinds[..], &policy::KINDS].concat(), Self::new)
    }

    fn new(lists: Vec<Vec<Arc<Versioned>>>) -> Self {
        Self { policies: Policies::new(&lists[2..]), webhooks: Webhooks::new(&lists[0], &lists[1]) }
    }

    /// Whether the rules of any of them can match the request. If not, admission needs no [`Review`].
    pub(super) fn may_match(&self, request: &Attributes<'_>) -> bool {
        (is_subject_to_webhooks(request) && self.webhooks.may_match(request))
            || self.policies.may_match(request)
            || expressions::applies_to(request)
    }

    /// Runs all mutators. If they change the object, the built-in plugins and those that ask for it run once more.
    pub async fn mutate(&self, review: &mut Review<'_>) -> Result<(), ApiError> {
        self.mutate_once(review).await?;
        if review.changes == 0 {
            return Ok(());
        }
        reinvoke_plugins(review)?;
        review.round = 1;
        self.mutate_once(review).await
    }

    async fn mutate_once(&self, review: &mut Review<'_>) -> Result<(), ApiError> {
        self.policies.mutate(review).await?;
        if is_subject_to_webhooks(review.attributes) {
            self.webhooks.mutate(review).await?;
        }
        Ok(())
    }

    pub async fn validate(&self, review: &Review<'_>) -> Result<(), ApiError> {
        expressions::check(review).await?;
        self.policies.validate(review).await?;
        if is_subject_to_webhooks(review.attributes) {
            self.webhooks.validate(review).await?;
        }
        Ok(())
    }
}

/// No webhook can keep its own configuration from being repaired or deleted.
fn is_subject_to_webhooks(request: &Attributes<'_>) -> bool {
    request.kind.group() != GROUP
}

/// Completes what mutators have added, such as a container that needs the ServiceAccount's token.
fn reinvoke_plugins(review: &mut Review<'_>) -> Result<(), ApiError> {
    let Some(mut object) = review.object.typed().cloned() else { return Ok(()) };
    let Attributes { caller, kind, subresource, .. } = *review.attributes;
    let part = kind.info().subresources.iter().copied().find(|part| part.name() == subresource);
    let plugins =
        review.context.admission().mutate(caller, review.old(), &mut object, part.unwrap_or(Subresource::Main));
    plugins.map_err(|rejection| rejection.error)?;
    if review.object.typed() != Some(&object) {
        review.object = Payload::owned(object);
        review.changes += 1;
    }
    Ok(())
}
