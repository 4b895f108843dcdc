//! Counts a Pod's requests in copies of its packets, so that its clients and probes meet no proxy.
//!
//! It reassembles no stream. It recognizes an HTTP/1 request or a series of HTTP/2 frames at the start of a segment,
//! which also works on connections that are older than the meter.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
};

use nix::{
    ifaddrs::getifaddrs,
    sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, bind, setsockopt, socket, sockopt},
};
use tokio::net::UdpSocket;

use super::{
    Counts, dns, http1, http2,
    ledger::Ledger,
    packet::{ACK, Packet, RST, SYN, Transport},
    sockets,
};
use crate::faults::ports::POD_INTERFACE;

const QUEUE_BYTES: usize = 4 << 20;
const CAPTURED_BYTES: usize = 16 << 10;
const MAX_FLOWS: usize = 1 << 16;
const HEADERS_FRAME: u8 = 1;
/// The start of a probe's user agent, also in HPACK's Huffman code.
const PROBE_AGENTS: [&[u8]; 2] = [b"kube-probe/", &[0xeb, 0x6c, 0x65, 0x5a, 0xbb, 0x0f, 0x19]];
const MAX_PROBE_BYTES: usize = 1024;

/// It runs until the current runtime is dropped.
pub(super) fn start(addresses: Vec<IpAddr>, ledger: Ledger) -> io::Result<()> {
    let mut own = getifaddrs()?.filter(|interface| interface.interface_name == POD_INTERFACE);
    let link = own.find_map(|interface| interface.address?.as_link_addr().copied()).ok_or(io::ErrorKind::NotFound)?;
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let capture = socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll)?;
    bind(capture.as_raw_fd(), &link)?;
    setsockopt(&capture, sockopt::RcvBufForce, &QUEUE_BYTES)?;
    let capture = UdpSocket::from_std(capture.into())?;
    let mut meter = Meter { addresses, ledger, listening: sockets::listening_ports()?, flows: HashMap::new() };
    tokio::spawn(async move {
        let mut frame = vec![0; CAPTURED_BYTES];
        while let Ok(length) = capture.recv(&mut frame).await {
            if let Some(packet) = Packet::parse(&frame[..length]) {
                meter.observe(&packet);
            }
        }
    });
    Ok(())
}

struct Meter {
    addresses: Vec<IpAddr>,
    ledger: Ledger,
    listening: BTreeSet<u16>,
    flows: HashMap<(SocketAddr, SocketAddr), Flow>,
}

/// The client's direction of a connection.
#[derive(Default)]
struct Flow {
    sequence: Option<u32>,
    stream: u32,
    /// Its opening was counted, and stands for its first request.
    is_unused: bool,
}

impl Meter {
    fn observe(&mut self, packet: &Packet<'_>) {
        let is_inbound = self.addresses.contains(&packet.destination.ip());
        let Transport::Tcp { sequence, flags } = packet.transport else {
            if !is_inbound
                && packet.destination.port() == dns::PORT
                && let Some((_, name)) = dns::parse_query(packet.payload)
            {
                self.ledger.count_query(&name);
            }
            return;
        };
        let opens = flags == SYN;
        if is_inbound && opens {
            self.listening.insert(packet.destination.port());
        }
        let own_port = if is_inbound { packet.destination.port() } else { packet.source.port() };
        let is_from_client = is_inbound == self.listening.contains(&own_port);
        if !packet.payload.is_empty() {
            let peer = if is_inbound { packet.source } else { packet.destination };
            self.ledger.set_unanswered(own_port, peer, !is_inbound);
        }
        if is_inbound && !is_from_client {
            let reply = Counts {
                accepted: (flags == SYN | ACK).into(),
                resets: (flags & RST != 0).into(),
                answers: (!packet.payload.is_empty()).into(),
                ..Counts::default()
            };
            self.ledger.count_reply(packet.source, reply);
        }
        if !is_from_client || (packet.payload.is_empty() && !opens) {
            return;
        }
        if self.flows.len() >= MAX_FLOWS {
            self.flows.clear();
        }
        let flow = self.flows.entry((packet.source, packet.destination)).or_default();
        let advance = flow.sequence.map_or(1, |last| sequence.wrapping_sub(last).cast_signed());
        let is_retransmitted = advance == 0 || (advance < 0 && !opens);
        if is_retransmitted {
            return;
        }
        if opens {
            *flow = Flow { is_unused: true, ..Flow::default() };
        }
        flow.sequence = Some(sequence);
        let requests = flow.count_requests(packet.payload);
        if !is_inbound {
            let counted = requests > 0 && std::mem::take(&mut flow.is_unused);
            self.ledger.count_attempts(packet.destination, u64::from(opens) + requests - u64::from(counted));
        } else if requests > 0 && !is_probe(packet.payload) {
            self.ledger.count_received(requests);
        }
    }
}

