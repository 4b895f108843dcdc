//! Who may approve and sign a CertificateSigningRequest. Besides the subresource, each needs a verb on the request's signer.

use trellis_model::k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use trellis_model::rbac::{Access, ResourceAccess};
use trellis_model::{Resource, Typed as _};

use super::user::Grant;
use super::{Auth, Caller};
use crate::certificates::{APPROVED, DENIED, conditions};
use crate::error::ApiError;

impl Auth {
    /// Refuses a change to the status of a request by a caller without `approve` or `sign` on its signer.
    pub(super) fn check_signer(
        &self,
        caller: &Caller,
        old: &CertificateSigningRequest,
        new: &CertificateSigningRequest,
    ) -> Result<(), ApiError> {
        let grant = if let Caller::User(user) = caller { user.grant.as_deref() } else { None };
        let is_approval = matches!(grant, Some(Grant::Resource { subresource, .. }) if subresource == "approval");
        let decisions = |request| conditions(request).iter().filter(|c| c.type_ == APPROVED || c.type_ == DENIED);
        let certificate = |request: &CertificateSigningRequest| request.status.as_ref()?.certificate.clone();
        let approves = is_approval || !decisions(old).eq(decisions(new));
        let signs = certificate(old) != certificate(new) || (!is_approval && conditions(old) != conditions(new));

        let signer = &old.spec.signer_name;
        let whole_domain = format!("{}/*", signer.split('/').next().unwrap_or_default());
        let group = CertificateSigningRequest::RESOURCE.group();
        for verb in [approves.then_some("approve"), signs.then_some("sign")].into_iter().flatten() {
            let allows = |name: &str| {
                let access = ResourceAccess { verb, group, resource: "signers", name, ..ResourceAccess::default() };
                self.decide_locally(caller, &Access::Resource(access)).is_some()
            };
            if !allows(signer) && !allows(&whole_domain) {
                tracing::warn!(%caller, verb, signer, "refused");
                let why = format!("user not permitted to {verb} requests with signerName {signer:?}");
                let name = old.metadata.name.as_deref().unwrap_or_default();
                return Err(ApiError::forbidden(Resource::CertificateSigningRequest, name, why));
            }
        }
        Ok(())
    }
}
