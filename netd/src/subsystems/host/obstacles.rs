//! Names the chains and routes that are in a packet's way. This explains a lost probe, and never replaces one.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};

use nix::libc::{NF_INET_FORWARD, NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT, NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING};
use serde::Serialize;
use trellis_model::policy::Protocol;
use trellis_model::tunnel::Device;
use trellis_proto::ports::PATH_PROBES;

use super::{COMMENT_PREFIX, has_dockers_policy, has_ufw, is_iptables};
use crate::kernel::KernelError;
use crate::kernel::family::Address;
use crate::kernel::rtnl::Rtnl;
use crate::kernel::table::foreign::{Firewall, ForeignChain, ForeignRule, Packet};
use crate::state::interfaces::PROBE_INTERFACE;

const FORWARDED: &[i32] = &[NF_INET_PRE_ROUTING, NF_INET_FORWARD, NF_INET_POST_ROUTING];
const RECEIVED: &[i32] = &[NF_INET_PRE_ROUTING, NF_INET_LOCAL_IN];
const SENT: &[i32] = &[NF_INET_LOCAL_OUT, NF_INET_POST_ROUTING];

#[derive(Serialize)]
pub(crate) struct DroppingChain {
    /// The family, table and name of the base chain.
    chain: String,
    /// The chain of the rule; `None` if the policy drops.
    rule_in: Option<String>,
    owner: &'static str,
    source: IpAddr,
    /// No earlier rule that cannot be evaluated could accept the packet.
    is_certain: bool,
    /// No rule of any firewall is a ban or part of an allow-list, so opening this chain to all sources voids none.
    treats_sources_alike: bool,
    /// There is a ban or an allow-list that `ufw status` does not show.
    has_rules_outside_ufw: bool,
}

/// The arguments of `trellis-netd firewall`.
#[derive(clap::Args)]
pub(crate) struct Query {
    destination: IpAddr,
    /// Those of the other family are ignored
    sources: Vec<IpAddr>,
    /// The input interface [default: that of the route to the source]
    #[arg(long)]
    input: Option<String>,
    /// The packet is for this port of the machine, instead of being forwarded
    #[arg(long)]
    input_port: Option<u16>,
    /// TCP instead of UDP
    #[arg(long)]
    tcp: bool,
}

impl Query {
    pub(crate) fn run(&self) -> Result<Vec<DroppingChain>, KernelError> {
        match self.destination {
            IpAddr::V4(destination) => self.run_for(destination),
            IpAddr::V6(destination) => self.run_for(destination),
        }
    }

    fn run_for<A: Address>(&self, destination: A) -> Result<Vec<DroppingChain>, KernelError> {
        let destination = destination.with_port(self.input_port.unwrap_or(PATH_PROBES));
        let protocol = if self.tcp { Protocol::Tcp } else { Protocol::Udp }.number();
        let (hooks, output) = if self.input_port.is_some() { (RECEIVED, "") } else { (FORWARDED, PROBE_INTERFACE) };
        let (mut rtnl, mut firewall, mut found) = (Rtnl::open()?, Firewall::open()?, Vec::new());
        for source in self.sources.iter().filter_map(|source| A::from_ip(*source)) {
            let input = &self.input.clone().or_else(|| interface_to(&mut rtnl, source)).unwrap_or_default();
            found.extend(dropping(&mut firewall, hooks, &Packet { source, destination, protocol, input, output })?);
        }
        Ok(found)
    }
}

fn interface_to(rtnl: &mut Rtnl, address: impl Address) -> Option<String> {
    let name = nix::net::if_::if_indextoname(rtnl.route_of(address, None)?.interface?).ok()?;
    name.into_string().ok().filter(|name| name != "lo")
}

