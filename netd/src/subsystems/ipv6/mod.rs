//! Prepares a node for IPv6 Pods: its packet filter, forwarding, and its ends of the paths to other nodes.
//!
//! Everything else about IPv6 is done by the other subsystems, each of which is written for either family.

mod forwarding;
mod guard;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnetwork::Ipv6Network;
use thiserror::Error;
use trellis_model::tunnel::Device;

use self::guard::{Guard, Physical};
use crate::kernel::family::{Address, Mapping};
use crate::kernel::rtnl::{ROUTE_PROTOCOL, Rtnl};
use crate::kernel::table::Table;
use crate::kernel::{KernelError, sysctl};
use crate::state::interfaces::{Host, LOOPBACK_INDEX};
use crate::subsystems::tunnel::Tunnel;
use crate::subsystems::{Change, Subsystem};

/// Linux removes IPv6 from an interface with a smaller one (RFC 8200, section 5).
const MIN_MTU: u32 = 1280;

/// Why new Pods get no IPv6 address although their Node has a range.
#[derive(Debug, Error)]
pub(crate) enum Problem {
    #[error("the kernel has no IPv6; remove ipv6.disable=1 from its command line")]
    NoKernelSupport,
    #[error("IPv6 is turned off on lo; set net.ipv6.conf.lo.disable_ipv6 to 0")]
    LoopbackDisabled,
    #[error(
        "IPv6 is turned off on {0}, which carries Pod traffic; set net.ipv6.conf.{0}.disable_ipv6 to 0, \
         or use the setting pod-network=vxlan"
    )]
    UnderlayDisabled(String),
    #[error("the Pods' MTU is {0}, and IPv6 needs at least {MIN_MTU}; raise the MTU of the network between the nodes")]
    MtuTooSmall(u32),
    #[error("the Pod range overlaps the network of the node's address {0}, whose hosts would become unreachable")]
    Overlap(Ipv6Network),
    #[error("some of its Pods have addresses from an earlier IPv6 range; recreate those Pods, or drain the node")]
    OutdatedRange,
    #[error("{0}; the kernel needs nftables for IPv6, with nft_fib_ipv6 and nft_reject_ipv6")]
    Kernel(#[from] KernelError),
}

/// Everything that the result depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Desired {
    /// The interface's index and name, and the address by which other nodes' routes name this node.
    underlay: Option<(u32, String, Ipv6Network)>,
    /// Some node is reached without the tunnel.
    needs_underlay: bool,
    /// The device that is ready, its index, and the nodes behind it.
    tunnel: Option<(Device, u32, BTreeSet<Ipv4Addr>)>,
    is_encrypted: bool,
    mtu: u32,
    physical: Vec<Physical>,
}

impl Desired {
    fn new(host: &Host, tunnel: &Tunnel) -> Self {
        let underlay = host.next_hop_network::<Ipv6Addr>().and_then(|(index, next_hop)| {
            let link = host.links.iter().find(|link| link.index == index)?;
            Some((index, link.name.clone(), next_hop))
        });
        let plan = tunnel.plan();
        let is_encrypted = plan.is_some_and(|plan| plan.device == Some(Device::Wireguard));
        let has_direct_peer = plan.is_some_and(|plan| !plan.direct.is_empty());
        let endpoints = plan.iter().flat_map(|plan| plan.endpoints.keys().copied()).collect();
        Self {
            underlay,
            needs_underlay: !is_encrypted && (has_direct_peer || tunnel.device().is_none()),
            tunnel: tunnel.device().map(|(device, index)| (device, index, endpoints)),
            is_encrypted,
            mtu: host.mtu,
            physical: Physical::among(&host.links, host.underlay.map(|(index, _)| index)),
        }
    }
}

/// The state of this subsystem.
pub(crate) struct Uplink {
    /// The node's Pod range.
    pub(crate) pods: Ipv6Network,
    pub(crate) gateway: Ipv6Addr,
    table: Table<Ipv6Addr>,
    /// `None` unless the last pass succeeded.
    applied: Option<Desired>,
    /// The addresses that this process has written.
    written: BTreeSet<Ipv6Addr>,
}

impl Subsystem for Uplink {
    fn on_change(&mut self, _: Change) {}

    fn commits(&self) -> u32 {
        self.table.commits()
    }
}

