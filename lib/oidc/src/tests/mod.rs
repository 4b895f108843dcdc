#![allow(clippy::unwrap_used)]

mod login;
mod verifier;

fn issuer(provider: &trellis_test_support::oidc::Provider) -> crate::Issuer {
    crate::Issuer::new(provider.url.clone(), Some(provider.ca.clone()))
}
