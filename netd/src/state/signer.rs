//! Authenticates the datagrams that nodes exchange outside of gossip, with keys derived from the gossip keys.

use std::net::Ipv4Addr;
use std::sync::{Arc, PoisonError, RwLock};

use ring::hmac;

/// Clones share their keys.
#[derive(Clone, Debug)]
pub(crate) struct Signer {
    /// The first one signs.
    keys: Arc<RwLock<Vec<hmac::Key>>>,
}

impl Signer {
    pub(crate) fn new(gossip_key: &[u8; 32]) -> Self {
        Self { keys: Arc::new(RwLock::new(vec![derive(gossip_key)])) }
    }

    /// The primary key comes first.
    pub(crate) fn set_keys<'k>(&self, gossip_keys: impl Iterator<Item = &'k [u8; 32]>) {
        let derived = gossip_keys.map(derive).collect();
        *self.keys.write().unwrap_or_else(PoisonError::into_inner) = derived;
    }

    /// `body` must start with its type, because announcements and probes share the key.
    pub(crate) fn sign(&self, address: Ipv4Addr, body: &[u8]) -> hmac::Tag {
        let keys = self.keys.read().unwrap_or_else(PoisonError::into_inner);
        hmac::sign(&keys[0], &[&address.octets()[..], body].concat())
    }

    pub(crate) fn verify(&self, address: Ipv4Addr, body: &[u8], tag: &[u8]) -> bool {
        let signed = [&address.octets()[..], body].concat();
        let keys = self.keys.read().unwrap_or_else(PoisonError::into_inner);
        keys.iter().any(|key| hmac::verify(key, &signed, tag).is_ok())
    }
}

fn derive(gossip_key: &[u8; 32]) -> hmac::Key {
    let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, gossip_key), b"trellis pod announcement 1");
    hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
}
