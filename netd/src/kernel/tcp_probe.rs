//! TCP segments that make a socket send an acknowledgement and change nothing in it. Needs `CAP_NET_RAW`.

use std::io;
use std::marker::PhantomData;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with};

use super::KernelError;
use super::family::{Address, Socket};
use super::table::tcp_flag::{ACK, SYN};

const TCP: u8 = 6;
/// Of IPv4 and of TCP, without options.
const HEADER_BYTES: u8 = 20;
const HOP_LIMIT: u8 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Segment {
    /// Gets a challenge ACK (RFC 5961). conntrack neither creates an entry for it nor needs one.
    SynAck,
    /// Gets an ACK because it is outside the window. It passes another node's policy as part of its connection.
    Ack,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Probe<A: Address = Ipv4Addr> {
    pub(crate) from: A::Socket,
    pub(crate) to: A::Socket,
    pub(crate) segment: Segment,
}

impl<A: Address> Probe<A> {
    /// The kernel fills in an IPv4 header's length, ID and checksum.
    fn packet(&self, sequence_numbers: [u8; 8]) -> Vec<u8> {
        let flags = match self.segment {
            Segment::SynAck => SYN | ACK,
            Segment::Ack => ACK,
        };
        let addresses = [self.from.ip().bytes(), self.to.ip().bytes()].concat();
        let mut tcp = [self.from.port().to_be_bytes(), self.to.port().to_be_bytes()].concat();
        tcp.extend(sequence_numbers);
        tcp.extend([HEADER_BYTES << 2, flags, 0xff, 0xff, 0, 0, 0, 0]);
        let sum = checksum(&[&addresses[..], &[0, TCP, 0, HEADER_BYTES], &tcp].concat());
        tcp[16..18].copy_from_slice(&sum.to_be_bytes());
        let header: &[u8] = if A::IS_IPV6 {
            &[0x60, 0, 0, 0, 0, HEADER_BYTES, TCP, HOP_LIMIT]
        } else {
            &[0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, TCP, 0, 0]
        };
        [header, &addresses, &tcp].concat()
    }
}

pub(crate) fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.as_chunks::<2>().0.iter().map(|word| u16::from_be_bytes(*word));
    !words.fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    })
}

/// A socket that only sends.
pub(crate) struct ProbeSocket<A>(OwnedFd, PhantomData<A>);

impl<A: Address> ProbeSocket<A> {
    pub(crate) fn open() -> Result<Self, KernelError> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::from_raw(A::FAMILY.into()), SocketType::RAW, flags, Some(ipproto::RAW));
        let socket = socket.map_err(KernelError::refused("open", "a raw socket, which needs CAP_NET_RAW"))?;
        // Probes that wait for an absent neighbor count against the buffer, and must not block the others.
        let _ = nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::SndBufForce, &(8 << 20));
        Ok(Self(socket, PhantomData))
    }

    pub(crate) fn send(&self, probe: &Probe<A>) -> io::Result<()> {
        // A raw IPv6 socket would take the port for a protocol number.
        let to = SocketAddr::new((*probe.to.ip()).into(), 0);
        sendto(&self.0, &probe.packet(rand::random()), SendFlags::empty(), &to)?;
        Ok(())
    }
}
