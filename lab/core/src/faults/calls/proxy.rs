//! Accepts redirected connections and detects their protocol.
//!
//! Each has one connection to its original destination and closes with it, so the caller's pool and load balancing
//! behave as without the proxy.

use std::{
    collections::BTreeSet,
    io::{self, Read},
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt::ip_original_dst};
use tokio::{
    io::{AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpSocket, TcpStream},
    time::sleep,
};
use trellis_proto::patience::stretched;

use super::{dns, http1, http2, ledger::Ledger};
use crate::base::{concurrency::lock, wait};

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
    pub address: SocketAddrV4,
    clients: Arc<Mutex<Clients>>,
}

impl Proxy {
    /// It runs until the current runtime is dropped.
    pub fn start(ledger: Ledger) -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, socket.local_addr()?.port());
        let proxy = Self { address, clients: Arc::default() };
        tokio::spawn(proxy.clone().accept(socket.listen(MAX_CONNECTIONS as u32)?, ledger));
        Ok(proxy)
    }

    pub fn serves(&self, client: SocketAddrV4) -> bool {
        lock(&self.clients).connected.contains(&client.into())
    }

    /// Succeeds if a connection from the calling thread to `destination` arrives here. The server sees nothing of it.
    pub fn probe(&self, destination: SocketAddrV4) -> io::Result<()> {
        let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        rustix::net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0))?;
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
            let Ok(destination) = ip_original_dst(&client) else { continue };
            // A direct connection to the proxy's port would loop.
            if destination == self.address || lock(&self.clients).connected.len() >= MAX_CONNECTIONS {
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

/// Where a connection was going.
#[derive(Clone)]
pub(super) struct Route {
    pub destination: SocketAddrV4,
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
        let socket = TcpSocket::new_v4()?;
        // The mark needs a privilege, and loopback addresses are never redirected.
        if !self.destination.ip().is_loopback() {
            setsockopt(&socket, sockopt::Mark, &PROXY_MARK)?;
        }
        socket.set_nodelay(true)?;
        socket.connect(self.destination.into()).await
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
