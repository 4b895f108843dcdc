//! Accepting connections: TCP or a unix socket, the same mutual TLS on both.
//!
//! Handshakes run beside each other, each with a deadline, their number bounded in all and for each
//! address: who comes beyond that is refused at once, so that a peer that connects and says nothing
//! delays nobody. So are connections without a certificate, which also end after a while: they are
//! for redeeming a token, and anybody can have them. A [`Login`] lifts both limits. A refused connection is logged with its address.

mod split;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use futures::future::{BoxFuture, Fuse, FusedFuture as _, FutureExt as _};
use rustls::ServerConfig;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, UnixListener},
    sync::mpsc,
};
use tokio_rustls::{
    LazyConfigAcceptor,
    server::{StartHandshake, TlsStream},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

use crate::identity::Identity;
use crate::patience::stretched;
use crate::pki;
use crate::quota::{Full, Lease, Quota};
use split::{Detached, Split};
pub use split::{SplitIncoming, listen_split};
use trellis_atomic_file::ignore_missing;

/// A handshake takes two round trips; five seconds leave room for a slow machine.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Handshakes under way at once, per listener: more than all clients of a benchmark begin together.
const HANDSHAKES_AT_ONCE: usize = 512;
/// … from one address. A node has three daemons and some people.
const HANDSHAKES_A_SOURCE: usize = 128;
/// Connections without a certificate at once, per listener: that many machines join together.
const ANONYMOUS_AT_ONCE: usize = 128;
/// … from one address.
const ANONYMOUS_A_SOURCE: usize = 16;
/// … and how long each may last: joining takes some calls.
const ANONYMOUS_TIME: Duration = Duration::from_secs(60);
/// Connections accepted but not yet taken up by the server.
const ACCEPT_QUEUE: usize = 64;

/// Who is at the other end of a connection; in every request's extensions.
#[derive(Clone, Debug)]
pub struct PeerInfo {
    /// None: the certificate is a [user's](pki::UserSubject), or none was shown ([`crate::tls::ClientAuth::Optional`]).
    pub identity: Option<Identity>,
    /// Where from; for the log.
    pub address: String,
    /// The certificate shown, DER.
    pub certificate: Option<Arc<[u8]>>,
    /// SHA-256 of its public key, hex, as [`pki::request_key`] has it.
    pub key: Option<Arc<str>>,
}

/// The peer of a request, as the listener found it.
pub fn peer<T>(request: &tonic::Request<T>) -> Option<&PeerInfo> {
    request.extensions().get::<PeerInfo>()
}

/// Both kinds of byte stream.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    fn detach(self: Box<Self>) -> io::Result<Detached>;
}

/// An accepted, verified connection.
pub struct Connection {
    stream: Box<TlsStream<Box<dyn Stream>>>,
    peer: PeerInfo,
    login: Login,
    offered_http1: bool,
    /// See [`Connection::close_when`].
    closing: Option<Fuse<BoxFuture<'static, ()>>>,
}

impl Connection {
    /// Fails all reads and writes once `event`, or that of an earlier call, has happened. That ends every stream on the
    /// connection.
    pub fn close_when(&mut self, event: impl Future<Output = ()> + Send + 'static) {
        let event = match self.closing.take() {
            Some(earlier) => futures::future::select(earlier, event.boxed()).map(drop).boxed(),
            None => event.boxed(),
        };
        self.closing = Some(event.fuse());
    }

    /// Closes the connection when `credentials` no longer trust the CA of the peer's certificate.
    #[must_use]
    pub fn while_trusted(mut self, credentials: &crate::tls::Credentials) -> Self {
        if let Some(certificate) = self.peer.certificate.clone() {
            self.close_when(credentials.distrusted(certificate));
        }
        self
    }

