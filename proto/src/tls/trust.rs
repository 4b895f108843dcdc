//! Verifying peers against CAs that can change while listeners and clients are in use.

use std::sync::Arc;

use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use tokio::sync::watch;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{ClientAuth, TlsError, install_crypto, roots};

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

/// Accepts the servers of the CAs that are trusted now.
#[derive(Debug)]
pub(super) struct Servers(pub watch::Receiver<Trust>);

impl Servers {
    fn current(&self) -> Arc<WebPkiServerVerifier> {
        Arc::clone(&self.0.borrow().servers)
    }
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.current().verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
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
