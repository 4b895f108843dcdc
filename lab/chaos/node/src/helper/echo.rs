//! ICMP echo requests (RFC 792), which the kernel of every node and Pod answers without a server.

use std::{
    io,
    net::{Ipv4Addr, UdpSocket},
    time::{Duration, Instant},
};

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use serde::{Deserialize, Serialize};

use crate::{Error, Result};

const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
/// Few enough for the socket's buffer, which must not be what loses a reply.
const BURST: u32 = 32;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Echoes {
    pub sent: u32,
    pub answered: u32,
    /// The time from the start of a burst to its first reply.
    pub fastest: Option<Duration>,
}

/// Sends bursts of requests, until `count` have been sent or a burst is not answered in full within `wait`.
pub(super) fn send(to: Ipv4Addr, count: u32, wait: Duration) -> Result<Echoes> {
    let raw = socket(AddressFamily::Inet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Icmp);
    // The datagram calls of the standard library work on a raw socket too.
    let socket = UdpSocket::from(raw.map_err(Error::errno("open an ICMP socket"))?);
    let mut echoes = Echoes::default();
    while echoes.sent < count && echoes.answered == echoes.sent {
        let size = BURST.min(count - echoes.sent);
        send_burst(&socket, to, size, wait, &mut echoes).map_err(Error::io(format!("probe {to}")))?;
    }
    Ok(echoes)
}

fn send_burst(socket: &UdpSocket, to: Ipv4Addr, size: u32, wait: Duration, echoes: &mut Echoes) -> io::Result<()> {
    let (tag, start) = (rand::random::<[u8; 8]>(), Instant::now());
    for _ in 0..size {
        socket.send_to(&request(tag), (to, 0))?;
    }
    echoes.sent += size;
    let mut packet = [0; 128];
    while echoes.answered < echoes.sent {
        // After the deadline, the replies that have arrived are still read: this process may have been descheduled.
        let left = wait.saturating_sub(start.elapsed()).max(Duration::from_micros(1));
        socket.set_read_timeout(Some(left))?;
        match socket.recv(&mut packet) {
            Ok(length) if is_reply(&packet[..length], tag) => {
                echoes.answered += 1;
                echoes.fastest = echoes.fastest.into_iter().chain([start.elapsed()]).min();
            }
            Ok(_) if start.elapsed() > wait * 2 => break,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The type, code, checksum, identifier and sequence number, followed by the tag as data.
fn request(tag: [u8; 8]) -> [u8; 16] {
    let mut packet = [0; 16];
    packet[0] = ECHO_REQUEST;
    packet[4..6].copy_from_slice(&tag[..2]);
    packet[8..].copy_from_slice(&tag);
    let add = |sum: u16, word: &[u8]| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes([word[0], word[1]]));
        sum + u16::from(carry)
    };
    let checksum = !packet.chunks(2).fold(0, add);
    packet[2..4].copy_from_slice(&checksum.to_be_bytes());
    packet
}

/// `packet` starts with its IP header.
fn is_reply(packet: &[u8], tag: [u8; 8]) -> bool {
    let header_length = packet.first().map_or(0, |byte| usize::from(byte & 0xf) * 4);
    packet.get(header_length) == Some(&ECHO_REPLY) && packet.ends_with(&tag)
}
