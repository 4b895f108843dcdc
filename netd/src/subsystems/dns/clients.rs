//! Who may ask, and how much each client may have in progress.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ipnetwork::Ipv4Network;

/// How often an unknown client makes the server list the node's addresses at most.
const REFRESH_PERIOD: Duration = Duration::from_secs(1);

/// This node's Pods and the node itself. Every node has a server, so nobody else has a reason to ask this one.
#[derive(Debug)]
pub(crate) struct AllowList {
    pod_cidr: Ipv4Network,
    node_addresses: Vec<Ipv4Addr>,
    refreshed: Option<Instant>,
}

impl AllowList {
    /// For the node with this pod CIDR.
    pub fn new(pod_cidr: Ipv4Network) -> Self {
        Self { pod_cidr, node_addresses: Vec::new(), refreshed: None }
    }

    /// Whether `client` may ask.
    pub(crate) fn allows(&mut self, client: IpAddr) -> bool {
        let IpAddr::V4(client) = client else { return false };
        if self.pod_cidr.contains(client) || self.node_addresses.contains(&client) {
            return true;
        }
        if self.refreshed.is_none_or(|refreshed| refreshed.elapsed() >= REFRESH_PERIOD) {
            self.refreshed = Some(Instant::now());
            // A process on the node may send from any of its interfaces.
            let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
            self.node_addresses = interfaces.filter_map(|found| Some(found.address?.as_sockaddr_in()?.ip())).collect();
        }
        self.node_addresses.contains(&client)
    }
}

/// Limits something in total and per client, so that one Pod cannot use it all.
#[derive(Debug)]
pub(crate) struct Limiter {
    total: usize,
    per_client: usize,
    used: Mutex<(usize, HashMap<IpAddr, usize>)>,
}

/// One unit of a [`Limiter`], released on drop.
#[derive(Debug)]
pub(crate) struct Permit(Arc<Limiter>, IpAddr);

impl Limiter {
    /// With nothing in use.
    pub fn new(total: usize, per_client: usize) -> Arc<Self> {
        Arc::new(Self { total, per_client, used: Mutex::default() })
    }

    /// `None` at either limit.
    pub(crate) fn acquire(self: &Arc<Self>, client: IpAddr) -> Option<Permit> {
        let (total, clients) = &mut *self.used.lock().unwrap_or_else(PoisonError::into_inner);
        if *total >= self.total || clients.get(&client).is_some_and(|used| *used >= self.per_client) {
            return None;
        }
        *total += 1;
        *clients.entry(client).or_default() += 1;
        Some(Permit(Arc::clone(self), client))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let (total, clients) = &mut *self.0.used.lock().unwrap_or_else(PoisonError::into_inner);
        *total -= 1;
        if let Some(used) = clients.remove(&self.1).filter(|used| *used > 1) {
            clients.insert(self.1, used - 1);
        }
    }
}
