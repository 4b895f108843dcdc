//! OpenID Connect: the API server's [`Verifier`] of ID tokens, and the CLI's [`login`] flows.
//!
//! The crate knows nothing of Kubernetes. The API server maps a verified token's claims to a user.
#![forbid(unsafe_code)]

mod error;
mod keys;
pub mod login;
mod provider;
#[cfg(test)]
mod tests;
mod token;
mod verifier;

pub use error::{InvalidToken, ProviderError, VerifyError};
pub use provider::Issuer;
pub use token::{Claims, UnverifiedToken};
pub use verifier::Verifier;
