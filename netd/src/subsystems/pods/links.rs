//! Each Pod's veth pair: what should be, and the steps from what is. Pure.
//!
//! ```text
//!   Pod's netns                              node's netns
//!   eth0  10.244.1.7/32  ───── veth ─────  trl0123456789ab   (route 10.244.1.7/32, see `routes`)
//!   default via 10.244.1.1, on link          ee:ee:ee:ee:ee:ee
//!   10.244.1.1 is at ee:…:ee, for good       10.244.1.7 is at 0a:58:0a:f4:01:07, for good
//! ```
//! No bridge, no ARP: both sides know each other's hardware address. The gateway is the node's
//! first pod address, which also stands on its loopback interface so that it answers. IPv6 is laid out alike.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;

pub use trellis_proto::pod_link::{HOST_MAC, POD_INTERFACE, host_interface, is_host_interface, pod_mac};

use crate::kernel::family::{Address, Network, derive_default};
use crate::kernel::rtnl::{Link, Mac, Neighbour, Route, Target};

/// `RTPROT_KERNEL`: the route to the subnet of an interface's address.
const SUBNET_ROUTE_PROTOCOL: u8 = 2;

/// One Pod as it should be connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodLink<A: Address = Ipv4Addr> {
    /// The Pod.
    pub uid: String,
    /// Its address.
    pub address: A,
}

/// What should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredLinks<A: Address = Ipv4Addr> {
    /// All attached Pods.
    pub pods: Vec<PodLink<A>>,
    /// Pods' gateway; None while the node has no pod CIDR.
    pub gateway: Option<A>,
    /// The node's own address.
    pub node: Option<A>,
    /// The underlay's MTU: packets are routed, not wrapped.
    pub mtu: u32,
    /// Interfaces of Pods that were detached.
    pub gone: BTreeSet<String>,
}

impl<A: Address> PodLink<A> {
    /// The hardware address of its `eth0`.
    pub(super) fn mac(&self) -> Mac {
        pod_mac(Ipv4Addr::from_number(self.address.number()))
    }
}

derive_default!(DesiredLinks { pods, gateway, node, mtu, gone });

/// What is, on the node's side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActualLinks<A: Address = Ipv4Addr> {
    /// All interfaces by name.
    pub host: BTreeMap<String, Link>,
    /// All permanent neighbour entries.
    pub neighbours: Vec<Neighbour<A>>,
    /// Addresses on the loopback interface.
    pub loopback: Vec<A::Network>,
    /// What was looked at inside Pods; a Pod that is not here was not looked at.
    pub pods: BTreeMap<String, PodSide<A>>,
}

derive_default!(ActualLinks { host, neighbours, loopback, pods });

/// What is, inside a Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodSide<A: Address = Ipv4Addr> {
    /// eth0, if there is one.
    pub link: Option<Link>,
    /// Is the loopback interface up?
    pub loopback_up: bool,
    /// Addresses of eth0.
    pub addresses: Vec<A::Network>,
    /// Permanent neighbours on eth0.
    pub neighbours: Vec<Neighbour<A>>,
    /// Routes of the main table.
    pub routes: Vec<Route<A>>,
}

derive_default!(PodSide { link, loopback_up, addresses, neighbours, routes });

/// One change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<A: Address = Ipv4Addr> {
    /// Remove a detached Pod's interface, and with it its other side.
    Delete(String),
    /// Give the gateway's address to the loopback interface.
    GatewayAddress(A),
    /// Make the pair.
    Create(PodLink<A>),
    /// Set lo up inside the Pod.
    PodLoopback(String),
    /// Give eth0 its address.
    PodAddress(PodLink<A>),
    /// Set eth0 up, with its MTU.
    PodUp(String),
    /// Tell the Pod where its gateway is.
    PodNeighbour(String),
    /// A route to the gateway itself.
    PodGatewayRoute(String),
    /// The default route.
    PodDefaultRoute(String),
    /// A route to the node through eth0.
    PodNodeRoute(String, A),
    /// Set the host side up, with its MTU and settings.
    HostUp(PodLink<A>),
    /// Tell the node where the Pod is.
    HostNeighbour(PodLink<A>),
}

impl<A: Address> Step<A> {
    /// The Pod that it is about.
    pub fn pod(&self) -> Option<&str> {
        match self {
            Self::Delete(_) | Self::GatewayAddress(_) => None,
            Self::Create(pod) | Self::PodAddress(pod) | Self::HostUp(pod) | Self::HostNeighbour(pod) => Some(&pod.uid),
            Self::PodLoopback(uid)
            | Self::PodUp(uid)
            | Self::PodNeighbour(uid)
            | Self::PodGatewayRoute(uid)
            | Self::PodNodeRoute(uid, _)
            | Self::PodDefaultRoute(uid) => Some(uid),
        }
    }
}

