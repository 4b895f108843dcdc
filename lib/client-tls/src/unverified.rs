//! Accepts any server.

use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme, client::danger as verify, pki_types as pki};

/// For asking whether an application answers, not who it is.
pub fn unverified() -> Result<ClientConfig, crate::Error> {
    crate::config(AnyCertificate)
}

#[derive(Debug)]
struct AnyCertificate;

impl verify::ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &pki::CertificateDer<'_>,
        _: &[pki::CertificateDer<'_>],
        _: &pki::ServerName<'_>,
        _: &[u8],
        _: pki::UnixTime,
    ) -> Result<verify::ServerCertVerified, rustls::Error> {
        Ok(verify::ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &pki::CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<verify::HandshakeSignatureValid, rustls::Error> {
        Ok(verify::HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &pki::CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<verify::HandshakeSignatureValid, rustls::Error> {
        Ok(verify::HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        rustls::crypto::ring::default_provider().signature_verification_algorithms.supported_schemes()
    }
}
