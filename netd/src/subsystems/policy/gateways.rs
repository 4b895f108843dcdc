//! Makes an `ipBlock` judge a node's IPv6 traffic as it does its IPv4 traffic. Pure.
//!
//! Over a direct route, a node's own packets and those of its node ports' clients have its IPv4 address as their source.
//! Its IPv6 address may have no route back, so they can have its gateway's instead, which is in the Pod range.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use trellis_model::policy::{Block, Peers, Rules};

use crate::kernel::family::Address;
use crate::state::inputs::Inputs;

/// The gateway of each other node, and the address that it stands for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gateways(BTreeMap<IpAddr, IpAddr>);

impl Gateways {
    /// Leaves out the nodes behind a tunnel, which send from their gateway in IPv4 too. A node without an IPv6 address
    /// counts as its link-local one.
    pub(crate) fn new(inputs: &Inputs<'_>, is_tunneled: impl Fn(Ipv4Addr) -> bool) -> Self {
        let mut gateways = BTreeMap::new();
        for (name, node) in &inputs.cluster.nodes {
            let (Some(ipv4), Some(range)) = (node.address, node.ipv6_cidr) else { continue };
            if *name != inputs.config.node_name && !is_tunneled(ipv4) {
                let own = node.ipv6_address.unwrap_or_else(|| Ipv6Addr::next_hop(ipv4));
                gateways.extend(range.network().successor().map(|gateway| (IpAddr::V6(gateway), IpAddr::V6(own))));
            }
        }
        Self(gateways)
    }

    /// A rule then admits a gateway if it admits the node, or has a block of exactly that gateway.
    pub(super) fn apply(&self, ingress: &mut Rules) {
        for allow in &mut ingress.allow {
            let Peers::Set { addresses, blocks } = &mut allow.peers else { continue };
            for (gateway, node) in &self.0 {
                let alone = IpNetwork::from(*gateway);
                let is_admitted = blocks.iter().any(|block| block.cidr == alone || contains(block, *node));
                if !is_admitted {
                    for block in blocks.iter_mut().filter(|block| contains(block, *gateway)) {
                        block.except.push(alone);
                    }
                } else if !blocks.iter().any(|block| contains(block, *gateway)) {
                    addresses.insert(*gateway);
                }
            }
        }
    }
}

fn contains(block: &Block, address: IpAddr) -> bool {
    block.cidr.contains(address) && !block.except.iter().any(|hole| hole.contains(address))
}
