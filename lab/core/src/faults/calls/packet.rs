//! Reads and writes the few fields of IPv4 packets that the meter and DNS faults need.

use std::net::{Ipv4Addr, SocketAddrV4};

use crate::faults::shaper::Protocol;

const ETHERNET_HEADER_BYTES: usize = 14;
const UDP_HEADER_BYTES: usize = 8;
pub(super) const SYN: u8 = 0x02;
pub(super) const RST: u8 = 0x04;
pub(super) const ACK: u8 = 0x10;

pub(super) struct Packet<'a> {
    pub source: SocketAddrV4,
    pub destination: SocketAddrV4,
    pub transport: Transport,
    pub payload: &'a [u8],
}

#[derive(Clone, Copy)]
pub(super) enum Transport {
    Udp,
    Tcp { sequence: u32, flags: u8 },
}

impl<'a> Packet<'a> {
    /// `None` for other protocols and for later fragments.
    pub fn parse(frame: &'a [u8]) -> Option<Self> {
        let (ethernet, packet) = frame.split_at_checked(ETHERNET_HEADER_BYTES)?;
        let ip = packet.first_chunk::<20>()?;
        if !ethernet.ends_with(&[8, 0]) || u16::from_be_bytes([ip[6] & 0x1f, ip[7]]) != 0 {
            return None;
        }
        let segment = packet.get(usize::from(ip[0] & 0xf) * 4..)?;
        let (transport, header_bytes) = if ip[9] == Protocol::Tcp as u8 {
            let tcp = segment.first_chunk::<20>()?;
            let sequence = u32::from_be_bytes(*tcp[4..].first_chunk()?);
            (Transport::Tcp { sequence, flags: tcp[13] & (SYN | RST | ACK) }, usize::from(tcp[12] >> 4) * 4)
        } else if ip[9] == Protocol::Udp as u8 {
            (Transport::Udp, UDP_HEADER_BYTES)
        } else {
            return None;
        };
        let end = |address: usize, port: usize| {
            let port = u16::from_be_bytes(*segment.get(port..)?.first_chunk()?);
            Some(SocketAddrV4::new(Ipv4Addr::from(*ip[address..].first_chunk::<4>()?), port))
        };
        Some(Self { source: end(12, 0)?, destination: end(16, 2)?, transport, payload: segment.get(header_bytes..)? })
    }

    /// A UDP packet in the other direction, for a raw socket, which fills in the IP length and checksum.
    pub fn reply(&self, payload: &[u8]) -> Vec<u8> {
        let mut packet = vec![0x45, 0, 0, 0, 0, 0, 0, 0, 64, Protocol::Udp as u8, 0, 0];
        packet.extend(self.destination.ip().octets());
        packet.extend(self.source.ip().octets());
        let length = (UDP_HEADER_BYTES + payload.len()) as u16;
        packet.extend([self.destination.port(), self.source.port(), length, 0].map(u16::to_be_bytes).as_flattened());
        packet.extend(payload);
        packet
    }
}
