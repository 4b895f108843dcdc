//! The next hop of a route.

use std::net::Ipv4Addr;

/// How a destination is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hop {
    /// A Pod behind an interface.
    Interface(String),
    /// Another node, by its underlay address.
    Node(Ipv4Addr),
    /// Another node, behind the tunnel device.
    Tunnel {
        /// The device.
        index: u32,
        /// The node's underlay address, if the device needs a next hop.
        via: Option<Ipv4Addr>,
        /// The source of this node's own packets. Replies to it take the tunnel too.
        source: Ipv4Addr,
    },
    /// ClusterIPs. The route only lets a socket on the node connect; DNAT then changes the destination.
    Services,
    /// A dead node, or an address nobody has: tell senders at once.
    Nowhere,
}
