//! Verifying peers against a pinned CA, or against CAs that can change while listeners and clients are in use.

use std::sync::{Arc, LazyLock};

use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{ClientAuth, TlsError, blamed_on_the_clock, install_crypto, roots};
use crate::pki::hex;

/// The verifiers of one bundle of CAs.
#[derive(Debug, Clone)]
pub(crate) struct Trust {
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Trust {
    pub(crate) fn new(bundle: &str) -> Result<Self, TlsError> {
        install_crypto();
        let roots = roots(bundle)?;
        let unusable = |error: rustls::server::VerifierBuilderError| TlsError::Verifier(error.to_string());
        let servers = WebPkiServerVerifier::builder(Arc::clone(&roots)).build().map_err(unusable)?;
        let clients = WebPkiClientVerifier::builder(roots).build().map_err(unusable)?;
        Ok(Self { servers, clients })
    }

    /// Whether one of the CAs signed the certificate, even if it has expired since.
    pub(crate) fn has_issued(&self, der: &[u8]) -> bool {
        let Ok((_, parsed)) = X509Certificate::from_der(der) else { return false };
        let seconds = u64::try_from(parsed.validity().not_before.timestamp()).unwrap_or(0);
        let start = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
        self.clients.verify_client_cert(&CertificateDer::from(der), &[], start).is_ok()
    }
}

/// Which servers a client accepts.
#[derive(Debug)]
pub(super) enum Servers {
    /// Those of the CAs that are trusted now.
    Trusted(watch::Receiver<Trust>),
    /// Those whose chain holds the CA with this SHA-256 fingerprint, and verifies against it.
    Pinned(String),
}

fn pinned_verifier(fingerprint: &str, chain: &[CertificateDer<'_>]) -> Result<Arc<WebPkiServerVerifier>, Error> {
    let ca = chain.iter().find(|c| hex(&Sha256::digest(c)) == fingerprint).ok_or_else(|| {
        Error::General(format!(
            "the server's CA is not the one the join token pins (sha256 {fingerprint}): wrong cluster or address, a \
             token from before a CA rotation, or an intercepted connection"
        ))
    })?;
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone().into_owned())?;
    WebPkiServerVerifier::builder(Arc::new(roots)).build().map_err(|e| Error::General(e.to_string()))
}

static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| crypto::ring::default_provider().signature_verification_algorithms);

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self {
            Self::Trusted(trust) => {
                let verifier = Arc::clone(&trust.borrow().servers);
                verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
            }
            Self::Pinned(fingerprint) => pinned_verifier(fingerprint, intermediates)?
                .verify_server_cert(end_entity, &[], server_name, ocsp_response, now)
                .map_err(|error| blamed_on_the_clock(&error).map_or(error, Error::General)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, cert, dss, &ALGORITHMS)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, cert, dss, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

/// Accepts the clients of the CAs that are trusted now.
#[derive(Debug)]
pub(super) struct Clients {
    pub trust: watch::Receiver<Trust>,
    pub auth: ClientAuth,
}

impl Clients {
    fn current(&self) -> Arc<dyn ClientCertVerifier> {
        Arc::clone(&self.trust.borrow().clients)
    }
}

impl ClientCertVerifier for Clients {
    fn client_auth_mandatory(&self) -> bool {
        self.auth == ClientAuth::Required
    }

    /// None, because a borrowed list could not change. A client then sends the certificate that it has.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    /// Client certificates are signed by a CA directly.
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.current().verify_client_cert(end_entity, &[], now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current().verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current().verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.current().supported_verify_schemes()
    }
}
