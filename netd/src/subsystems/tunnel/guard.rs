//! The packet filter of the tunnel. It exists for as long as the device does.
//!
//! ```text
//! table ip trellis-tunnel {
//!   chain prerouting { udp dport PORT ip daddr <own> ip saddr @nodes notrack    so no host port can divert it
//!                      <transit> notrack                                       so no Service can translate it
//!                      iifname <underlay> ip saddr @encrypted drop }            WireGuard only
//!   chain input      { udp dport PORT ct state new drop                         a Service translated it to this port
//!                      udp dport PORT ip daddr <own> ip saddr @nodes accept; udp dport PORT drop
//!                      iifname <tunnel> SYN-ACK ct original ip daddr @own clamp the MSS }     VXLAN only
//!   chain forward    { <transit> ct state untracked accept
//!                      udp dport PORT ip daddr @peers drop }                    it would be masqueraded as this node
//!   chain output     { udp dport PORT ip daddr @nodes notrack }
//!   chain postrouting { oifname <tunnel> ip saddr <own> snat to <gateway> }     so the reply takes the tunnel
//! }
//! ```
//! `<transit>` is a tunnel packet between two other nodes that this one routes, as the hub of a VPN does:
//! `udp dport PORT iifname <an interface that leads to nodes> ip saddr @peers ip daddr @peers`. A Pod's packet to a
//! Service has its node's source address too, but gets that destination and port only by translation, which is tracked.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use trellis_model::policy::Protocol;
use trellis_model::tunnel::Device;

use super::Plan;
use crate::kernel::KernelError;
use crate::kernel::table::{
    AddressRanges, Chain, Contents, Element, Expr, Family, Field, Hook, Set, Table, Update, Value, Verdict, ct_state,
    tcp_flag,
};

const TABLE: &str = "trellis-tunnel";
const NODES: &str = "nodes";
const PEERS: &str = "peers";
const ENCRYPTED: &str = "encrypted";
const OWN: &str = "own";
/// For the node's connections to a port on its own address that lead into the tunnel. Linux ignores path MTU updates
/// for a socket with a local route, so these would hang once VXLAN learns that the path to a node is narrower than its
/// own MTU. One large datagram to that node's node port is enough for that. This fits a path of 1,280 bytes.
const OWN_PORT_MSS: u16 = 1280 - 50 - 40;
/// Before connection tracking, and after defragmentation.
const RAW_PRIORITY: i32 = -300;

pub(crate) fn open_table() -> Result<Table, KernelError> {
    Table::open(Family::Ip, TABLE)
}

/// This node's end of the tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Local {
    pub(super) address: Ipv4Addr,
    pub(super) gateway: Ipv4Addr,
    /// The name of the interface that has `address`.
    pub(super) underlay: String,
    /// The underlay, and the other interfaces through which routes lead to nodes.
    pub(super) uplinks: BTreeSet<String>,
    /// The addresses that serve node ports.
    pub(super) addresses: BTreeSet<Ipv4Addr>,
}

/// Makes the table match the plan.
pub(super) fn sync(table: &mut Table, device: Device, local: &Local, plan: &Plan) -> Result<(), KernelError> {
    let mut update = Update { reset: true, write_chains: chains(device, local), ..Update::default() };
    let mut add_set = |name: &'static str, addresses: Vec<Ipv4Addr>| {
        update.add_sets.push(Set::of_addresses(name, Contents::Keys));
        update.add.extend(addresses.into_iter().map(|address| Element::of_address(name, address, Value::None)));
    };
    add_set(NODES, plan.endpoints.keys().copied().collect());
    add_set(OWN, local.addresses.iter().copied().collect());
    add_set(PEERS, plan.peers.iter().copied().collect());
    let (set, elements) = AddressRanges::of_networks(plan.encrypted.iter().copied()).to_set(ENCRYPTED);
    update.add_sets.push(set);
    update.add.extend(elements);
    if table.read()?.is_some_and(|found| found.matches(&update)) {
        return Ok(());
    }
    table.commit(&update)
}

