//! Asks netd for the address of its DNS server.
use super::netd::Netd;
use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// How long netd's answer is reused, so that a burst of Pods asks once.
const REUSE_FOR: Duration = Duration::from_secs(2);

/// What netd says about its DNS server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Server {
    /// It answers on this address.
    Serving(String),
    /// It does not know `kube-system/kube-dns`, or netd is not running.
    NotReady,
    /// This netd has none.
    Unsupported,
}

/// The address on which this node's netd last served DNS, and when it said so.
#[derive(Debug, Default)]
pub struct LastDnsAddress(Mutex<Option<(String, Instant)>>);

impl LastDnsAddress {
    pub(crate) async fn server(&self, netd: &Netd) -> Server {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some((address, _)) = last.filter(|(_, at)| at.elapsed() < REUSE_FOR) {
            return Server::Serving(address);
        }
        match netd.status().await.map(|status| status.cluster_dns) {
            Ok(None) => Server::Unsupported,
            Ok(Some(address)) if !address.is_empty() => {
                *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((address.clone(), Instant::now()));
                Server::Serving(address)
            }
            Ok(Some(_)) | Err(_) => Server::NotReady,
        }
    }
}
