//! Tries flows with real packets.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use nix::net::if_::if_nametoindex;

use super::plan::{Flow, HOST, LAN, NIC, Protocol};
use super::site::Site;

const ATTEMPT_LIMIT: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(100);
/// More than two packets.
const LARGE_BYTES: usize = 4000;

/// The client, as the server of a flow that passed saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    From(IpAddr),
    /// These addresses are random, so they differ between two copies of a site.
    FromLinkLocal,
}

/// Tries all at once, each until it passes or its limit is over.
pub fn all(site: &Site, flows: &[&Flow], limit: impl Fn(&Flow) -> Duration) -> Vec<Option<Seen>> {
    std::thread::scope(|scope| {
        let mut probes = Vec::new();
        for &flow in flows {
            let deadline = Instant::now() + limit(flow);
            probes.push(scope.spawn(move || probe(site, flow, deadline)));
        }
        probes.into_iter().map(|probe| probe.join().unwrap()).collect()
    })
}

fn probe(site: &Site, flow: &Flow, deadline: Instant) -> Option<Seen> {
    loop {
        let client = match flow.protocol {
            Protocol::Tcp => tcp(site, flow),
            Protocol::Udp => udp(site, flow, 16),
            Protocol::FragmentedUdp => udp(site, flow, LARGE_BYTES),
        };
        match client {
            Ok(IpAddr::V6(address)) if address.is_unicast_link_local() => return Some(Seen::FromLinkLocal),
            Ok(address) => return Some(Seen::From(address)),
            Err(_) if Instant::now() >= deadline => return None,
            Err(_) => std::thread::sleep(PAUSE),
        }
    }
}

/// Link-local flows are all on the LAN.
fn socket_address(site: &Site, machine: &str, address: IpAddr, port: u16) -> SocketAddr {
    match address {
        IpAddr::V6(address) if address.is_unicast_link_local() => {
            let interface = if machine == HOST { LAN } else { NIC };
            let index = site.machine(machine).run(move || if_nametoindex(interface).unwrap());
            SocketAddrV6::new(address, port, 0, index).into()
        }
        _ => (address, port).into(),
    }
}

/// Sends data both ways, and returns the client's address.
fn tcp(site: &Site, flow: &Flow) -> io::Result<IpAddr> {
    let listen = socket_address(site, &flow.server, flow.listen, flow.port);
    let dial = socket_address(site, &flow.client, flow.dial, flow.port);
    let listener = site.machine(&flow.server).run(move || TcpListener::bind(listen))?;
    // On a thread of its own, so that the namespace's thread is free for other flows.
    let connect = move || std::thread::spawn(move || TcpStream::connect_timeout(&dial, ATTEMPT_LIMIT));
    let client = site.machine(&flow.client).run(connect).join().unwrap()?;
    let limit = nix::sys::time::TimeVal::new(1, 0);
    nix::sys::socket::setsockopt(&listener, nix::sys::socket::sockopt::ReceiveTimeout, &limit)?;
    let (server, from) = listener.accept()?;
    for (mut sender, mut receiver) in [(&client, &server), (&server, &client)] {
        receiver.set_read_timeout(Some(ATTEMPT_LIMIT))?;
        sender.write_all(&[7; LARGE_BYTES])?;
        receiver.read_exact(&mut [0; LARGE_BYTES])?;
    }
    Ok(from.ip())
}

fn udp(site: &Site, flow: &Flow, bytes: usize) -> io::Result<IpAddr> {
    let listen = socket_address(site, &flow.server, flow.listen, flow.port);
    let any: IpAddr = if flow.dial.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let server = site.machine(&flow.server).run(move || UdpSocket::bind(listen))?;
    let client = site.machine(&flow.client).run(move || UdpSocket::bind((any, 0)))?;
    client.connect(socket_address(site, &flow.client, flow.dial, flow.port))?;
    client.set_read_timeout(Some(ATTEMPT_LIMIT))?;
    server.set_read_timeout(Some(ATTEMPT_LIMIT))?;
    let mut datagram = vec![7; bytes];
    client.send(&datagram)?;
    let (length, from) = server.recv_from(&mut datagram)?;
    server.send_to(&datagram[..length], from)?;
    if client.recv(&mut datagram)? == bytes { Ok(from.ip()) } else { Err(io::ErrorKind::InvalidData.into()) }
}
