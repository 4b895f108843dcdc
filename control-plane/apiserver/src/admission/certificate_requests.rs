//! CertificateSigningRequests: records who asks and when a condition changed, and parses the request and the certificate.

use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_model::{AnyObject, FieldError, Typed as _};
use trellis_proto::pki::{self, PkiError, SigningRequest};

use super::{Plugin, Request};
use crate::certificates::{APPROVED, CLIENT_SIGNER, DENIED, conditions, issued};
use crate::clock::now_seconds;
use crate::error::ApiError;

pub(super) struct CertificateRequests;

impl Plugin for CertificateRequests {
    fn mutate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        let AnyObject::CertificateSigningRequest(new) = object else { return Ok(()) };
        if let Some(old) = request.old.and_then(CertificateSigningRequest::from_any) {
            set_times(old, new);
            return Ok(());
        }
        let user = request.caller.user_info();
        new.spec.username = Some(user.name);
        new.spec.uid = Some(user.uid).filter(|uid| !uid.is_empty());
        new.spec.groups = Some(user.groups);
        new.spec.extra = Some(user.extra).filter(|extra| !extra.is_empty());
        Ok(())
    }

    fn validate(&self, request: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        let AnyObject::CertificateSigningRequest(new) = object else { return Ok(()) };
        let invalid = |field: &'static str, error: PkiError| {
            let causes = vec![FieldError::invalid(&Path::new(field), "<PEM>", &error.to_string())];
            ApiError::Invalid { kind: object.kind(), name: object.name().to_owned(), causes }
        };
        if let Some(old) = request.old.and_then(CertificateSigningRequest::from_any) {
            let added = issued(new).filter(|_| issued(old).is_none());
            return added.map_or(Ok(()), pki::check_certificates).map_err(|error| invalid("status.certificate", error));
        }
        let parsed = SigningRequest::parse(&new.spec.request.0).map_err(|error| invalid("spec.request", error))?;
        let signer = &new.spec.signer_name;
        if signer == CLIENT_SIGNER && parsed.organizations.iter().any(|group| group == "system:masters") {
            let why = format!("use of {CLIENT_SIGNER} signer with system:masters group is not allowed");
            return Err(ApiError::forbidden(object.kind(), object.name(), why));
        }
        if signer != CLIENT_SIGNER && signer.starts_with("kubernetes.io/") {
            warnings
                .push(format!("spec.signerName: Trellis has no signer {signer:?}; it signs only for {CLIENT_SIGNER}"));
        }
        Ok(())
    }
}

/// Fills in the times that a client left out. The clean-up counts from them.
fn set_times(old: &CertificateSigningRequest, new: &mut CertificateSigningRequest) {
    let now = Time(Timestamp::from_second(now_seconds()).unwrap_or_default());
    for condition in new.status.iter_mut().flat_map(|status| status.conditions.iter_mut().flatten()) {
        let before = conditions(old).iter().find(|c| (&c.type_, &c.status) == (&condition.type_, &condition.status));
        let since = before.and_then(|before| before.last_transition_time.clone());
        condition.last_transition_time.get_or_insert_with(|| since.unwrap_or_else(|| now.clone()));
        // A signer that sends a decision back without its times has not changed it.
        let decided = before.filter(|before| matches!(&*before.type_, APPROVED | DENIED));
        let updated = decided.and_then(|before| before.last_update_time.clone());
        condition.last_update_time.get_or_insert_with(|| updated.unwrap_or_else(|| now.clone()));
    }
}