fn chains(device: Device, local: &Local) -> Vec<Chain> {
    let member = |field, set: &'static str| Expr::Member(vec![field], set.into());
    let on_port =
        |rest: &[Expr]| [&[Expr::ProtocolIs(Protocol::Udp.number()), Expr::PortIs(device.port())], rest].concat();
    let from_node =
        |action| on_port(&[Expr::In(Field::Destination, local.address.into()), member(Field::Source, NODES), action]);
    let to_node = |set, action| on_port(&[member(Field::Destination, set), action]);
    let deny = || Expr::Verdict(Verdict::Drop);
    let transit = |uplink: &String, rest: &[Expr]| {
        let between_peers =
            [Expr::InputIs(uplink.clone()), member(Field::Source, PEERS), member(Field::Destination, PEERS)];
        on_port(&[&between_peers, rest].concat())
    };

    let mut prerouting = vec![from_node(Expr::NoTrack)];
    prerouting.extend(local.uplinks.iter().map(|uplink| transit(uplink, &[Expr::NoTrack])));
    if device == Device::Wireguard {
        prerouting.push(vec![Expr::InputIs(local.underlay.clone()), member(Field::Source, ENCRYPTED), deny()]);
    }
    // Real tunnel packets are untracked. A Pod's packet to a node port has its node's source address too.
    let translated = on_port(&[Expr::State(ct_state::NEW), deny()]);
    let mut input = vec![translated, from_node(Expr::Verdict(Verdict::Accept)), on_port(&[deny()])];
    if device == Device::Vxlan {
        let syn_ack = tcp_flag::SYN | tcp_flag::ACK;
        input.push(vec![
            Expr::InputIs(device.interface().into()),
            Expr::ProtocolIs(Protocol::Tcp.number()),
            Expr::TcpFlags { mask: syn_ack, value: syn_ack },
            member(Field::OriginalDestination, OWN),
            Expr::ClampMss(OWN_PORT_MSS),
        ]);
    }
    let untranslated = [Expr::State(ct_state::UNTRACKED), Expr::Verdict(Verdict::Accept)];
    let mut forward: Vec<_> = local.uplinks.iter().map(|uplink| transit(uplink, &untranslated)).collect();
    forward.push(to_node(PEERS, deny()));
    let own_source = vec![
        Expr::OutputIs(device.interface().into()),
        Expr::In(Field::Source, local.address.into()),
        Expr::Snat(local.gateway),
    ];

    let chain = |name: &str, number, priority, nat, rules| Chain {
        name: name.into(),
        hook: Some(Hook { number, priority, nat }),
        rules,
    };
    vec![
        chain("prerouting", 0, RAW_PRIORITY, false, prerouting),
        chain("input", 1, 0, false, input),
        chain("forward", 2, 0, false, forward),
        chain("output", 3, RAW_PRIORITY, false, vec![to_node(NODES, Expr::NoTrack)]),
        // After the Service table, whose own translation must come first.
        chain("postrouting", 4, 101, true, vec![own_source]),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_translated_packet_is_dropped_before_its_source_is_trusted() {
        let local = Local {
            address: Ipv4Addr::new(172, 30, 0, 11),
            gateway: Ipv4Addr::new(10, 244, 1, 1),
            underlay: "eth0".into(),
            uplinks: BTreeSet::new(),
            addresses: BTreeSet::new(),
        };
        let chains = chains(Device::Vxlan, &local);
        let first = chains.iter().find(|chain| chain.name == "input").and_then(|chain| chain.rules.first());
        let expected =
            vec![Expr::ProtocolIs(17), Expr::PortIs(4789), Expr::State(ct_state::NEW), Expr::Verdict(Verdict::Drop)];
        assert_eq!(first, Some(&expected));
    }
}
