//! Reads and writes the few fields of IP packets that the meter and DNS faults need.

use std::net::{IpAddr, SocketAddr};

use crate::faults::{
    ip::{self, IpVersion},
    shaper::Protocol,
};

const ETHERNET_HEADER_BYTES: usize = 14;
const UDP_HEADER_BYTES: usize = 8;
const HOP_LIMIT: u8 = 64;
pub(super) const SYN: u8 = 0x02;
pub(super) const RST: u8 = 0x04;
pub(super) const ACK: u8 = 0x10;

pub(super) struct Packet<'a> {
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub transport: Transport,
    pub payload: &'a [u8],
}

#[derive(Clone, Copy)]
pub(super) enum Transport {
    Udp,
    Tcp { sequence: u32, flags: u8 },
}

impl<'a> Packet<'a> {
    /// `None` for other protocols, for later fragments, and behind IPv6 extension headers.
    pub fn parse(frame: &'a [u8]) -> Option<Self> {
        let (ethernet, packet) = frame.split_at_checked(ETHERNET_HEADER_BYTES)?;
        let version = IpVersion::BOTH.into_iter().find(|version| ethernet.ends_with(&version.ether_type()))?;
        let ip = packet.get(..version.header_bytes() as usize)?;
        let segment = match version {
            IpVersion::V4 if u16::from_be_bytes([ip[6] & 0x1f, ip[7]]) != 0 => return None,
            IpVersion::V4 => packet.get(usize::from(ip[0] & 0xf) * 4..)?,
            IpVersion::V6 => &packet[ip.len()..],
        };
        let protocol = ip[version.protocol_offset() as usize];
        let (transport, header_bytes) = if protocol == Protocol::Tcp as u8 {
            let tcp = segment.first_chunk::<20>()?;
            let sequence = u32::from_be_bytes(*tcp[4..].first_chunk()?);
            (Transport::Tcp { sequence, flags: tcp[13] & (SYN | RST | ACK) }, usize::from(tcp[12] >> 4) * 4)
        } else if protocol == Protocol::Udp as u8 {
            (Transport::Udp, UDP_HEADER_BYTES)
        } else {
            return None;
        };
        let end = |address: u32, port: usize| {
            let bytes = &ip[address as usize..];
            let address = match version {
                IpVersion::V4 => IpAddr::from(*bytes.first_chunk::<4>()?),
                IpVersion::V6 => IpAddr::from(*bytes.first_chunk::<16>()?),
            };
            Some(SocketAddr::new(address, u16::from_be_bytes(*segment.get(port..)?.first_chunk()?)))
        };
        let source = end(version.source_offset(), 0)?;
        let destination = end(version.destination_offset(), 2)?;
        Some(Self { source, destination, transport, payload: segment.get(header_bytes..)? })
    }

    /// A UDP packet in the other direction, for a raw socket, which fills in the length and checksum of an IPv4 header.
    pub fn reply(&self, payload: &[u8]) -> Vec<u8> {
        let udp = Protocol::Udp as u8;
        let addresses = [self.destination.ip(), self.source.ip()].map(ip::octets).concat();
        let length = ((UDP_HEADER_BYTES + payload.len()) as u16).to_be_bytes();
        let ports = [self.destination.port(), self.source.port()].map(u16::to_be_bytes).concat();
        let pseudo_header = [&addresses[..], &[0, udp], &length].concat();
        let checksum = udp_checksum(&[&pseudo_header[..], &ports, &length, payload].concat());
        let start: &[u8] = match IpVersion::of(self.source.ip()) {
            IpVersion::V4 => &[0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, udp, 0, 0],
            IpVersion::V6 => &[0x60, 0, 0, 0, length[0], length[1], udp, HOP_LIMIT],
        };
        [start, &addresses, &ports, &length, &checksum.to_be_bytes(), payload].concat()
    }
}

/// RFC 768. Zero would mean that there is none, which IPv6 does not allow.
fn udp_checksum(bytes: &[u8]) -> u16 {
    let words = bytes.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    let sum: u64 = words.map(u64::from).sum();
    u16::MAX - (sum % u64::from(u16::MAX)) as u16
}
