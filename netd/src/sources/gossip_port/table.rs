//! The rules that move gossip between port 7946 and netd's socket.
//!
//! ```text
//! input:  ip daddr <node> udp dport 7946     <signature> udp dport set <socket>
//! output: ip saddr <node> udp sport <socket> <signature> udp sport set 7946
//! ```

use std::net::SocketAddrV4;

use trellis_gossip::PACKET_SIGNATURE;
use trellis_model::policy::Protocol;
use trellis_proto::ports::GOSSIP;

use crate::kernel::KernelError;
use crate::kernel::table::{Chain, Expr, Family, Field, Hook, Table, Update};
use crate::sources::announce::{ACKNOWLEDGEMENT, ANNOUNCEMENT};

/// After the node's firewall.
const INPUT: Hook = Hook { number: 1, priority: 1000, nat: false };
/// Before connection tracking and the node's firewall.
const OUTPUT: Hook = Hook { number: 3, priority: -1000, nat: false };
const SOURCE_PORT_OFFSET: u32 = 0;
const DESTINATION_PORT_OFFSET: u32 = 2;
const UDP_HEADER_BYTES: u32 = 8;

pub(crate) fn open_table() -> Result<Table, KernelError> {
    Table::open(Family::Ip, "trellis-gossip")
}

/// Makes the table lead to this socket. A socket on the gossip port itself needs no table.
pub(super) fn sync(socket: SocketAddrV4) -> Result<(), KernelError> {
    let mut table = open_table()?;
    if socket.port() == GOSSIP {
        return if table.exists()? { table.delete() } else { Ok(()) };
    }
    let update = Update { reset: true, write_chains: vec![input(socket), output(socket)], ..Update::default() };
    if table.read()?.is_some_and(|actual| actual.matches(&update)) { Ok(()) } else { table.commit(&update) }
}

fn input(socket: SocketAddrV4) -> Chain {
    let to_gossip = [Expr::In(Field::Destination, (*socket.ip()).into()), Expr::PortIs(GOSSIP)];
    let rules = rules(&to_gossip, ANNOUNCEMENT, &Expr::SetUdpPort(DESTINATION_PORT_OFFSET, socket.port()));
    Chain { name: "input".into(), hook: Some(INPUT), rules }
}

fn output(socket: SocketAddrV4) -> Chain {
    let port = Expr::BytesAre(SOURCE_PORT_OFFSET, socket.port().to_be_bytes().into());
    let from_socket = [Expr::In(Field::Source, (*socket.ip()).into()), port];
    let rules = rules(&from_socket, ACKNOWLEDGEMENT, &Expr::SetUdpPort(SOURCE_PORT_OFFSET, GOSSIP));
    Chain { name: "output".into(), hook: Some(OUTPUT), rules }
}

/// One rule for gossip, and one for this type of [`crate::sources::announce`]'s messages.
fn rules(endpoint: &[Expr], message_type: u8, rewrite: &Expr) -> Vec<Vec<Expr>> {
    let rule = |signature: &[(u32, &[u8])]| {
        let mut rule = vec![Expr::ProtocolIs(Protocol::Udp.number())];
        rule.extend_from_slice(endpoint);
        rule.extend(signature.iter().map(|(offset, bytes)| Expr::BytesAre(UDP_HEADER_BYTES + offset, bytes.to_vec())));
        rule.push(rewrite.clone());
        rule
    };
    vec![rule(PACKET_SIGNATURE), rule(&[(0, &[message_type])])]
}
