//! Refuses ambiguous IP addresses and CIDRs that a client adds to an object.

use trellis_model::validate::ambiguous_addresses;
use trellis_model::{AnyObject, Resource};

use super::{Plugin, Request};
use crate::auth::Caller;
use crate::error::ApiError;

pub(super) struct StrictAddresses;

impl Plugin for StrictAddresses {
    fn validate(&self, request: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        // Controllers and restores copy from objects that may predate the rule.
        if matches!(request.caller, Caller::System(_)) {
            return Ok(());
        }
        let causes = ambiguous_addresses(object, request.old);
        if causes.is_empty() {
            return Ok(());
        }
        // So do operators, which must be able to replace their Pods.
        if object.kind() == Resource::Pod && object.meta().owner_references.is_some() {
            warnings.extend(causes.iter().map(ToString::to_string));
            return Ok(());
        }
        Err(ApiError::Invalid { kind: object.kind(), name: object.name().to_owned(), causes })
    }
}
