//! Cuts a Pod's network namespace off from everything but itself.
//!
//! The rules are in the Pod's own namespace, because netd's fast path bypasses those of the node.

use super::nft::{Chain, Compare, Family, Hook, Meta, Rule, Table};
use crate::{Error, Result};

const TABLE: &str = "trellis_chaos_isolation";

/// Isolates the calling thread's network namespace.
pub fn isolate() -> Result<()> {
    let chain = |name, hook, interface| {
        let rule = Rule::default().meta(interface, Compare::NotEqual, b"lo\0").drop_packet();
        Chain { name, hook, rules: Rule::spare_neighbor_discovery().chain([rule]).collect() }
    };
    let chains =
        vec![chain("input", Hook::Input, Meta::InputInterface), chain("output", Hook::Output, Meta::OutputInterface)];
    Table { family: Family::Inet, name: TABLE, chains }.replace().map_err(Error::io("isolate the Pod"))
}

/// Ends the isolation of the calling thread's network namespace, if there is one.
pub fn reconnect() -> Result<()> {
    // Up to release 0.8.0 the table was an IPv4 table.
    [Family::Inet, Family::Ipv4].into_iter().try_for_each(|family| {
        Table { family, name: TABLE, chains: Vec::new() }.replace().map_err(Error::io("reconnect the Pod"))
    })
}
