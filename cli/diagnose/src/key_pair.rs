//! Whether a PEM certificate chain and a PEM key belong together, for `why` and `create secret tls`.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::parse_x509_certificate;
use x509_parser::public_key::PublicKey;

/// Why a TLS server cannot use a pair. No message quotes the content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Flaw {
    #[error("the certificate is base64-encoded twice")]
    EncodedTwice,
    #[error("the certificate and the key are swapped")]
    Swapped,
    #[error("tls.crt is not a PEM certificate")]
    NoCertificate,
    #[error("certificate {0} of the chain is damaged")]
    DamagedIssuer(usize),
    #[error("tls.key is not an unencrypted PEM key")]
    NoKey,
    #[error("the certificate chain is in the wrong order")]
    WrongOrder,
    #[error("the key does not belong to the certificate")]
    OtherKey,
}

impl Flaw {
    /// What to do about it.
    pub fn fix(self) -> &'static str {
        match self {
            Self::EncodedTwice => "encode the PEM files once under data, or not at all under stringData",
            Self::Swapped => "put the certificate in tls.crt and the key in tls.key",
            Self::NoCertificate => "store the certificate in PEM format, with its BEGIN CERTIFICATE line",
            Self::DamagedIssuer(_) => "copy the issuer's certificate again",
            Self::NoKey => "store the certificate's key as `openssl pkey -in FILE` prints it",
            Self::WrongOrder => "put the server's certificate first in tls.crt, then its issuers",
            Self::OtherKey => "store the key that the certificate was issued for, or issue a new pair",
        }
    }
}

/// Checks that every certificate can be read, and that the key belongs to the first.
pub fn check(chain_pem: &[u8], key_pem: &[u8]) -> Result<(), Flaw> {
    leaf(chain_pem, key_pem)?;
    let is_readable = |der: CertificateDer<'_>| parse_x509_certificate(&der).is_ok();
    match CertificateDer::pem_slice_iter(chain_pem).position(|block| !block.is_ok_and(is_readable)) {
        Some(index) => Err(Flaw::DamagedIssuer(index + 1)),
        None => Ok(()),
    }
}

/// The first certificate, if it belongs to the key.
pub(crate) fn leaf(chain_pem: &[u8], key_pem: &[u8]) -> Result<CertificateDer<'static>, Flaw> {
    let blocks = CertificateDer::pem_slice_iter(chain_pem).map_while(Result::ok);
    let mut chain: Vec<_> = blocks.take_while(|der| parse_x509_certificate(der).is_ok()).collect();
    if chain.is_empty() {
        return Err(without_certificate(chain_pem, key_pem));
    }
    let key = PrivateKeyDer::from_pem_slice(key_pem).map_err(|_| Flaw::NoKey)?;
    match chain.iter().position(|certificate| belongs(&key, certificate)) {
        Some(0) => Ok(chain.swap_remove(0)),
        Some(_) => Err(Flaw::WrongOrder),
        None => Err(Flaw::OtherKey),
    }
}

fn without_certificate(chain_pem: &[u8], key_pem: &[u8]) -> Flaw {
    let start = chain_pem.get(..16).and_then(|start| BASE64_STANDARD.decode(start).ok());
    if start.is_some_and(|start| start.starts_with(b"-----BEGIN")) {
        Flaw::EncodedTwice
    } else if CertificateDer::from_pem_slice(key_pem).is_ok() {
        Flaw::Swapped
    } else {
        Flaw::NoCertificate
    }
}

fn belongs(key: &PrivateKeyDer<'_>, certificate: &[u8]) -> bool {
    let Ok((_, certificate)) = parse_x509_certificate(certificate) else { return false };
    let signer = rustls::crypto::ring::sign::any_supported_type(key).ok();
    if let Some(public) = signer.as_ref().and_then(|signer| signer.public_key()) {
        return certificate.public_key().raw == public.as_ref();
    }
    // Servers support more keys than ring does, such as P-521. Those hold a copy of their public part.
    let private = key.secret_der();
    let holds = |part: &[u8]| !part.is_empty() && private.windows(part.len()).any(|window| window == part);
    match certificate.public_key().parsed() {
        Ok(PublicKey::RSA(rsa)) => holds(rsa.modulus),
        // The copy is optional here, and a key without it is shorter than the point and the scalar together.
        Ok(PublicKey::EC(point)) => holds(point.data()) || private.len() < point.data().len() * 3 / 2,
        _ => true,
    }
}
