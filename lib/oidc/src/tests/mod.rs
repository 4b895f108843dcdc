#![allow(clippy::unwrap_used)]

mod login;
mod provider;
mod verifier;

fn issuer(provider: &provider::Provider) -> crate::Issuer {
    crate::Issuer::new(provider.url.clone(), Some(provider.ca.clone()))
}
