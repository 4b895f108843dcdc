//! Compiles the schemas and expressions in an object that is being written, and refuses it if that fails.
//!
//! This is not a [`Plugin`](super::Plugin), because it waits for another thread.

use k8s_openapi::api::admissionregistration::v1::MatchCondition;
use trellis_model::field::Path;
use trellis_model::{AnyObject, FieldError, Resource};

use super::{Attributes, Operation, Review, policy};
use crate::cel::MatchConditions;
use crate::error::ApiError;
use crate::pattern::Compiler;
use crate::{background, crd};

const MAX_CAUSES: usize = 100;

pub(super) fn applies_to(request: &Attributes<'_>) -> bool {
    let has_expressions = policy::KINDS.contains(&request.kind)
        || matches!(
            request.kind,
            Resource::CustomResourceDefinition
                | Resource::MutatingWebhookConfiguration
                | Resource::ValidatingWebhookConfiguration
        );
    has_expressions
        && request.subresource.is_empty()
        && matches!(request.operation, Operation::Create | Operation::Update)
}

pub(super) async fn check(review: &Review<'_>) -> Result<(), ApiError> {
    let Some(object) = review.object.typed().filter(|_| applies_to(review.attributes)) else { return Ok(()) };
    let old = review.old();
    policy::authorize_params(review.context, review.attributes.caller, object, old).await?;
    let mut causes = match (object, old) {
        (AnyObject::CustomResourceDefinition(new), Some(AnyObject::CustomResourceDefinition(old))) => {
            if new.spec == old.spec { Vec::new() } else { crd::check_change(new, Some(old)).await }
        }
        (AnyObject::CustomResourceDefinition(new), _) => crd::check_change(new, None).await,
        _ => {
            let object = object.clone();
            background::run(move || [policy::compile_errors(&object), condition_errors(&object)].concat()).await
        }
    };
    if causes.is_empty() {
        return Ok(());
    }
    causes.truncate(MAX_CAUSES);
    Err(ApiError::Invalid { kind: object.kind(), name: object.name().to_owned(), causes })
}

/// The errors in the match conditions of a webhook configuration.
fn condition_errors(object: &AnyObject) -> Vec<FieldError> {
    let webhooks: Vec<&Option<Vec<MatchCondition>>> = match object {
        AnyObject::MutatingWebhookConfiguration(c) => {
            c.webhooks.iter().flatten().map(|w| &w.match_conditions).collect()
        }
        AnyObject::ValidatingWebhookConfiguration(c) => {
            c.webhooks.iter().flatten().map(|w| &w.match_conditions).collect()
        }
        _ => Vec::new(),
    };
    let (mut compiler, mut errors) = (Compiler::for_request(), Vec::new());
    for (i, conditions) in webhooks.into_iter().enumerate() {
        let path = Path::new("webhooks").index(i).child("matchConditions");
        MatchConditions::check(conditions.as_deref().unwrap_or_default(), &path, &mut compiler, &mut errors);
    }
    errors
}
