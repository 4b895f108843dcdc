//! Trusting a registry's private CA or self-signed certificate in addition to the system's roots.

use std::{path::Path, sync::Arc};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use rustls_platform_verifier::Verifier;

/// A client configuration that also trusts the certificates in a PEM file.
pub(crate) fn trusting(file: &Path) -> Result<ClientConfig, String> {
    let failed = |why: &dyn std::fmt::Display| format!("ca_file {}: {why}", file.display());
    let trusted = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let trusted = trusted.map_err(|e| failed(&e))?;
    if trusted.is_empty() {
        return Err(failed(&"no PEM certificate found"));
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let chains = Verifier::new_with_extra_roots(trusted.clone(), Arc::clone(&provider)).map_err(|e| failed(&e))?;
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|e| failed(&e))?.dangerous();
    Ok(builder.with_custom_certificate_verifier(Arc::new(AllowSelfSigned { chains, trusted })).with_no_client_auth())
}

/// `openssl req -x509` marks a self-signed certificate as a CA, and webpki refuses a CA as a server's certificate.
/// This accepts it if it is, byte for byte, one of the trusted ones.
#[derive(Debug)]
struct AllowSelfSigned {
    chains: Verifier,
    trusted: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for AllowSelfSigned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_trusted = self.trusted.iter().any(|trusted| trusted.as_ref() == certificate.as_ref());
        match self.chains.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // rustls has no variant for that refusal. webpki checks the validity period before it, and the name after.
            Err(Error::InvalidCertificate(CertificateError::Other(_))) if is_trusted => {
                rustls::client::verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
