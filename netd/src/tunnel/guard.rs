//! The packet filter of the tunnel. It exists for as long as the device does.
//!
//! ```text
//! table ip trellis-tunnel {
//!   chain prerouting { udp dport PORT ip daddr <own> ip saddr @nodes notrack    so no host port can divert it
//!                      iif <underlay> ip saddr & MASK @encrypted drop }         WireGuard only
//!   chain input      { udp dport PORT ct state new drop                         a Service translated it to this port
//!                      udp dport PORT ip daddr <own> ip saddr @nodes accept; udp dport PORT drop }
//!   chain forward    { udp dport PORT ip daddr @peers drop }                    it would be masqueraded as this node
//!   chain output     { udp dport PORT ip daddr @nodes notrack }
//!   chain postrouting { oif <tunnel> ip saddr <own> snat to <gateway> }         so the reply takes the tunnel
//! }
//! ```

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use trellis_model::policy::Protocol;
use trellis_model::tunnel::Device;

use super::Plan;
use crate::kernel::KernelError;
use crate::kernel::table::{Chain, Contents, Element, Expr, Field, Hook, Set, Table, Type, Update, Value, Verdict};

const TABLE: &str = "trellis-tunnel";
const NODES: &str = "nodes";
const PEERS: &str = "peers";
const ENCRYPTED: &str = "encrypted";
const SETS: &[Set] = &[
    Set { name: NODES, key: &[Type::Address], contents: Contents::Keys },
    Set { name: PEERS, key: &[Type::Address], contents: Contents::Keys },
    Set { name: ENCRYPTED, key: &[Type::Address], contents: Contents::Keys },
];
/// Before connection tracking, and after defragmentation.
const RAW_PRIORITY: i32 = -300;

pub(crate) fn open_table() -> Result<Table, KernelError> {
    Table::open(TABLE, SETS)
}

/// This node's end of the tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Local {
    pub(super) address: Ipv4Addr,
    pub(super) gateway: Ipv4Addr,
    pub(super) underlay_index: u32,
}

/// Makes the table match the plan. `index` is the tunnel's interface, if it exists yet.
pub(super) fn sync(
    table: &mut Table,
    device: Device,
    index: Option<u32>,
    local: Local,
    plan: &Plan,
) -> Result<(), KernelError> {
    let chains = chains(device, index, local, plan);
    let element = |set, address: Ipv4Addr| Element { set, key: address.octets().to_vec(), value: Value::None };
    let nodes = plan.endpoints.keys().map(|address| element(NODES, *address));
    let peers = plan.peers.iter().map(|address| element(PEERS, *address));
    let elements: BTreeSet<Element> =
        nodes.chain(peers).chain(plan.encrypted.iter().map(|n| element(ENCRYPTED, n.network()))).collect();
    let tags = chains.iter().map(|chain| (chain.name.clone(), (chain.hook, chain.tags()))).collect();
    if table.read()?.is_some_and(|found| found.well_formed && found.chains == tags && found.elements == elements) {
        return Ok(());
    }
    table.commit(&Update { reset: true, write_chains: chains, add: Vec::from_iter(elements), ..Update::default() })
}

fn chains(device: Device, index: Option<u32>, local: Local, plan: &Plan) -> Vec<Chain> {
    let on_port =
        |rest: &[Expr]| [&[Expr::ProtocolIs(Protocol::Udp.number()), Expr::PortIs(device.port())], rest].concat();
    let from_node = |action| {
        on_port(&[Expr::In(Field::Destination, local.address.into()), Expr::Member(vec![Field::Source], NODES), action])
    };
    let to_node = |set, action| on_port(&[Expr::Member(vec![Field::Destination], set), action]);
    let deny = || Expr::Verdict(Verdict::Drop);

    let masks: BTreeSet<Ipv4Addr> = plan.encrypted.iter().map(|cidr| cidr.mask()).collect();
    let mut prerouting = vec![from_node(Expr::NoTrack)];
    let unencrypted = |mask| vec![Expr::InputIs(local.underlay_index), Expr::SourceNetworkIn(mask, ENCRYPTED), deny()];
    prerouting.extend(masks.into_iter().map(unencrypted));
    // Real tunnel packets are untracked. A Pod's packet to a node port has its node's source address too.
    let translated = on_port(&[Expr::NewConnection, deny()]);
    let own_source =
        |index| vec![Expr::OutputIs(index), Expr::In(Field::Source, local.address.into()), Expr::Snat(local.gateway)];

    let chain = |name: &str, number, priority, nat, rules| Chain {
        name: name.into(),
        hook: Some(Hook { number, priority, nat }),
        rules,
    };
    vec![
        chain("prerouting", 0, RAW_PRIORITY, false, prerouting),
        chain("input", 1, 0, false, vec![translated, from_node(Expr::Verdict(Verdict::Accept)), on_port(&[deny()])]),
        chain("forward", 2, 0, false, vec![to_node(PEERS, deny())]),
        chain("output", 3, RAW_PRIORITY, false, vec![to_node(NODES, Expr::NoTrack)]),
        // After the Service table, whose own translation must come first.
        chain("postrouting", 4, 101, true, index.map(own_source).into_iter().collect()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_translated_packet_is_dropped_before_its_source_is_trusted() {
        let local =
            Local { address: Ipv4Addr::new(172, 30, 0, 11), gateway: Ipv4Addr::new(10, 244, 1, 1), underlay_index: 2 };
        let chains = chains(Device::Vxlan, Some(3), local, &Plan::default());
        let first = chains.iter().find(|chain| chain.name == "input").and_then(|chain| chain.rules.first());
        let expected =
            vec![Expr::ProtocolIs(17), Expr::PortIs(4789), Expr::NewConnection, Expr::Verdict(Verdict::Drop)];
        assert_eq!(first, Some(&expected));
    }
}
