//! Answers or drops a Pod's queries for some names.
//!
//! UDP is intercepted packet by packet. NAT would miss a resolver's long-lived socket, such as nginx's, or keep
//! redirecting it after the fault.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

use hickory_proto::op::{Message, ResponseCode};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::Mutex,
};
use trellis_proto::patience::stretched;

use super::{DnsAnswer, ledger::Ledger, packet::Packet};
use crate::{
    Error, Result,
    base::wait,
    faults::{
        ip::IpVersion,
        ports::{self, POD_INTERFACE},
        shaper::{Packets, Port, Protocol, Shape, Shaper},
    },
};

pub(super) const PORT: u16 = 53;
const PROBE_NAME: &str = "probe.trellis-chaos.invalid.";
/// No DNS server answers a query with this.
const PROBE_CODE: ResponseCode = ResponseCode::NotZone;
const PROBE_LIMIT: Duration = Duration::from_secs(3);

enum Handling {
    Forward,
    Drop,
    Answer(Vec<u8>),
}

/// The message and the name that it asks for.
pub(super) fn parse_query(bytes: &[u8]) -> Option<(Message, String)> {
    let message = Message::from_vec(bytes).ok()?;
    let name = message.queries.first()?.name.to_ascii();
    Some((message, name))
}

fn handle(bytes: &[u8], ledger: &Ledger) -> Handling {
    let Some((query, name)) = parse_query(bytes) else { return Handling::Forward };
    let code = if name == PROBE_NAME {
        PROBE_CODE
    } else {
        match ledger.query(&name) {
            None => return Handling::Forward,
            Some(DnsAnswer::Timeout) => return Handling::Drop,
            Some(DnsAnswer::Nxdomain) => ResponseCode::NXDomain,
            Some(DnsAnswer::Servfail) => ResponseCode::ServFail,
        }
    };
    let mut answer = Message::error_msg(query.metadata.id, query.metadata.op_code, code);
    answer.metadata.recursion_desired = query.metadata.recursion_desired;
    answer.metadata.recursion_available = true;
    answer.queries = query.queries;
    answer.to_vec().map_or(Handling::Drop, Handling::Answer)
}

/// Intercepts the UDP queries of the calling thread's network namespace. Returns when it has answered a probe.
pub(super) async fn intercept(server: SocketAddr, ledger: Ledger) -> Result<Shaper> {
    let open = |family| socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Raw).map(UdpSocket::from);
    let raw_ipv4 = open(AddressFamily::Inet).map_err(Error::errno("open a raw socket"))?;
    // A kernel without IPv6 sends no such queries.
    let raw_ipv6 = open(AddressFamily::Inet6).ok();
    let passes = move |frame: &[u8]| {
        let Some(query) = Packet::parse(frame) else { return true };
        let handling = handle(query.payload, &ledger);
        let raw = IpVersion::of(query.source.ip()).choose(Some(&raw_ipv4), raw_ipv6.as_ref());
        if let (Handling::Answer(answer), Some(raw)) = (&handling, raw) {
            let _ = raw.send_to(&query.reply(answer), (query.source.ip(), 0));
        }
        matches!(handling, Handling::Forward)
    };
    let queries = Packets::To(Port { protocol: Protocol::Udp, number: PORT }).rules().collect();
    let shaper = Shaper::start_filtered(POD_INTERFACE, queries, Shape::Loss(0), passes).await?;
    let is_intercepted = || probe(server).is_ok_and(|code| code == PROBE_CODE);
    wait::until_true("a DNS query to meet the fault", stretched(PROBE_LIMIT), is_intercepted)?;
    Ok(shaper)
}

fn probe(server: SocketAddr) -> io::Result<ResponseCode> {
    let answer = ports::dns::query(server, PROBE_NAME)?;
    Ok(Message::from_vec(&answer).map_err(io::Error::other)?.metadata.response_code)
}

/// Relays DNS over TCP until the server closes the connection.
pub(super) async fn serve(client: &mut TcpStream, mut server: TcpStream, ledger: &Ledger) -> io::Result<()> {
    let ((mut from_client, to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let to_client = Mutex::new(to_client);
    let queries = async {
        while let Ok(query) = read_message(&mut from_client).await {
            match handle(&query, ledger) {
                Handling::Forward => write_message(&mut to_server, &query).await?,
                Handling::Answer(answer) => write_message(&mut *to_client.lock().await, &answer).await?,
                Handling::Drop => {}
            }
        }
        to_server.shutdown().await
    };
    let answers = async {
        while let Ok(answer) = read_message(&mut from_server).await {
            write_message(&mut *to_client.lock().await, &answer).await?;
        }
        to_client.lock().await.shutdown().await
    };
    tokio::try_join!(queries, answers).map(drop)
}

async fn read_message(from: &mut ReadHalf<'_>) -> io::Result<Vec<u8>> {
    let mut message = vec![0; from.read_u16().await?.into()];
    from.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(to: &mut WriteHalf<'_>, message: &[u8]) -> io::Result<()> {
    to.write_all(&[(message.len() as u16).to_be_bytes().as_slice(), message].concat()).await
}
