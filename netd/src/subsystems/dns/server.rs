//! The UDP and TCP sockets. An answer from the zone or the cache is sent without starting a task.

use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use ipnetwork::Ipv4Network;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use super::clients::{AllowList, Limiter};
use super::forward::Forwarder;
use super::respond::{MAX_QUERY_BYTES, Outcome, Question, Response, Transport, respond};
use super::wire::framed;
use super::{Lookups, Resolvers, SharedZone};

/// Queries that wait for the node's resolvers, in total and per client. Further ones get SERVFAIL.
const MAX_FORWARDED: (usize, usize) = (1024, 256);
/// TCP connections, in total and per client. Further ones are closed.
pub(crate) const MAX_CONNECTIONS: (usize, usize) = (256, 64);
/// How long a TCP client may take to send a query or to read a response.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// Room for a burst of queries. The kernel caps it at net.core.rmem_max.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;
/// The delay after a socket error, which usually means that descriptors or memory ran out.
const ERROR_DELAY: Duration = Duration::from_millis(50);

/// Bound sockets.
#[derive(Debug)]
pub struct Sockets {
    /// For queries over UDP.
    pub udp: UdpSocket,
    /// For queries over TCP.
    pub tcp: TcpListener,
}

impl Sockets {
    /// Binds both, even if no interface has the address yet.
    pub fn bind(address: SocketAddrV4) -> io::Result<Self> {
        let open = |kind| -> io::Result<_> {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket = rustix::net::socket_with(AddressFamily::INET, kind, flags, None)?;
            sockopt::set_ip_freebind(&socket, true)?;
            sockopt::set_socket_reuseaddr(&socket, kind == SocketType::STREAM)?;
            rustix::net::bind(&socket, &address)?;
            Ok(socket)
        };
        let (udp, tcp) = (open(SocketType::DGRAM)?, open(SocketType::STREAM)?);
        sockopt::set_socket_recv_buffer_size(&udp, RECEIVE_BUFFER_BYTES)?;
        rustix::net::listen(&tcp, 128)?;
        Ok(Self { udp: UdpSocket::from_std(udp.into())?, tcp: TcpListener::from_std(tcp.into())? })
    }
}

/// What all queries share.
pub(crate) struct Server {
    zone: SharedZone,
    forwarder: Arc<Forwarder>,
    forwarded: Arc<Limiter>,
    lookups: Lookups,
}

impl Server {
    /// Answers from `zone`, and from `resolvers` for other names.
    pub fn new(zone: SharedZone, resolvers: Resolvers, lookups: Lookups) -> Arc<Self> {
        let forwarded = Limiter::new(MAX_FORWARDED.0, MAX_FORWARDED.1);
        Arc::new(Self { zone, forwarder: Forwarder::new(resolvers), forwarded, lookups })
    }

    /// Serves the Pods of `pod_cidr` and the node until the future is dropped.
    pub async fn serve(self: Arc<Self>, sockets: Sockets, pod_cidr: Ipv4Network) {
        // Separate tasks, so that a flood of datagrams cannot starve the listener.
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(Arc::clone(&self).serve_udp(Arc::new(sockets.udp), AllowList::new(pod_cidr)));
        tasks.spawn(self.serve_tcp(sockets.tcp, AllowList::new(pod_cidr)));
        tasks.join_next().await;
    }

    /// Everything that needs no waiting.
    fn respond(&self, query: &[u8], transport: Transport, allowed: bool) -> Outcome {
        let outcome = respond(&self.zone.read(), query, transport, allowed);
        match outcome {
            Outcome::Forward(response, question) => match self.forwarder.cached(&question) {
                Some(answer) => Outcome::Respond(response.complete(Some(answer))),
                None => Outcome::Forward(response, question),
            },
            outcome => outcome,
        }
    }

    async fn forward(&self, response: Response, question: Question, client: IpAddr) -> Response {
        let Some(_permit) = self.forwarded.acquire(client) else { return response.with_code(ResponseCode::ServFail) };
        let own = self.zone.read().server_address();
        response.complete(self.forwarder.resolve(question, own).await)
    }

    async fn serve_udp(self: Arc<Self>, socket: Arc<UdpSocket>, mut clients: AllowList) {
        // One more byte shows that a query is too long.
        let mut query = vec![0; MAX_QUERY_BYTES + 1];
        let mut out = Vec::new();
        loop {
            let (length, client) = match socket.recv_from(&mut query).await {
                Ok(received) => received,
                Err(error) => {
                    tracing::debug!(%error, "cannot receive a DNS query");
                    tokio::time::sleep(ERROR_DELAY).await;
                    continue;
                }
            };
            match self.respond(&query[..length], Transport::Udp, clients.allows(client.ip())) {
                Outcome::Ignore => {}
                Outcome::Respond(response) => self.send(&socket, response, client, &mut out).await,
                Outcome::Forward(response, question) => {
                    let (server, socket) = (Arc::clone(&self), Arc::clone(&socket));
                    tokio::spawn(async move {
                        let response = server.forward(response, question, client.ip()).await;
                        server.send(&socket, response, client, &mut Vec::new()).await;
                    });
                    // The task runs before the next query is read, so tasks cannot pile up ahead of the limit.
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    async fn send(&self, socket: &UdpSocket, response: Response, client: SocketAddr, out: &mut Vec<u8>) {
        self.lookups.record(client.ip(), &response);
        response.encode(out);
        if let Err(error) = socket.send_to(out, client).await {
            tracing::debug!(%client, %error, "cannot send a DNS response");
        }
    }

    async fn serve_tcp(self: Arc<Self>, listener: TcpListener, mut clients: AllowList) {
        let connections = Limiter::new(MAX_CONNECTIONS.0, MAX_CONNECTIONS.1);
        loop {
            let (stream, client) = match listener.accept().await {
                Ok((stream, client)) => (stream, client.ip()),
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a DNS connection");
                    tokio::time::sleep(ERROR_DELAY).await;
                    continue;
                }
            };
            if clients.allows(client)
                && let Some(permit) = connections.acquire(client)
            {
                let server = Arc::clone(&self);
                tokio::spawn(async move {
                    if let Err(error) = server.serve_connection(stream, client).await {
                        tracing::trace!(%client, %error, "a DNS connection ended");
                    }
                    drop(permit);
                });
            }
        }
    }

    /// Answers the queries of one connection in order.
    async fn serve_connection(&self, mut stream: TcpStream, client: IpAddr) -> io::Result<()> {
        stream.set_nodelay(true)?;
        loop {
            let query = timeout(TCP_TIMEOUT, read_query(&mut stream)).await??;
            let response = match self.respond(&query, Transport::Tcp, true) {
                Outcome::Ignore => return Ok(()),
                Outcome::Respond(response) => response,
                Outcome::Forward(response, question) => self.forward(response, question, client).await,
            };
            self.lookups.record(client, &response);
            let mut out = Vec::new();
            response.encode(&mut out);
            out = framed(&out)?;
            timeout(TCP_TIMEOUT, stream.write_all(&out)).await??;
        }
    }
}

async fn read_query(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > MAX_QUERY_BYTES {
        return Err(io::Error::other(format!("the query has {length} bytes; the limit is {MAX_QUERY_BYTES}")));
    }
    let mut query = vec![0; length];
    stream.read_exact(&mut query).await?;
    Ok(query)
}
