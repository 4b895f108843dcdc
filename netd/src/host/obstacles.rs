//! Names the chains and routes that are in a packet's way. This explains a lost probe, and never replaces one.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};

use nix::libc::{NF_INET_FORWARD, NF_INET_LOCAL_IN, NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING};
use serde::Serialize;
use trellis_model::policy::Protocol;

use super::{has_dockers_policy, has_ufw, is_iptables};
use crate::kernel::KernelError;
use crate::kernel::rtnl::Rtnl;
use crate::kernel::table::Family;
use crate::kernel::table::foreign::{Firewall, Packet};
use crate::paths::{INTERFACE, PORT};

const FORWARDED: &[i32] = &[NF_INET_PRE_ROUTING, NF_INET_FORWARD, NF_INET_POST_ROUTING];

#[derive(Serialize)]
pub(crate) struct DroppingChain {
    /// The family, table and name of the base chain.
    chain: String,
    /// The chain of the rule; `None` if the policy drops.
    rule_in: Option<String>,
    owner: &'static str,
}

/// The arguments of `trellis-netd firewall`.
#[derive(clap::Args)]
pub(crate) struct Query {
    source: Ipv4Addr,
    destination: Ipv4Addr,
    /// The packet is for this port of the machine, instead of being forwarded
    #[arg(long)]
    input_port: Option<u16>,
    /// TCP instead of UDP
    #[arg(long)]
    tcp: bool,
}

impl Query {
    pub(crate) fn run(&self) -> Result<Vec<DroppingChain>, KernelError> {
        let destination = SocketAddrV4::new(self.destination, self.input_port.unwrap_or(PORT));
        let protocol = if self.tcp { Protocol::Tcp } else { Protocol::Udp }.number();
        let hooks = if self.input_port.is_some() { &[NF_INET_PRE_ROUTING, NF_INET_LOCAL_IN] } else { FORWARDED };
        let packet = Packet { source: self.source, destination, protocol, input: "", output: "" };
        dropping(&mut Firewall::open()?, hooks, &packet)
    }
}

fn dropping(firewall: &mut Firewall, hooks: &[i32], packet: &Packet<'_>) -> Result<Vec<DroppingChain>, KernelError> {
    let (chains, mut found) = (firewall.chains()?, Vec::new());
    for base in chains.iter().filter(|chain| chain.hook.is_some_and(|hook| hooks.contains(&hook.cast_signed()))) {
        let rule_in = match firewall.follow(base, packet)? {
            Some((false, chain)) => Some(chain),
            None if base.drops_by_default => None,
            _ => continue,
        };
        let owner = match base.table.as_str() {
            "firewalld" => "firewalld",
            _ if rule_in.is_none() && has_dockers_policy(base, &chains) => "docker",
            _ if is_iptables(base) && has_ufw(&chains) => "ufw",
            _ => "other",
        };
        let family = if base.family == Family::Ip { "ip" } else { "inet" };
        found.push(DroppingChain { chain: format!("{family} {} {}", base.table, base.name), rule_in, owner });
    }
    Ok(found)
}

/// For the packets between the probe address `own` and `peer`, and those from `peer_node`.
pub(crate) fn describe(own: Ipv4Addr, peer: Ipv4Addr, peer_node: Option<Ipv4Addr>) -> Result<Vec<String>, KernelError> {
    let (mut rtnl, mut firewall, mut found) = (Rtnl::open()?, Firewall::open()?, BTreeSet::new());
    let links = rtnl.links()?;
    let from = links.iter().find(|link| link.name == INTERFACE).map(|link| (own, link.index));
    // Reverse path filtering can discard a forwarded packet before its route is known.
    let route = rtnl.route_of(peer, from).or_else(|| rtnl.route_of(peer, None));
    let index = route.as_ref().and_then(|route| route.interface);
    let uplink = links.iter().find(|link| Some(link.index) == index).map_or("", |link| &link.name);
    found.extend(match route {
        None => Some(format!("a route or routing rule discards the packets for {peer}; see `ip route` and `ip rule`")),
        Some(route) if !route.is_ours => {
            Some(format!("routing table {} sends the packets for {peer} to {uplink}; see `ip rule`", route.table))
        }
        Some(_) => None,
    });
    if rtnl.not_forwarding()?.into_iter().any(|off| Some(off) == index) {
        found.insert(format!("forwarding is off: net.ipv4.conf.{uplink}.forwarding is 0"));
    }
    let inbound = [peer].into_iter().chain(peer_node).map(|source| (source, own, uplink, INTERFACE));
    for (source, to, input, output) in inbound.chain([(own, peer, INTERFACE, uplink)]) {
        let packet = Packet {
            source,
            destination: SocketAddrV4::new(to, PORT),
            protocol: Protocol::Udp.number(),
            input,
            output,
        };
        for DroppingChain { chain, rule_in, owner } in dropping(&mut firewall, FORWARDED, &packet)? {
            let by = match rule_in {
                Some(chain) => format!("a rule in {chain}"),
                None if owner == "docker" => "Docker's policy; the setting adjust-host-network exempts Pods".into(),
                None => "its policy".into(),
            };
            found.insert(format!("the firewall chain `{chain}` drops the packets by {by}"));
        }
    }
    Ok(found.into_iter().collect())
}