    fn check_open(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let closed =
            self.closing.as_mut().is_some_and(|event| event.is_terminated() || event.poll_unpin(cx).is_ready());
        if closed { Err(io::ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
    }

    /// Whether the client also speaks HTTP/1.1, or names no protocol. REST clients do; gRPC clients offer only HTTP/2.
    #[must_use]
    pub fn offered_http1(&self) -> bool {
        self.offered_http1
    }

    /// For the requests of this connection.
    #[must_use]
    pub fn login(&self) -> Login {
        self.login.clone()
    }
}

/// Holds the limits of a connection without a certificate until a request on it proves an identity.
#[derive(Clone, Debug)]
pub struct Login(Option<Arc<Mutex<Option<Lease>>>>);

impl Login {
    fn new(lease: Option<Lease>) -> Self {
        Self(lease.map(|lease| Arc::new(Mutex::new(Some(lease)))))
    }

    /// From now on the connection is not counted as anonymous, and has no time limit.
    pub fn confirm(&self) {
        if let Some(lease) = &self.0 {
            *lease.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
    }

    fn has_expired(&self, cx: &mut Context<'_>) -> bool {
        self.0.as_ref().is_some_and(|lease| {
            let mut lease = lease.lock().unwrap_or_else(PoisonError::into_inner);
            lease.as_mut().is_some_and(|lease| lease.poll_end(cx).is_ready())
        })
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("peer", &self.peer).finish_non_exhaustive()
    }
}

impl Connected for Connection {
    type ConnectInfo = PeerInfo;
    fn connect_info(&self) -> PeerInfo {
        self.peer.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.login.has_expired(cx) {
            tracing::info!(address = self.peer.address, "closed an unauthenticated connection at its time limit");
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.check_open(cx)?;
        Pin::new(&mut *self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check_open(cx)?;
        Pin::new(&mut *self.stream).poll_write(cx, buf)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(cx)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(cx)?;
        Pin::new(&mut *self.stream).poll_write_vectored(cx, bufs)
    }
}

/// Where to listen.
#[derive(Clone, Debug)]
pub enum Listen {
    /// An address.
    Tcp(SocketAddr),
    /// A path; a stale socket there is replaced. Open to all local users: TLS decides.
    Unix(PathBuf),
}

/// What tonic's `serve_with_incoming` takes.
pub type Incoming = ReceiverStream<io::Result<Connection>>;

/// Listens and yields verified connections until the receiver is dropped.
pub async fn listen(at: &Listen, tls: Arc<ServerConfig>) -> io::Result<Incoming> {
    start(at, tls, None).await
}

async fn start(at: &Listen, tls: Arc<ServerConfig>, split: Option<Split>) -> io::Result<Incoming> {
    let (tx, rx) = mpsc::channel(ACCEPT_QUEUE);
    let acceptor = Acceptor {
        split: split.map(Arc::new),
        tls,
        handshakes: Quota::new(HANDSHAKES_AT_ONCE, HANDSHAKES_A_SOURCE),
        anonymous: Quota::new(ANONYMOUS_AT_ONCE, ANONYMOUS_A_SOURCE),
        tx,
    };
    match at {
        Listen::Tcp(address) => {
            let listener = TcpListener::bind(address).await?;
            tokio::spawn(async move {
                while !acceptor.tx.is_closed() {
                    tokio::select! {
                        () = acceptor.tx.closed() => break,
                        accepted = listener.accept() => match accepted {
                            Ok((stream, from)) => {
                                // Small messages must not wait for each other.
                                drop(stream.set_nodelay(true));
                                acceptor.handshake(Box::new(stream), from.to_string(), Some(from.ip()));
                            }
                            Err(error) => pause_after(&error).await,
                        }
                    }
                }
            });
        }
        Listen::Unix(path) => {
            let listener = bind_unix(path)?;
            tokio::spawn(async move {
                loop {
                    tokio::select! {
                        () = acceptor.tx.closed() => break,
                        accepted = listener.accept() => match accepted {
                            Ok((stream, _)) => acceptor.handshake(Box::new(stream), "unix socket".to_owned(), None),
                            Err(error) => pause_after(&error).await,
                        }
                    }
                }
            });
        }
    }
    Ok(ReceiverStream::new(rx))
}

/// accept() fails for want of descriptors: trying again at once would spin.
async fn pause_after(error: &io::Error) {
    tracing::warn!(%error, "accepting a connection failed");
    tokio::time::sleep(Duration::from_millis(100)).await;
}

fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder)?;
    }
    ignore_missing(std::fs::remove_file(path))?;
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666))?;
    Ok(listener)
}

#[derive(Clone)]
struct Acceptor {
    tls: Arc<ServerConfig>,
    handshakes: Arc<Quota>,
    anonymous: Arc<Quota>,
    tx: mpsc::Sender<io::Result<Connection>>,
    split: Option<Arc<Split>>,
}

/// A connection whose ClientHello has been read.
type Hello = StartHandshake<Box<dyn Stream>>;

/// Where a connection comes from, and when its handshake must be over.
struct Arrival {
    address: String,
    source: Option<IpAddr>,
    deadline: tokio::time::Instant,
}

impl Arrival {
    /// Runs one step of the handshake. A failure returns the stream, if there still is one.
    async fn step<T>(&self, step: impl Future<Output = Result<T, (io::Error, Option<Box<dyn Stream>>)>>) -> Option<T> {
        let address = &self.address;
        match tokio::time::timeout_at(self.deadline, step).await {
            Ok(Ok(done)) => return Some(done),
            Ok(Err((error, stream))) => {
                tracing::warn!(%address, %error, "refused a connection: TLS handshake failed");
                linger(stream?).await;
            }
            Err(_) => tracing::warn!(%address, "refused a connection: no TLS handshake within 5 s"),
        }
        None
    }
}

