//! TLS client settings for servers that are not Trellis' own: registries, object stores and applications.

mod bundle;
mod unverified;

pub use self::bundle::{trusting, verifying};
pub use self::unverified::unverified;

/// Why no client could be configured.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The bundle is empty or malformed.
    #[error("the CA bundle has no valid PEM certificate")]
    NoCertificate,
    /// The cipher suites fit no protocol version.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

fn config(verifier: impl rustls::client::danger::ServerCertVerifier + 'static) -> Result<rustls::ClientConfig, Error> {
    let provider = rustls::crypto::ring::default_provider().into();
    let builder = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(builder.dangerous().with_custom_certificate_verifier(std::sync::Arc::new(verifier)).with_no_client_auth())
}
