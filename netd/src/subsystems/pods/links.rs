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
//!
//! The node's side is repaired at any time, and the Pod's only as its [`Record`] allows.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;

pub use trellis_proto::pod_link::{HOST_MAC, POD_INTERFACE, host_interface, is_host_interface, pod_mac};

use super::record::{Part, PodSide, Record};
use crate::kernel::family::{Address, Network, derive_default};
use crate::kernel::rtnl::{Link, Mac, Neighbour};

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
    pub pods: BTreeMap<String, Inside<A>>,
}

derive_default!(ActualLinks { host, neighbours, loopback, pods });

/// What is, inside a Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inside<A: Address = Ipv4Addr> {
    /// Its interface, addresses and routes.
    pub side: PodSide<A>,
    /// Up to date with `side`.
    pub record: Record,
}

/// One change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<A: Address = Ipv4Addr> {
    /// Remove a detached Pod's interface, and with it its other side.
    Delete(String),
    /// Give the gateway's address to the loopback interface.
    GatewayAddress(A),
    /// Make the pair.
    Create(PodLink<A>),
    /// Set the MTU of eth0.
    PodMtu(String, u32),
    /// Give eth0 its address.
    PodAddress(PodLink<A>),
    /// Set eth0 up.
    PodUp(String),
    /// Tell the Pod where its gateway is.
    PodNeighbour(String),
    /// A route to the gateway itself.
    PodGatewayRoute(String),
    /// The default route.
    PodDefaultRoute(String),
    /// A route to the node through eth0.
    PodNodeRoute(String, A),
    /// Record that the steps before it are done.
    PodRecord(String, Record),
    /// Set the host side up, with its MTU and settings.
    HostUp(PodLink<A>),
    /// Tell the node where the Pod is.
    HostNeighbour(PodLink<A>),
}

impl<A: Address> Step<A> {
    /// Whether it counts as a repair when the desired state has not changed.
    pub(super) fn is_repair(&self) -> bool {
        !matches!(self, Self::PodNodeRoute(..) | Self::PodRecord(..))
    }

    /// The Pod that it is about.
    pub fn pod(&self) -> Option<&str> {
        match self {
            Self::Delete(_) | Self::GatewayAddress(_) => None,
            Self::Create(pod) | Self::PodAddress(pod) | Self::HostUp(pod) | Self::HostNeighbour(pod) => Some(&pod.uid),
            Self::PodMtu(uid, _)
            | Self::PodRecord(uid, _)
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
            Self::PodMtu(uid, mtu) => write!(f, "pod {uid}: set the MTU of eth0 to {mtu}"),
            Self::PodRecord(uid, _) => write!(f, "pod {uid}: record the setup"),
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
        plan_inside(pod, gateway, desired, inside, steps);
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
    desired: &DesiredLinks<A>,
    inside: &Inside<A>,
    steps: &mut Vec<Step<A>>,
) {
    let uid = || pod.uid.clone();
    let side = &inside.side;
    let mut record = inside.record.clone();
    let is_pending = record.setup::<A>().pending;
    if !A::IS_IPV6 && (is_pending || side.link.is_some() && record.mtu != desired.mtu) {
        let mtu = record.mtu_for(desired.mtu);
        // A new link is created with the node's.
        if side.link.as_ref().map_or(desired.mtu, |link| link.mtu) != mtu {
            steps.push(Step::PodMtu(uid(), mtu));
        }
        record.mtu = desired.mtu;
    }
    let owed = record.owed(side, pod.address, gateway);
    steps.extend(owed.iter().map(|part| match part {
        Part::Address => Step::PodAddress(pod.clone()),
        Part::Up => Step::PodUp(uid()),
        Part::Neighbour => Step::PodNeighbour(uid()),
        Part::Gateway => Step::PodGatewayRoute(uid()),
        Part::Default => Step::PodDefaultRoute(uid()),
    }));
    record.setup_mut::<A>().pending = false;
    if let Some(node) = desired.node
        && record.node != Some(node.into())
        && is_diverted(side, node)
        && (owed.contains(&Part::Gateway) || !side.missing(pod.address, gateway).contains(&Part::Gateway))
    {
        steps.push(Step::PodNodeRoute(uid(), node));
        record.node = Some(node.into());
    }
    if record != inside.record {
        steps.push(Step::PodRecord(uid(), record));
    }
}

#[cfg(test)]
#[path = "links_tests.rs"]
mod tests;