impl Acceptor {
    /// Never waits: other peers are behind this one. A stream that is dropped is closed.
    fn handshake(&self, stream: Box<dyn Stream>, address: String, source: Option<IpAddr>) {
        let slot = match self.handshakes.take(source, Instant::now()) {
            Ok(slot) => slot,
            Err(full) => return tell(&full, &address, "too many concurrent TLS handshakes"),
        };
        let arrival = Arrival { address, source, deadline: tokio::time::Instant::now() + stretched(HANDSHAKE_TIMEOUT) };
        let mut acceptor = self.clone();
        tokio::spawn(async move {
            let _slot = slot;
            let Some(hello) = arrival.step(read_hello(stream)).await else { return };
            match acceptor.split.take() {
                Some(split) if offers(&hello, crate::heartbeat::ALPN) => acceptor.tx = split.heartbeats.clone(),
                Some(split) => return acceptor.pass_to_api(&split, hello, arrival),
                None => {}
            }
            acceptor.finish(hello, arrival).await;
        });
    }

    fn pass_to_api(self, split: &Split, hello: Hello, arrival: Arrival) {
        let slot = match split.api_handshakes.take(arrival.source, Instant::now()) {
            Ok(slot) => slot,
            Err(full) => return tell(&full, &arrival.address, "too many concurrent TLS handshakes"),
        };
        let (accepted, socket) = (hello.accepted, hello.io.detach());
        split.api.spawn(async move {
            let _slot = slot;
            match socket.and_then(Detached::attach) {
                Ok(stream) => self.finish(Hello::from_parts(accepted, stream), arrival).await,
                Err(error) => tracing::warn!(address = arrival.address, %error, "accepting a connection failed"),
            }
        });
    }

    async fn finish(self, hello: Hello, arrival: Arrival) {
        // The negotiated protocol does not tell this.
        let offered_http1 = hello.client_hello().alpn().is_none() || offers(&hello, b"http/1.1");
        let handshake = hello.into_stream(self.tls).into_fallible();
        let handshake = async { handshake.await.map_err(|(error, stream)| (error, Some(stream))) };
        let Some(stream) = arrival.step(handshake).await else { return };
        let Arrival { address, source, .. } = arrival;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|c| c.first()).map(|c| c.to_vec());
        let identity = match certificate.as_deref().map(Identity::from_der).transpose() {
            Ok(identity) => identity,
            // A user has no role; the services read the subject from the certificate.
            Err(_) if certificate.as_deref().and_then(pki::UserSubject::from_der).is_some() => None,
            Err(error) => {
                tracing::warn!(%address, %error, "refused a connection: unknown role");
                return;
            }
        };
        let lease = match certificate.is_none().then(|| self.anonymous.take(source, Instant::now())).transpose() {
            Ok(slot) => slot.map(|slot| Lease::new(slot, stretched(ANONYMOUS_TIME))),
            Err(full) => return tell(&full, &address, "too many connections without a certificate"),
        };
        let key = certificate.as_deref().and_then(pki::certificate_key).map(Into::into);
        let peer = PeerInfo { identity, address, certificate: certificate.map(Into::into), key };
        let connection =
            Connection { stream: Box::new(stream), peer, login: Login::new(lease), offered_http1, closing: None };
        // The receiver is gone only when the server stops.
        drop(self.tx.send(Ok(connection)).await);
    }
}

async fn read_hello(stream: Box<dyn Stream>) -> Result<Hello, (io::Error, Option<Box<dyn Stream>>)> {
    let mut acceptor = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream);
    (&mut acceptor).await.map_err(|error| (error, acceptor.take_io()))
}

fn offers(hello: &Hello, protocol: &[u8]) -> bool {
    hello.client_hello().alpn().is_some_and(|mut offered| offered.any(|name| name == protocol))
}

/// Lets a refused client read why. In TLS 1.3 it writes before it hears the verdict; were the socket closed by then,
/// that write would fail first, and an expired certificate would look like a member that is down.
async fn linger(mut stream: Box<dyn Stream>) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    /// A round trip of a slow line, and what HTTP/2 may send unasked, twice over.
    const MOST: (Duration, u64) = (Duration::from_secs(1), 128 << 10);
    let drained = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(MOST.1), &mut tokio::io::sink()).await
    };
    // It is closed either way.
    drop(tokio::time::timeout(MOST.0, drained).await);
}

fn tell(full: &Full, address: &str, why: &str) {
    if let Some(refused) = full.tell {
        tracing::warn!(address, refused, "refused connections, most recently: {why}");
    }
}