impl<A: Address> fmt::Display for Step<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Delete(name) => write!(f, "delete interface {name}"),
            Self::GatewayAddress(ip) => write!(f, "add address {} to lo", ip.host()),
            Self::Create(pod) => {
                write!(f, "add veth {} for pod {} ({})", host_interface(&pod.uid), pod.uid, pod.address)
            }
            Self::PodLoopback(uid) => write!(f, "pod {uid}: set lo up"),
            Self::PodAddress(pod) => write!(f, "pod {}: add address {} to eth0", pod.uid, pod.address.host()),
            Self::PodUp(uid) => write!(f, "pod {uid}: set eth0 up"),
            Self::PodNeighbour(uid) => write!(f, "pod {uid}: set the gateway's hardware address"),
            Self::PodGatewayRoute(uid) => write!(f, "pod {uid}: set the route to the gateway"),
            Self::PodDefaultRoute(uid) => write!(f, "pod {uid}: set the default route"),
            Self::PodNodeRoute(uid, node) => write!(f, "pod {uid}: set the route to the node at {node}"),
            Self::HostUp(pod) => write!(f, "set {} up", host_interface(&pod.uid)),
            Self::HostNeighbour(pod) => {
                write!(f, "set the hardware address of {} on {}", pod.address, host_interface(&pod.uid))
            }
        }
    }
}

/// What to do; empty when all is as it should be.
pub fn plan<A: Address>(desired: &DesiredLinks<A>, actual: &ActualLinks<A>) -> Vec<Step<A>> {
    let mut steps: Vec<Step<A>> = desired
        .gone
        .iter()
        .filter(|name| actual.host.contains_key(*name))
        .map(|name| Step::Delete(name.clone()))
        .collect();
    if let Some(gateway) = desired.gateway
        && !actual.loopback.iter().any(|network| network.ip() == gateway)
    {
        steps.push(Step::GatewayAddress(gateway));
    }
    for pod in &desired.pods {
        plan_pod(pod, desired, actual, &mut steps);
    }
    steps
}

fn plan_pod<A: Address>(
    pod: &PodLink<A>,
    desired: &DesiredLinks<A>,
    actual: &ActualLinks<A>,
    steps: &mut Vec<Step<A>>,
) {
    let host = actual.host.get(&host_interface(&pod.uid));
    let inside = actual.pods.get(&pod.uid);
    let Some(gateway) = desired.gateway else { return };
    if host.is_none() {
        if inside.is_none() {
            // The pair can only be made through the Pod's own socket, which nobody handed over yet.
            return;
        }
        steps.push(Step::Create(pod.clone()));
    }
    if let Some(inside) = inside {
        let inside = if host.is_none() { &PodSide::default() } else { inside };
        plan_inside(pod, gateway, desired.mtu, host, inside, steps);
        if let Some(node) = desired.node.filter(|node| is_diverted(inside, *node)) {
            steps.push(Step::PodNodeRoute(pod.uid.clone(), node));
        }
    }
    if !host.is_some_and(|link| link.up && link.mtu == desired.mtu && link.alias.as_deref() == Some(pod.uid.as_str())) {
        steps.push(Step::HostUp(pod.clone()));
    }
    let known = host.is_some_and(|link| {
        let wanted = Neighbour { index: link.index, address: pod.address, mac: pod.mac() };
        actual.neighbours.contains(&wanted)
    });
    if !known {
        steps.push(Step::HostNeighbour(pod.clone()));
    }
}

/// Whether the Pod would reach the address through a second interface in that subnet. A macvlan interface cannot reach
/// its own node, so the answers to probes would be lost.
fn is_diverted<A: Address>(inside: &PodSide<A>, address: A) -> bool {
    let matching = inside.routes.iter().filter(|route| route.destination.contains(address));
    matching
        .max_by_key(|route| route.destination.prefix())
        .is_some_and(|route| route.protocol == SUBNET_ROUTE_PROTOCOL && route.destination.prefix() < A::BITS)
}

fn plan_inside<A: Address>(
    pod: &PodLink<A>,
    gateway: A,
    mtu: u32,
    host: Option<&Link>,
    inside: &PodSide<A>,
    steps: &mut Vec<Step<A>>,
) {
    let uid = || pod.uid.clone();
    if !inside.loopback_up {
        steps.push(Step::PodLoopback(uid()));
    }
    if !inside.addresses.iter().any(|network| network.ip() == pod.address && network.prefix() == A::BITS) {
        steps.push(Step::PodAddress(pod.clone()));
    }
    let index = inside.link.as_ref().map(|link| link.index);
    // A Pod may set a smaller one than it was given, for a tunnel of its own.
    let is_own = |link: &Link| link.mtu < mtu && host.is_some_and(|host| link.mtu < host.mtu);
    if !inside.link.as_ref().is_some_and(|link| link.up && (link.mtu == mtu || is_own(link))) {
        steps.push(Step::PodUp(uid()));
    }
    let knows =
        index.is_some_and(|index| inside.neighbours.contains(&Neighbour { index, address: gateway, mac: HOST_MAC }));
    if !knows {
        steps.push(Step::PodNeighbour(uid()));
    }
    let to_gateway = |route: &Route<A>| {
        route.destination == gateway.host() && index.is_some_and(|index| route.target == Target::Link(index))
    };
    if !inside.routes.iter().any(to_gateway) {
        steps.push(Step::PodGatewayRoute(uid()));
    }
    // Any will do: a Pod that sends everything through a tunnel means it.
    if !inside.routes.iter().any(|route| route.destination.prefix() == 0) {
        steps.push(Step::PodDefaultRoute(uid()));
    }
}

#[cfg(test)]
#[path = "links_tests.rs"]
mod tests;
