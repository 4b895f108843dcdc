//! Accepts redirected connections and detects their protocol.
//!
//! Each has one connection to its original destination and closes with it, so the caller's pool and load balancing
//! behave as without the proxy.

use std::{
    collections::BTreeSet,
    io::{self, Read},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{
    AddressFamily, SocketFlags, SocketType,
    sockopt::{ip_original_dst, ipv6_original_dst},
};
use tokio::{
    io::{AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpSocket, TcpStream},
    time::sleep,
};
use trellis_proto::patience::stretched;

use super::{dns, http1, http2, ledger::Ledger};
use crate::{
    base::{concurrency::lock, wait},
    faults::ip::IpVersion,
};

/// Exempts the proxy's own connections from the redirection. It has none of the bits that netd uses.
pub(super) const PROXY_MARK: u32 = 0x7472_0000;
const MAX_CONNECTIONS: usize = 4096;
const PROBE_ANSWER: [u8; 7] = *b"trellis";
const PROBE_LIMIT: Duration = Duration::from_secs(3);
/// How long to wait for more of what may be the start of a request.
const DETECTION_LIMIT: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Clients {
    connected: BTreeSet<SocketAddr>,
    probe_port: Option<u16>,
}

#[derive(Clone)]
pub(super) struct Proxy {
    /// Of its listeners: one for each family that the namespace has.
    addresses: Vec<SocketAddr>,
    clients: Arc<Mutex<Clients>>,
}

impl Proxy {
    /// It runs until the current runtime is dropped.
    pub fn start(ledger: Ledger) -> io::Result<Self> {
        let mut listeners = vec![listen(IpVersion::V4)?];
        listeners.extend(listen(IpVersion::V6).ok());
        let addresses = listeners.iter().map(TcpListener::local_addr).collect::<io::Result<_>>()?;
        let proxy = Self { addresses, clients: Arc::default() };
        for listener in listeners {
            tokio::spawn(proxy.clone().accept(listener, ledger.clone()));
        }
        Ok(proxy)
    }

    pub fn address(&self, version: IpVersion) -> Option<SocketAddr> {
        self.addresses.iter().copied().find(|address| IpVersion::of(address.ip()) == version)
    }

    pub fn serves(&self, client: SocketAddr) -> bool {
        lock(&self.clients).connected.contains(&client)
    }

    /// Succeeds if a connection from the calling thread to `destination` arrives here. The server sees nothing of it.
    pub fn probe(&self, destination: SocketAddr) -> io::Result<()> {
        let version = IpVersion::of(destination.ip());
        let family = version.choose(AddressFamily::INET, AddressFamily::INET6);
        let socket = rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        rustix::net::bind(&socket, &SocketAddr::new(version.unspecified(), 0))?;
        let mut stream = std::net::TcpStream::from(socket);
        stream.set_write_timeout(Some(stretched(PROBE_LIMIT)))?;
        stream.set_read_timeout(Some(stretched(PROBE_LIMIT)))?;
        lock(&self.clients).probe_port = Some(stream.local_addr()?.port());
        let mut answer = [0; PROBE_ANSWER.len()];
        let connected = rustix::net::connect(&stream, &destination).map_err(io::Error::from);
        let answered = connected.and_then(|()| stream.read_exact(&mut answer));
        lock(&self.clients).probe_port = None;
        answered?;
        if answer == PROBE_ANSWER { Ok(()) } else { Err(io::Error::other("the connection was not redirected")) }
    }

    async fn accept(self, listener: TcpListener, ledger: Ledger) {
        loop {
            let Ok((mut client, peer)) = listener.accept().await else {
                sleep(wait::PERIOD).await;
                continue;
            };
            if lock(&self.clients).probe_port == Some(peer.port()) {
                let _ = client.write_all(&PROBE_ANSWER).await;
                continue;
            }
            let Ok(destination) = original_destination(&client, IpVersion::of(peer.ip())) else { continue };
            // A direct connection to the proxy's port would loop.
            if self.addresses.contains(&destination) || lock(&self.clients).connected.len() >= MAX_CONNECTIONS {
                continue;
            }
            lock(&self.clients).connected.insert(peer);
            let (proxy, route) = (self.clone(), Route { destination, ledger: ledger.clone() });
            tokio::spawn(async move {
                route.relay(client).await;
                lock(&proxy.clients).connected.remove(&peer);
            });
        }
    }
}

fn new_socket(version: IpVersion) -> io::Result<TcpSocket> {
    match version {
        IpVersion::V4 => TcpSocket::new_v4(),
        IpVersion::V6 => TcpSocket::new_v6(),
    }
}

fn listen(version: IpVersion) -> io::Result<TcpListener> {
    let socket = new_socket(version)?;
    socket.bind((version.loopback(), 0).into())?;
    socket.listen(MAX_CONNECTIONS as u32)
}

fn original_destination(client: &TcpStream, version: IpVersion) -> io::Result<SocketAddr> {
    Ok(match version {
        IpVersion::V4 => ip_original_dst(client)?.into(),
        // Without the flow label, which would make it unequal to the watched address.
        IpVersion::V6 => ipv6_original_dst(client).map(|found| (*found.ip(), found.port()))?.into(),
    })
}

/// Where a connection was going.
#[derive(Clone)]
pub(super) struct Route {
    pub destination: SocketAddr,
    pub ledger: Ledger,
}

enum Detected {
    Http1,
    Http2,
    Other,
    Closed,
}

impl Route {
    /// The client sees every error as a reset.
    pub async fn relay(self, mut client: TcpStream) {
        if self.serve(&mut client).await.is_err() {
            let _ = client.set_zero_linger();
        }
    }

    pub async fn connect(&self) -> io::Result<TcpStream> {
        let socket = new_socket(IpVersion::of(self.destination.ip()))?;
        // The mark needs a privilege, and loopback addresses are never redirected.
        if !self.destination.ip().is_loopback() {
            setsockopt(&socket, sockopt::Mark, &PROXY_MARK)?;
        }
        socket.set_nodelay(true)?;
        socket.connect(self.destination).await
    }

    async fn serve(&self, client: &mut TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        let mut server = self.connect().await?;
        if self.destination.port() == dns::PORT {
            return dns::serve(client, server, &self.ledger).await;
        }
        let detected = tokio::select! {
            biased;
            detected = detect_by_client(client) => detected?,
            detected = detect_by_server(&server) => detected?,
        };
        match detected {
            Detected::Http1 => return http1::serve(client, server, self).await,
            Detected::Http2 => return http2::serve(client, server, self).await,
            Detected::Other => self.ledger.count_opaque(self.destination),
            Detected::Closed => {}
        }
        copy_bidirectional(client, &mut server).await.map(drop)
    }
}

async fn detect_by_client(client: &TcpStream) -> io::Result<Detected> {
    let (mut buffer, mut first_bytes_at) = ([0; http2::PREFACE.len()], None);
    loop {
        let length = client.peek(&mut buffer).await?;
        let start = &buffer[..length];
        if start.is_empty() {
            return Ok(Detected::Closed);
        } else if start.starts_with(b"PRI *") {
            return Ok(Detected::Http2);
        } else if http1::starts_request(start) {
            return Ok(Detected::Http1);
        }
        let may_be_method = start.strip_suffix(b" ").unwrap_or(start).iter().all(u8::is_ascii_uppercase);
        if !may_be_method || first_bytes_at.get_or_insert_with(Instant::now).elapsed() > DETECTION_LIMIT {
            return Ok(Detected::Other);
        }
        sleep(wait::PERIOD).await;
    }
}

/// For protocols in which the server speaks first. An HTTP/2 server may do so too, with its settings.
async fn detect_by_server(server: &TcpStream) -> io::Result<Detected> {
    let mut buffer = [0; 9];
    let length = server.peek(&mut buffer).await?;
    Ok(match buffer[..length] {
        [] => Detected::Closed,
        [0, 0, _, 4, 0, 0, 0, 0, 0] => Detected::Http2,
        _ => Detected::Other,
    })
}
