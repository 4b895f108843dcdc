//! The state of a CertificateSigningRequest, for admission, the signer and the clean-up.

use trellis_model::k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition,
};

/// The signer of users' client certificates, and the only one that Trellis implements.
pub const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// The condition that lets the signer issue the certificate.
pub const APPROVED: &str = "Approved";
/// The condition of a request that an approver has refused.
pub const DENIED: &str = "Denied";
/// The condition of a request that its signer cannot sign.
pub const FAILED: &str = "Failed";

/// Its conditions; empty without a status.
pub fn conditions(request: &CertificateSigningRequest) -> &[CertificateSigningRequestCondition] {
    request.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

/// The condition of this type, if it is true.
pub fn condition<'a>(
    request: &'a CertificateSigningRequest,
    name: &str,
) -> Option<&'a CertificateSigningRequestCondition> {
    conditions(request).iter().find(|condition| condition.type_ == name && condition.status == "True")
}

/// The PEM of the certificate, once it has been issued.
pub fn issued(request: &CertificateSigningRequest) -> Option<&[u8]> {
    let certificate = request.status.as_ref()?.certificate.as_ref()?;
    Some(certificate.0.as_slice()).filter(|pem| !pem.is_empty())
}
