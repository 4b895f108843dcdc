//! Tunnels to the nodes that direct routes cannot or must not reach. The planning here is pure.
//!
//! A node has at most one tunnel device. It publishes that device on its Node once the device and its
//! packet filter exist, and sends through the tunnel only to nodes that have published the same kind.

mod guard;
mod key;
mod sync;

pub(crate) use guard::open_table;
pub(crate) use sync::Tunnel;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ipnetwork::Ipv4Network;
use trellis_model::tunnel::{Device, Mode, NodeTunnel};

use crate::kernel::family::{Address, Network, derive_default};
use crate::kernel::rtnl::{ROUTE_PROTOCOL, Route, Target};
use crate::kernel::wireguard::Key;

/// Decides whether the kernel reaches an address without a router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OnLink<A: Address = Ipv4Addr> {
    underlay: Option<(u32, A::Network)>,
    /// The routes that netd did not make, best first.
    routes: Vec<Route<A>>,
}

derive_default!(OnLink { underlay, routes });

impl<A: Address> OnLink<A> {
    /// `underlay` is the index and network of the interface with the node's address.
    pub fn new(underlay: Option<(u32, A::Network)>, routes: &[Route<A>]) -> Self {
        let mut routes: Vec<Route<A>> =
            routes.iter().filter(|route| route.protocol != ROUTE_PROTOCOL).copied().collect();
        routes.sort_by_key(|route| (std::cmp::Reverse(route.destination.prefix()), route.metric));
        Self { underlay, routes }
    }

    /// The interface's own network counts even while its route is missing, so that a link flap changes no MTU.
    pub fn contains(&self, address: A) -> bool {
        let Some((index, network)) = self.underlay else { return true };
        match self.routes.iter().find(|route| route.destination.contains(address)) {
            Some(route) if route.target == Target::Link(index) => true,
            Some(Route { target: Target::Gateway(..) | Target::OnLink(..), destination, .. })
                if destination.prefix() >= network.prefix() =>
            {
                false
            }
            _ => network.contains(address),
        }
    }

    /// The interface of the route to `address`. A default route does not count: it may lead to the internet, while
    /// another routing table leads to the nodes.
    fn interface_to(&self, address: A) -> Option<u32> {
        let route = self.routes.iter().find(|route| route.destination.contains(address))?;
        match route.target {
            _ if route.destination.prefix() == 0 => None,
            Target::Link(index) | Target::Gateway(_, index) | Target::OnLink(_, index) => Some(index),
            _ => None,
        }
    }
}

/// Another node.
#[derive(Clone, Copy, Debug)]
pub struct Peer<'a> {
    /// Its underlay address.
    pub address: Ipv4Addr,
    /// Where its Pods are.
    pub pod_cidrs: &'a [Ipv4Network],
    /// What it has published.
    pub tunnel: Option<&'a NodeTunnel>,
}

/// A node at the other end of the tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// Where its Pods are.
    pub pod_cidrs: Vec<Ipv4Network>,
    /// Its public key, under WireGuard.
    pub key: Option<Key>,
}

/// How this node should reach the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The device that it needs.
    pub device: Option<Device>,
    /// See [`NodeTunnel::required`].
    pub required: bool,
    /// The nodes behind the device, by underlay address.
    pub endpoints: BTreeMap<Ipv4Addr, Endpoint>,
    /// All other nodes, if there is a device. One may accept tunnel packets from here before it is an endpoint.
    pub peers: BTreeSet<Ipv4Addr>,
    /// The nodes with direct routes. A node in neither set has no route.
    pub direct: BTreeSet<Ipv4Addr>,
    /// The Pod CIDRs from which no unencrypted packet may arrive.
    pub encrypted: BTreeSet<Ipv4Network>,
    /// Ranges that no default route may carry, so that packets for a deleted or unknown node do not leave unencrypted.
    pub confined: Vec<Ipv4Network>,
}

impl Plan {
    /// O(peers · routes that netd did not make).
    pub fn new(mode: Mode, peers: &[Peer<'_>], on_link: &OnLink) -> Self {
        // A node of release 0.1 can use no tunnel, so it is no reason to lower every Pod's MTU.
        let required = peers.iter().any(|peer| peer.tunnel.is_some() && !on_link.contains(peer.address));
        let wanted = required || peers.iter().any(|peer| peer.tunnel.is_some_and(|tunnel| tunnel.required));
        let device = match mode {
            Mode::Auto => wanted.then_some(Device::Vxlan),
            Mode::Vxlan => Some(Device::Vxlan),
            Mode::Wireguard => Some(Device::Wireguard),
        };
        let mut plan = Self { device, required, ..Self::default() };
        let mut keys = BTreeSet::new();
        for peer in peers {
            plan.peers.extend(device.map(|_| peer.address));
            let ready = peer.tunnel.filter(|tunnel| device.is_some() && tunnel.device == device);
            let endpoint = |key| Endpoint { pod_cidrs: peer.pod_cidrs.to_vec(), key };
            if mode == Mode::Wireguard {
                plan.encrypted.extend(peer.pod_cidrs);
                // The kernel has one endpoint for each key.
                if let Some(key) = ready.and_then(public_key).filter(|key| keys.insert(*key)) {
                    plan.endpoints.insert(peer.address, endpoint(Some(key)));
                }
                continue;
            }
            // A node may send through the tunnel to one that replies directly, so every ready node is an endpoint.
            if ready.is_some() {
                plan.endpoints.insert(peer.address, endpoint(None));
            }
            if on_link.contains(peer.address) && (mode == Mode::Auto || ready.is_none()) {
                plan.direct.insert(peer.address);
            }
        }
        plan
    }

    /// Under WireGuard, confines the ranges from which nodes get their Pod CIDRs. A range that contains a node's
    /// address is left out, because the nodes would be cut off from each other.
    #[must_use]
    pub(crate) fn with_pod_network(mut self, ranges: &[Ipv4Network], own: Ipv4Addr) -> Self {
        if self.device == Some(Device::Wireguard) {
            let has_node = |range: &Ipv4Network| self.peers.iter().chain([&own]).any(|node| range.contains(*node));
            self.confined = ranges.iter().copied().filter(|range| !has_node(range)).collect();
            self.encrypted.extend(&self.confined);
        }
        self
    }
}

fn public_key(tunnel: &NodeTunnel) -> Option<Key> {
    BASE64_STANDARD.decode(tunnel.public_key.as_ref()?).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests;
