//! The CA that replaces another, and telling their certificates apart.

use rcgen::{KeyPair, PublicKeyData as _, SerialNumber};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use sha2::{Digest as _, Sha256};

use super::{CertificateAuthority, PkiError, ca_params, certificate_key, crypto, hex};
use crate::tls::Trust;

/// How many rotations a client may miss and still verify a member.
pub(super) const MAX_CROSS_CERTIFICATES: u8 = 3;
const PEM_END: &str = "-----END CERTIFICATE-----\n";

impl CertificateAuthority {
    /// Makes the next CA. This one cross-signs it, so that a client that trusts only this one can still verify members.
    /// That gives this CA's key no power over those who trust only the next one.
    ///
    /// # Errors
    /// [`PkiError::Crypto`] when a key cannot be made.
    pub fn successor(&self, cluster_name: &str) -> Result<Self, PkiError> {
        let what = || format!("the next CA of cluster {cluster_name}");
        let key = KeyPair::generate().map_err(crypto(what()))?;
        // Verifiers find an issuer by its name.
        let mut params = ca_params(&format!("{cluster_name} CA {}", hex(&rand::random::<[u8; 4]>())));
        let pem = params.self_signed(&key).map_err(crypto(what()))?.pem();
        params.serial_number = Some(SerialNumber::from(uuid::Uuid::new_v4().as_bytes().to_vec()));
        params.use_authority_key_identifier_extension = true;
        let cross = params.signed_by(&key, &self.issuer).map_err(crypto(what()))?.pem();
        let earlier = self.cross_certificates.split_inclusive(PEM_END).take(usize::from(MAX_CROSS_CERTIFICATES) - 1);
        let chain = std::iter::once(cross.as_str()).chain(earlier).collect();
        Ok(Self::from_pem(&pem, &key.serialize_pem())?.with_cross_certificates(chain))
    }

    /// Sets what [`CertificateAuthority::sign_with_names`] appends to a member's certificate.
    #[must_use]
    pub fn with_cross_certificates(self, cross_certificates: String) -> Self {
        Self { cross_certificates, ..self }
    }

    /// The chain from this CA to its predecessors, PEM; empty for a cluster's first CA.
    pub fn cross_certificates(&self) -> &str {
        &self.cross_certificates
    }

    /// Whether the private key belongs to the certificate. If not, nobody accepts what it signs.
    pub fn has_matching_key(&self) -> bool {
        let Ok(key) = KeyPair::from_pem(&self.key_pem) else { return false };
        let public_key = hex(&Sha256::digest(key.subject_public_key_info()));
        first_der(&self.pem).and_then(|der| certificate_key(&der)) == Some(public_key)
    }
}

/// The first certificate of PEM text, as DER.
#[must_use]
pub fn first_der(pem: &str) -> Option<Vec<u8>> {
    CertificateDer::from_pem_slice(pem.as_bytes()).ok().map(|der| der.to_vec())
}

/// Whether the first CA of a bundle signed the certificate (DER), even if it has expired since.
#[must_use]
pub fn is_issued_by(bundle: &str, certificate: &[u8]) -> bool {
    let first = bundle.split_inclusive(PEM_END).next().unwrap_or_default();
    Trust::new(first).is_ok_and(|trust| trust.has_issued(certificate))
}
