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
        Chain { name, hook, rules: vec![rule] }
    };
    let chains =
        vec![chain("input", Hook::Input, Meta::InputInterface), chain("output", Hook::Output, Meta::OutputInterface)];
    Table { family: Family::Ipv4, name: TABLE, chains }.replace().map_err(Error::io("isolate the Pod"))
}

/// Ends the isolation of the calling thread's network namespace, if there is one.
pub fn reconnect() -> Result<()> {
    Table { family: Family::Ipv4, name: TABLE, chains: Vec::new() }.replace().map_err(Error::io("reconnect the Pod"))
}
