//! Refuses a conversion webhook until every member can call it. An older one would only relabel the objects.

use trellis_model::{AnyObject, Resource};

use super::{Plugin, Request};
use crate::error::ApiError;

pub(super) struct ConversionWebhooks;

impl Plugin for ConversionWebhooks {
    fn validate(&self, request: &Request<'_>, object: &AnyObject, _: &mut Vec<String>) -> Result<(), ApiError> {
        let AnyObject::CustomResourceDefinition(crd) = object else { return Ok(()) };
        let has_webhook = crd.spec.conversion.as_ref().is_some_and(|conversion| conversion.webhook.is_some());
        let needed = Resource::MutatingWebhookConfiguration.info().feature_level;
        let level = request.store.feature_level();
        if has_webhook && level < needed {
            return Err(ApiError::BadRequest(format!(
                "conversion webhooks need feature level {needed}, but the cluster is at level {level}: upgrade every \
                 control-plane member"
            )));
        }
        Ok(())
    }
}
