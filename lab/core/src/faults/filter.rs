//! The switch's rules, as an nftables table of the bridge family in the underlay's namespace.
//!
//! ```text
//! table bridge lab {
//!   chain forward { type filter hook forward priority filter;
//!     iifname "port3" numgen random mod 10000 < 1000 drop   10 % lost
//!     icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
//!     meta protocol != arp iifname "port0" oifname "port2" drop     a one-way partition
//! ```
//! A one-way partition lets ARP and NDP pass, as a firewall between machines does. Otherwise neighbor entries
//! would expire, and both directions would fail.
//!
//! The table is written anew as a whole, in one transaction. Ports are matched by name, so that
//! rules outlive a node's death and hold again when it is back. With large receive offloads on
//! virtual links a "packet" here may be several on a wire, as with any filter of this machine.

use super::{
    nft::{self, Chain, Compare, Family, Hook, Meta, Table},
    state::{Rule, WHOLE},
    underlay::port_name,
};
use crate::{Error, Result};

const ETHERTYPE_ARP: u16 = 0x0806;

/// Makes the calling thread's network namespace do as the rules say; no rules, no table.
pub(super) fn apply(rules: &[Rule]) -> Result<()> {
    let what = "install the switch's rules";
    let (cuts, losses): (Vec<&Rule>, Vec<&Rule>) = rules.iter().partition(|rule| matches!(rule, Rule::Cut { .. }));
    let mut encoded = Vec::from_iter(losses.into_iter().map(encode));
    encoded.extend(nft::Rule::spare_neighbor_discovery());
    encoded.extend(cuts.into_iter().map(encode));
    let chain = Chain { name: "forward", hook: Hook::Forward, rules: encoded };
    let chains = if rules.is_empty() { Vec::new() } else { vec![chain] };
    Table { family: Family::Bridge, name: "lab", chains }.replace().map_err(Error::io(what))
}

fn encode(rule: &Rule) -> nft::Rule {
    let any = nft::Rule::default();
    let matching = match *rule {
        Rule::Cut { from, to } => any
            .meta(Meta::EtherType, Compare::NotEqual, &ETHERTYPE_ARP.to_be_bytes())
            .input_interface(&port_name(from))
            .output_interface(&port_name(to)),
        Rule::Lose { node, incoming: true, share } => any.input_interface(&port_name(node)).by_chance(share, WHOLE),
        Rule::Lose { node, incoming: false, share } => any.output_interface(&port_name(node)).by_chance(share, WHOLE),
    };
    matching.drop_packet()
}