impl Uplink {
    pub(crate) fn open(pods: Ipv6Network, gateway: Ipv6Addr) -> Result<Self, KernelError> {
        Ok(Self { pods, gateway, table: guard::open_table()?, applied: None, written: BTreeSet::new() })
    }

    /// Must run after the tunnel, and before a Pod's link gets IPv6.
    pub(crate) fn sync(&mut self, host: &Host, tunnel: &Tunnel, rtnl: &mut Rtnl, resync: bool) -> Result<(), Problem> {
        let desired = Desired::new(host, tunnel);
        if !resync && self.applied.as_ref() == Some(&desired) {
            return Ok(());
        }
        self.applied = None;
        let is_host = forwarding::is_host()?;
        let guard = Guard {
            pods: self.pods,
            underlay: desired.underlay.as_ref().map(|(_, name, next_hop)| (name.as_str(), next_hop.ip())),
            is_encrypted: desired.is_encrypted,
            is_host,
            physical: &desired.physical,
        };
        guard.sync(&mut self.table)?;
        if desired.mtu < MIN_MTU {
            return Err(Problem::MtuTooSmall(desired.mtu));
        }
        if let Some(network) = self.overlapping_network(host) {
            return Err(Problem::Overlap(network));
        }
        if is_disabled("lo") {
            return Err(Problem::LoopbackDisabled);
        }
        self.add_address(rtnl, LOOPBACK_INDEX, self.gateway.host())?;
        match &desired.underlay {
            Some((index, name, next_hop)) if !is_disabled(name) => self.add_address(rtnl, *index, *next_hop)?,
            Some((_, name, _)) if desired.needs_underlay => return Err(Problem::UnderlayDisabled(name.clone())),
            _ => {}
        }
        if let Some((device, index, peers)) = &desired.tunnel {
            sysctl::enable_ipv6(device.interface())?;
            if *device == Device::Vxlan {
                rtnl.set_vxlan_ipv6_peers(*index, peers)?;
            }
        }
        if is_host {
            forwarding::turn_on(&host.links)?;
        }
        self.applied = Some(desired);
        Ok(())
    }

    /// An address that is there already is replaced once, to set its lifetimes. Doing so at each resync would notify every
    /// program that watches addresses.
    fn add_address(&mut self, rtnl: &mut Rtnl, index: u32, network: Ipv6Network) -> Result<(), KernelError> {
        let addresses = rtnl.addresses_of::<Ipv6Addr>()?;
        let exists = addresses.iter().any(|address| address.index == index && address.network.ip() == network.ip());
        if !exists || !self.written.contains(&network.ip()) {
            rtnl.add_address_of(index, network)?;
            self.written.insert(network.ip());
        }
        Ok(())
    }

    fn overlapping_network(&self, host: &Host) -> Option<Ipv6Network> {
        let all_pods = Mapping::of(self.pods.ip()).all_pods()?;
        let others = host.ipv6_addresses.iter().filter(|address| address.index != LOOPBACK_INDEX);
        others.map(|address| address.network).find(|network| network.overlaps(all_pods))
    }
}

fn is_disabled(interface: &str) -> bool {
    !sysctl::get(&format!("ipv6/conf/{interface}/disable_ipv6")).is_ok_and(|value| value == "0")
}

/// Undoes this subsystem's work, and removes netd's IPv6 routes and the Pods' `gateway`. Idempotent.
pub(crate) fn withdraw(rtnl: &mut Rtnl, gateway: Option<Ipv6Addr>) -> Result<(), KernelError> {
    // First, because the table is what keeps the node from forwarding other traffic.
    forwarding::turn_off()?;
    for route in rtnl.routes_of::<Ipv6Addr>()?.iter().filter(|route| route.protocol == ROUTE_PROTOCOL) {
        rtnl.delete_route_of(route)?;
    }
    let next_hops: Vec<_> =
        rtnl.addresses()?.iter().map(|own| (own.index, Ipv6Addr::next_hop(own.network.ip()))).collect();
    for address in rtnl.addresses_of::<Ipv6Addr>()? {
        let ip = address.network.ip();
        if Some(ip) == gateway || next_hops.contains(&(address.index, ip)) {
            rtnl.delete_address_of(address.index, address.network)?;
        }
    }
    guard::open_table()?.delete()
}