impl Flow {
    fn count_requests(&mut self, payload: &[u8]) -> u64 {
        let mut rest = payload.strip_prefix(http2::PREFACE).unwrap_or(payload);
        if http1::starts_request(rest) {
            return 1;
        }
        let mut count = 0;
        // Requiring a short frame and a low stream number keeps other binary data from being counted.
        while let Some((&[0, high, low, kind @ 0..=9, _, 0, a, b, c], after)) = rest.split_first_chunk::<9>() {
            let stream = u32::from_be_bytes([0, a, b, c]);
            if kind == HEADERS_FRAME && stream % 2 == 1 && stream > self.stream {
                self.stream = stream;
                count += 1;
            }
            rest = after.get(usize::from(u16::from_be_bytes([high, low]))..).unwrap_or_default();
        }
        count
    }
}

fn is_probe(payload: &[u8]) -> bool {
    PROBE_AGENTS.iter().any(|agent| payload.windows(agent.len()).take(MAX_PROBE_BYTES).any(|bytes| bytes == *agent))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::calls::{Rule, Watch};

    #[test]
    fn requests_count_once_and_probes_and_responses_do_not() {
        let at = |host, port| SocketAddr::from(([10, 0, 0, host], port));
        let (client, served, outgoing, server) = (at(1, 40_000), at(2, 50_051), at(2, 41_000), at(3, 80));
        let ledger = Ledger::new("shop");
        let watch = Watch { rule: Rule::Count, destinations: [server].into(), proxied: false, seed: None };
        ledger.set([(0, watch)].into());
        let listening = [served.port()].into();
        let mut meter =
            Meter { addresses: vec![served.ip()], ledger: ledger.clone(), listening, flows: HashMap::new() };
        let get = b"GET / HTTP/1.1\r\n\r\n".as_slice();
        let two_streams = [1, 3].map(|stream| [0, 0, 1, HEADERS_FRAME, 4, 0, 0, 0, stream, 0x82]).concat();
        for (source, destination, sequence, payload, sent, received) in [
            (client, served, 1, get, 0, 1),
            (client, served, 1, get, 0, 0),
            (client, served, 50, b"GET / HTTP/1.1\r\nUser-Agent: kube-probe/1.35\r\n\r\n".as_slice(), 0, 0),
            (client, served, 150, two_streams.as_slice(), 0, 2),
            (server, outgoing, 1, two_streams.as_slice(), 0, 0),
            (outgoing, server, 0, b"".as_slice(), 1, 0),
            (outgoing, server, 0, b"".as_slice(), 0, 0),
            (outgoing, server, 1, get, 0, 0),
            (outgoing, server, 50, get, 1, 0),
        ] {
            let transport = Transport::Tcp { sequence, flags: if payload.is_empty() { SYN } else { ACK } };
            meter.observe(&Packet { source, destination, transport, payload });
            let counts = ledger.take_counts()[&0];
            assert_eq!((counts.sent, counts.received), (sent, received), "{source} at {sequence}");
        }
        let transport = Transport::Tcp { sequence: 90, flags: ACK };
        meter.observe(&Packet { source: outgoing, destination: server, transport, payload: b"*1\r\n" });
        assert_eq!(ledger.take_counts()[&0].opaque, 1);
    }
}
