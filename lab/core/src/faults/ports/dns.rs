//! Makes the node's DNS server unreachable for the node and its Pods.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use hickory_proto::{
    op::{Message, Query},
    rr::{Name, RecordType},
};
use trellis_proto::patience::stretched;

use crate::{
    Error, Result,
    base::wait,
    faults::{
        ip::IpVersion,
        nft::{Chain, Family, Hook, OwnedTable, Rule, Table},
        shaper::{Packets, Port, Protocol, unique_name},
    },
};

/// netd redirects the DNS Service's address to this port of the node.
const SERVER_PORT: u16 = trellis_proto::ports::DNS_SERVER;
const QUERY_TIMEOUT: Duration = Duration::from_millis(200);
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// Queries go unanswered until this is dropped.
pub struct Blocked {
    _table: OwnedTable,
}

pub fn block(server: Ipv4Addr) -> Result<Blocked> {
    // Otherwise silence would prove nothing.
    let what = format!("an answer of DNS server {server}");
    wait::until_true(&what, stretched(ANSWER_LIMIT), || answers(server))?;
    let queries = |protocol| Packets::To(Port { protocol, number: SERVER_PORT }).rules();
    let rules = queries(Protocol::Udp).chain(queries(Protocol::Tcp)).map(Rule::drop_packet).collect();
    let chains = vec![Chain { name: "input", hook: Hook::Input, rules }];
    let table = Table { family: Family::Inet, name: &unique_name(), chains }.create_owned();
    Ok(Blocked { _table: table.map_err(Error::io("block the DNS server"))? })
}

pub fn answers(server: Ipv4Addr) -> bool {
    query((server, 53).into(), "kubernetes.default.svc.cluster.local.").is_ok()
}

/// Asks for the A record of `name`, and returns the answer's bytes.
pub(in crate::faults) fn query(server: SocketAddr, name: &str) -> io::Result<Vec<u8>> {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name).map_err(io::Error::other)?, RecordType::A));
    exchange(server, &message.to_vec().map_err(io::Error::other)?, stretched(QUERY_TIMEOUT))
}

/// Sends one datagram and receives one.
pub(super) fn exchange(server: SocketAddr, request: &[u8], timeout: Duration) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind((IpVersion::of(server.ip()).unspecified(), 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.send(request)?;
    let mut answer = [0; 512];
    socket.recv(&mut answer).map(|length| answer[..length].to_vec())
}