fn dropping<A: Address>(
    firewall: &mut Firewall<A>,
    hooks: &[i32],
    packet: &Packet<'_, A>,
) -> Result<Vec<DroppingChain>, KernelError> {
    let (chains, mut found) = (firewall.chains()?, Vec::new());
    for base in chains.iter().filter(|chain| chain.hook.is_some_and(|hook| hooks.contains(&hook.cast_signed()))) {
        let (source, mut is_certain) = (packet.source.into(), true);
        let rule_in = match firewall.follow(base, packet, &mut is_certain)? {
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
        let chain = format!("{} {} {}", base.family, base.table, base.name);
        let treats_sources_alike = !has_restriction(firewall, &chains, |_, _| true)?;
        let has_rules_outside_ufw = has_restriction(firewall, &chains, is_outside_ufw)?;
        found.push(DroppingChain {
            chain,
            rule_in,
            owner,
            source,
            is_certain,
            treats_sources_alike,
            has_rules_outside_ufw,
        });
    }
    Ok(found)
}

/// The rules of Docker, and netd's that exempt the Pods from its policy, ban nobody from the machine.
fn is_outside_ufw(chain: &ForeignChain, rule: &ForeignRule) -> bool {
    let is_ours = rule.comment().is_some_and(|text| text.starts_with(COMMENT_PREFIX));
    let is_ufws = chain.name.starts_with("ufw-user-") || chain.name.starts_with("ufw6-user-");
    !is_ufws && !rule.names_docker_bridge() && !is_ours
}

/// Whether one of the rules that count is a ban or part of an allow-list.
fn has_restriction<A: Address>(
    firewall: &mut Firewall<A>,
    chains: &[ForeignChain],
    counts: fn(&ForeignChain, &ForeignRule) -> bool,
) -> Result<bool, KernelError> {
    for chain in chains {
        let rules = firewall.rules(chain)?;
        if rules.iter().any(|rule| counts(chain, rule) && (rule.matches_by_origin::<A>() || rule.bans_port())) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// For the packets between the probe address `own` and `peer`, those from `peer_node`, and those of a tunnel to it.
pub(crate) fn describe(own: Ipv4Addr, peer: Ipv4Addr, peer_node: Option<Ipv4Addr>) -> Result<Vec<String>, KernelError> {
    let (mut rtnl, mut firewall, mut found) = (Rtnl::open()?, Firewall::open()?, BTreeSet::new());
    let links = rtnl.links()?;
    let from = links.iter().find(|link| link.name == PROBE_INTERFACE).map(|link| (own, link.index));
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
    let udp = |source, to, port, [input, output]: [_; 2]| {
        let destination = SocketAddrV4::new(to, port);
        Packet::<Ipv4Addr> { source, destination, protocol: Protocol::Udp.number(), input, output }
    };
    let underlay = &*peer_node.and_then(|node| interface_to(&mut rtnl, node)).unwrap_or_default();
    let mut packets = vec![(FORWARDED, udp(own, peer, PATH_PROBES, [PROBE_INTERFACE, uplink]))];
    packets.extend(
        [peer]
            .iter()
            .chain(&peer_node)
            .map(|from| (FORWARDED, udp(*from, own, PATH_PROBES, [uplink, PROBE_INTERFACE]))),
    );
    if let Some((tunnel, node)) = Device::ALL.into_iter().find(|tunnel| tunnel.interface() == uplink).zip(peer_node)
        && let Ok(socket) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
        && let Ok(SocketAddr::V4(local)) = socket.connect((node, PATH_PROBES)).and_then(|()| socket.local_addr())
    {
        packets.push((RECEIVED, udp(node, *local.ip(), tunnel.port(), [underlay, ""])));
        packets.push((SENT, udp(*local.ip(), node, tunnel.port(), ["", underlay])));
    }
    for (hooks, packet) in packets {
        let port = packet.destination.port();
        for DroppingChain { chain, rule_in, owner, is_certain, .. } in dropping(&mut firewall, hooks, &packet)? {
            let by = match rule_in {
                Some(chain) => format!("a rule in {chain}"),
                None if owner == "docker" => "Docker's policy; the setting adjust-host-network exempts Pods".into(),
                None => "its policy".into(),
            };
            let packets = if port == PATH_PROBES { "packets".into() } else { format!("tunnel's packets ({port}/udp)") };
            let drops = if is_certain || port == PATH_PROBES { "drops" } else { "may drop" };
            found.insert(format!("the firewall chain `{chain}` {drops} the {packets} by {by}"));
        }
    }
    Ok(found.into_iter().collect())
}
