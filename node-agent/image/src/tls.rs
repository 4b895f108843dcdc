//! Trusting a registry's private CA or self-signed certificate in addition to the system's roots.

use std::{path::Path, sync::Arc};

use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, pem::PemObject};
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
    let chains = Verifier::new_with_extra_roots(trusted.clone(), provider).map_err(|e| failed(&e))?;
    trellis_client_tls::verifying(Arc::new(chains), trusted).map_err(|e| failed(&e))
}
