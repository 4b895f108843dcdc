//! Certificate requests (PKCS #10) and certificates that other software has written.

use rcgen::SubjectPublicKeyInfo;
use x509_parser::error::X509Error;
use x509_parser::pem::{Pem, parse_x509_pem};
use x509_parser::prelude::{FromDer, X509CertificationRequest};
use x509_parser::x509::AttributeTypeAndValue;

use super::{PkiError, malformed};

const REQUEST: &str = "the certificate request";
const SUPPORTED_KEYS: &str = "RSA with 2048 to 8192 bits, ECDSA on P-256 or P-384, or Ed25519";

/// A request that is signed by its own key. Its extensions are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SigningRequest {
    /// The subject's common names.
    pub common_names: Vec<String>,
    /// The subject's organizations, which Kubernetes reads as groups.
    pub organizations: Vec<String>,
    public_key_der: Vec<u8>,
}

impl SigningRequest {
    /// Reads the first PEM block and verifies its signature.
    ///
    /// # Errors
    /// [`PkiError::Malformed`].
    pub fn parse(pem: &[u8]) -> Result<Self, PkiError> {
        let block = parse_x509_pem(pem).ok().map(|(_, block)| block);
        let block = block.filter(|block| block.label == "CERTIFICATE REQUEST");
        let block = block.ok_or_else(|| malformed(REQUEST, "expected a PEM block of type CERTIFICATE REQUEST"))?;
        let (_, request) = X509CertificationRequest::from_der(&block.contents).map_err(|e| malformed(REQUEST, e))?;
        request.verify_signature().map_err(|error| match error {
            X509Error::SignatureUnsupportedAlgorithm => malformed(REQUEST, format!("its key must be {SUPPORTED_KEYS}")),
            _ => malformed(REQUEST, format!("its signature is wrong, or its key is not {SUPPORTED_KEYS}")),
        })?;
        let info = &request.certification_request_info;
        Ok(Self {
            common_names: texts(info.subject.iter_common_name())?,
            organizations: texts(info.subject.iter_organization())?,
            public_key_der: info.subject_pki.raw.to_vec(),
        })
    }

    pub(super) fn public_key(&self) -> Result<SubjectPublicKeyInfo, PkiError> {
        SubjectPublicKeyInfo::from_der(&self.public_key_der)
            .map_err(|_| malformed(REQUEST, format!("its key must be {SUPPORTED_KEYS}")))
    }
}

fn texts<'a>(attributes: impl Iterator<Item = &'a AttributeTypeAndValue<'a>>) -> Result<Vec<String>, PkiError> {
    let texts = attributes.map(|attribute| attribute.as_str().map(str::to_owned));
    texts.collect::<Result<_, _>>().map_err(|_| malformed(REQUEST, "a name in its subject is not UTF-8"))
}

/// Checks that `pem` has at least one PEM block, and that each is a certificate. Signatures are not verified.
///
/// # Errors
/// [`PkiError::Malformed`].
pub fn check_certificates(pem: &[u8]) -> Result<(), PkiError> {
    const WHAT: &str = "the certificate";
    let mut count = 0;
    for block in Pem::iter_from_buffer(pem) {
        let block = block.map_err(|error| malformed(WHAT, error))?;
        if block.label != "CERTIFICATE" {
            return Err(malformed(WHAT, "only PEM blocks of type CERTIFICATE are allowed"));
        }
        block.parse_x509().map_err(|error| malformed(WHAT, error))?;
        count += 1;
    }
    if count == 0 {
        return Err(malformed(WHAT, "expected at least one PEM block of type CERTIFICATE"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use super::*;
    use crate::pki::{self, CertificateAuthority, UserSubject};

    /// From `openssl req`, which signs with SHA-256 whatever the curve is. It has two organizations and an extension
    /// that no library knows.
    const P384: &str = "\
-----BEGIN CERTIFICATE REQUEST-----
MIIBQDCBxwIBADArMQwwCgYDVQQKDANkZXYxDDAKBgNVBAoMA29wczENMAsGA1UE
AwwEamFuZTB2MBAGByqGSM49AgEGBSuBBAAiA2IABAo0DJ/vxVgUx3gJJWgPeVLp
ZBFjM18vYN8RuCVicoaS+zWbpIyWWAaieDU97MPFyaLYX/4gk8NyUNFewWldR+c+
gOVLMyC3u8x45e01tB6fWZKiW721CrHAFklEAzeP26AdMBsGCSqGSIb3DQEJDjEO
MAwwCgYDKgMEBAMMAXgwCgYIKoZIzj0EAwIDaAAwZQIxANoNxYve32PC82p3LO3m
xjwzv5FNrJZ8EkE6VCGGmA7VJeqciaCm6n9VFh34ChsnJQIwHYfz0k+y89rQG3Xq
dOlXE0ruaVR3iN8ZCTeig6hCw2v3JhlAd2ENDbAxBJwANRWA
-----END CERTIFICATE REQUEST-----
";

    #[test]
    fn a_request_of_other_software_is_signed_for_its_own_key() {
        let request = SigningRequest::parse(P384.as_bytes()).unwrap();
        assert_eq!(request.common_names, ["jane"]);
        assert_eq!(request.organizations, ["dev", "ops"]);
        let user = UserSubject { name: "jane".into(), groups: request.organizations };
        let ca = CertificateAuthority::create("test").unwrap();
        let signed = ca.sign_user(P384, &user, Duration::from_secs(600)).unwrap();
        check_certificates(signed.as_bytes()).unwrap();
        let (_, block) = parse_x509_pem(signed.as_bytes()).unwrap();
        assert_eq!(block.parse_x509().unwrap().public_key().raw, request.public_key_der);
        assert_eq!(pki::certificate_key(&block.contents).unwrap(), pki::request_key(P384).unwrap());
    }

    #[test]
    fn other_text_is_refused() {
        let (_, mut block) = parse_x509_pem(P384.as_bytes()).unwrap();
        *block.contents.last_mut().unwrap() ^= 1;
        let label = &block.label;
        let changed = format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", pki::base64(&block.contents));
        let error = SigningRequest::parse(changed.as_bytes()).unwrap_err().to_string();
        assert!(error.contains("its signature is wrong"), "{error}");
        let ca = CertificateAuthority::create("test").unwrap();
        for text in ["", "text", ca.certificate_pem()] {
            SigningRequest::parse(text.as_bytes()).unwrap_err();
        }
        for text in ["", "text", P384, &format!("{}{P384}", ca.certificate_pem())] {
            check_certificates(text.as_bytes()).unwrap_err();
        }
    }
}
