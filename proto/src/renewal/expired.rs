//! Renewal of a node's certificate that TLS no longer accepts, as after months without power.
//!
//! The daemon connects without a client certificate, so the expired one never authenticates a connection. It sends that
//! certificate with a request for the same key. The reply is useless to anybody who does not hold the key.

use std::sync::Arc;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject};
use rustls::server::WebPkiClientVerifier;
use tonic::Status;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::api::certificates_client::CertificatesClient;
use crate::api::cluster_client::ClusterClient;
use crate::api::{RenewCertificateRequest, RenewExpiredRequest};
use crate::client::Connection;
use crate::identity::Identity;
use crate::pki::{self, PkiError};
use crate::status::refused_by_tls;
use crate::tls::{Credentials, install_crypto};

/// The annotation in which an agent publishes the [`Validity`] of its machine's certificates: a JSON object with the
/// keys `agent`, `netd` and, on a member, `member`.
pub const VALIDITY_ANNOTATION: &str = "trellis.dev/certificates";

/// When a certificate is valid, in Unix seconds. Both ends are included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Validity {
    /// The first second.
    pub not_before: i64,
    /// The last second.
    pub not_after: i64,
}

impl Validity {
    /// From its first and last second.
    #[must_use]
    pub fn new(not_before: i64, not_after: i64) -> Self {
        Self { not_before, not_after }
    }

    /// `None` if the bytes are no certificate.
    #[must_use]
    pub fn of_der(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let validity = certificate.validity();
        Some(Self::new(validity.not_before.timestamp(), validity.not_after.timestamp()))
    }

    /// One for each certificate in the text.
    #[must_use]
    pub fn of_pem(pem: &str) -> Vec<Self> {
        CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().filter_map(|der| Self::of_der(&der)).collect()
    }
}

pub(super) fn is_valid_now(credentials: &Credentials) -> bool {
    let now = UnixTime::now().as_secs().cast_signed();
    let validity = Validity::of_der(&credentials.certificate_der());
    validity.is_some_and(|validity| (validity.not_before..=validity.not_after).contains(&now))
}

/// Asks the control plane to sign the request of an agent or netd, whether or not its certificate is still valid.
pub(super) async fn ask_as_node(
    connection: &Connection,
    credentials: &Credentials,
    csr: String,
) -> Result<String, Status> {
    if is_valid_now(credentials) {
        let request = RenewCertificateRequest { csr: csr.clone() };
        let call = connection.call(|chan| {
            let request = request.clone();
            async move { ClusterClient::new(chan).renew_certificate(request).await }
        });
        match call.await {
            // It has expired by the members' clocks.
            Err(status) if refused_by_tls(&status) => {}
            reply => return Ok(reply?.into_inner().certificate),
        }
    }
    let request = RenewExpiredRequest { certificate: credentials.certificate_der().into(), csr };
    let anonymous = connection.without_certificate();
    let call = anonymous.call(|chan| {
        let request = request.clone();
        async move { CertificatesClient::new(chan).renew_expired(request).await }
    });
    Ok(call.await?.into_inner().certificate)
}

/// Why a request does not prove that its sender is a node's daemon.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProofError {
    /// Not a certificate.
    #[error("the certificate is malformed")]
    Malformed,
    /// Another cluster's, or from before a rotation of the CA.
    #[error("the certificate was not signed by this cluster's CA")]
    UnknownIssuer,
    /// An administrator's, user's or member's.
    #[error("only a node agent or netd can renew an expired certificate")]
    NotANode,
    /// The request is malformed, or not signed by its key.
    #[error(transparent)]
    Request(#[from] PkiError),
    /// The sender does not hold the certificate's key.
    #[error("the certificate request is for another key than the certificate")]
    OtherKey,
}

/// An agent or netd that holds the key of a certificate which was valid once.
#[derive(Debug)]
#[non_exhaustive]
pub struct KeyHolder {
    /// The certificate's subject.
    pub identity: Identity,
    /// As [`pki::request_key`] has it.
    pub key: String,
    /// Of the old certificate.
    pub validity: Validity,
}

impl KeyHolder {
    /// Checks everything about a request but the time, and whether the node still belongs to the cluster.
    ///
    /// # Errors
    /// [`ProofError`].
    pub fn verify(request: &RenewExpiredRequest, trusted_cas_pem: &str) -> Result<Self, ProofError> {
        let certificate = CertificateDer::from(&*request.certificate);
        let validity = Validity::of_der(&certificate).ok_or(ProofError::Malformed)?;
        if !was_valid(&certificate, validity, trusted_cas_pem) {
            return Err(ProofError::UnknownIssuer);
        }
        let Ok(identity @ (Identity::Agent(_) | Identity::Netd(_))) = Identity::from_der(&certificate) else {
            return Err(ProofError::NotANode);
        };
        // This verifies the request's signature.
        pki::request_subject(&request.csr)?;
        let key = pki::request_key(&request.csr)?;
        if pki::certificate_key(&certificate).as_ref() != Some(&key) {
            return Err(ProofError::OtherKey);
        }
        Ok(Self { identity, key, validity })
    }
}

/// Whether TLS would have accepted the certificate in its last second.
fn was_valid(certificate: &CertificateDer<'_>, validity: Validity, trusted_cas_pem: &str) -> bool {
    install_crypto();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(trusted_cas_pem.as_bytes()).flatten());
    let then = UnixTime::since_unix_epoch(Duration::from_secs(validity.not_after.try_into().unwrap_or(0)));
    let verifier = WebPkiClientVerifier::builder(Arc::new(roots)).build();
    verifier.is_ok_and(|verifier| verifier.verify_client_cert(certificate, &[], then).is_ok())
}
