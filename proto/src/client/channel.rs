//! Making a channel to one member: TCP or a unix socket, always with mutual TLS.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::{
    Status,
    transport::{Channel, Endpoint, Uri},
};

use super::dial::{Closable, Closer, ConnectBackoff, HandshakeBackoff};
use super::refusal::{Refusal, Watched};
use crate::{patience::stretched, tls::ClientTls};

/// How a connection notices that its peer is gone.
///
/// A machine that lost power, or a partition, shows as data that the peer's kernel does not acknowledge. That needs no
/// CPU time from the peer's process, so its limit can be short. HTTP/2 pings also find a frozen process, but cannot
/// tell it from a busy one, and a reconnection makes that one busier.
#[derive(Clone, Copy, Debug)]
pub(super) struct Keepalive {
    ping_interval: Duration,
    ping_timeout: Duration,
    /// `TCP_USER_TIMEOUT`.
    ack_timeout: Duration,
    /// When the kernel probes an idle connection.
    tcp_probe_after: Option<Duration>,
    /// The largest HTTP/2 frame that the peer may send, and that a ping may wait for. 16 KiB by default.
    max_frame_bytes: Option<u32>,
}

impl Keepalive {
    /// For clients that have no other way to learn of a failure.
    pub(super) const CLIENT: Self = Self {
        ping_interval: Duration::from_millis(500),
        ping_timeout: Duration::from_secs(2),
        ack_timeout: Duration::from_millis(800),
        tcp_probe_after: None,
        max_frame_bytes: None,
    };
    /// A ping, or its answer, waits behind what was sent before it, and a slow line takes seconds for that.
    pub(super) const BULK: Self = Self {
        ping_timeout: Duration::from_secs(20),
        ack_timeout: Duration::from_secs(20),
        max_frame_bytes: Some(crate::BULK_FRAME_BYTES),
        ..Self::CLIENT
    };
    /// For connections whose requests have timeouts of their own.
    pub(super) const PEER: Self = Self {
        ping_interval: Duration::from_secs(15),
        ping_timeout: Duration::from_secs(10),
        ack_timeout: Duration::from_secs(1),
        tcp_probe_after: None,
        max_frame_bytes: None,
    };
    /// For watches, which may send nothing for a long time.
    pub(super) const DAEMON: Self = Self {
        ping_interval: Duration::from_secs(10),
        ack_timeout: Duration::from_secs(3),
        tcp_probe_after: Some(Duration::from_secs(3)),
        ..Self::PEER
    };

    /// On other systems, only the pings notice a failure.
    #[cfg(target_os = "linux")]
    fn configure(&self, stream: &TcpStream, allowance: Duration) -> io::Result<()> {
        use rustix::net::sockopt;
        let millis = u32::try_from((stretched(self.ack_timeout) + allowance).as_millis()).unwrap_or(u32::MAX);
        sockopt::set_tcp_user_timeout(stream, millis)?;
        if let Some(idle) = self.tcp_probe_after {
            sockopt::set_tcp_keepidle(stream, stretched(idle))?;
            sockopt::set_tcp_keepintvl(stream, stretched(Duration::from_secs(1)))?;
            sockopt::set_socket_keepalive(stream, true)?;
        }
        Ok(())
    }
}

/// How a channel connects.
#[derive(Clone)]
pub(super) struct Dial {
    pub keepalive: Keepalive,
    pub refusal: Refusal,
    pub connects: ConnectBackoff,
    pub handshakes: HandshakeBackoff,
    pub closer: Arc<Closer>,
    /// Set for a channel that is discarded when it fails, and holds why its member was unreachable. A channel dials
    /// again for each queued call, so without this they would wait for one timeout after another.
    pub failure: Option<Arc<OnceLock<io::Error>>>,
}

impl Dial {
    pub(super) fn new(keepalive: Keepalive) -> Self {
        Self {
            keepalive,
            refusal: Refusal::default(),
            connects: ConnectBackoff::default(),
            handshakes: HandshakeBackoff::default(),
            closer: Arc::default(),
            failure: None,
        }
    }

    /// Members may be far apart, and none waits for a connect to a dead one.
    fn between_members(keepalive: Keepalive) -> Self {
        Self { connects: ConnectBackoff::default().after(0), ..Self::new(keepalive) }
    }

    async fn unless_failed<T>(&self, connect: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let Some(failure) = &self.failure else { return connect.await };
        let copy = |error: &io::Error| io::Error::new(error.kind(), error.to_string());
        if let Some(error) = failure.get() {
            return Err(copy(error));
        }
        connect.await.inspect_err(|error| {
            if matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable) {
                failure.get_or_init(|| copy(error));
            }
        })
    }

    /// Also returns what timeouts add for the distance.
    async fn socket(&self, target: &Target) -> io::Result<(Box<dyn Stream>, Duration)> {
        self.closer.check()?;
        let closer = self.closer.clone();
        match target {
            #[cfg(windows)]
            Target::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
            #[cfg(unix)]
            Target::Unix(path) => {
                let stream = tokio::net::UnixStream::connect(path).await?;
                Ok((Box::new(Closable { stream, closer }), Duration::ZERO))
            }
            Target::Tcp(address) => {
                let (stream, allowance) = self.connects.run(TcpStream::connect(address)).await?;
                stream.set_nodelay(true)?;
                #[cfg(target_os = "linux")]
                self.keepalive.configure(&stream, allowance)?;
                Ok((Box::new(Closable { stream, closer }), allowance))
            }
        }
    }
}

/// A refusal with all its reasons travels in headers. Servers send no more than 64 KiB.
pub const MAX_HEADERS_BYTES: u32 = 60 * 1024;

/// Makes a channel over TCP (`https://ip:port`) or a unix socket (`unix:///path`), always with
/// mutual TLS, connecting at first use.
pub fn channel(endpoint: &str, tls: &ClientTls) -> Result<Channel, Status> {
    watched_channel(endpoint, tls, Dial::new(Keepalive::CLIENT))
}

/// The same between members. It pings rarely, so its calls need timeouts of their own.
pub fn peer_channel(endpoint: &str, tls: &ClientTls) -> Result<Channel, Status> {
    watched_channel(endpoint, tls, Dial::between_members(Keepalive::PEER))
}

/// The same for what is sent in bulk: a peer that is gone is noticed after 20 s only.
pub fn bulk_channel(endpoint: &str, tls: &ClientTls) -> Result<Channel, Status> {
    watched_channel(endpoint, tls, Dial::new(Keepalive::BULK))
}

/// A [`bulk_channel`] between members.
pub fn peer_bulk_channel(endpoint: &str, tls: &ClientTls) -> Result<Channel, Status> {
    watched_channel(endpoint, tls, Dial::between_members(Keepalive::BULK))
}

pub(super) fn watched_channel(endpoint: &str, tls: &ClientTls, dial: Dial) -> Result<Channel, Status> {
    let target = Target::parse(endpoint)?;
    let connector = TlsConnector::from(Arc::clone(&tls.config));
    let name = tls.server_name.clone();
    let keepalive = dial.keepalive;
    let service = tower::service_fn(move |_: Uri| {
        let (target, connector, name, dial) = (target.clone(), connector.clone(), name.clone(), dial.clone());
        // A task, because a channel polls its dial only while a caller waits. The next caller finds it finished.
        let dialing = tokio::spawn(async move {
            let connected = async {
                let (socket, allowance) = dial.socket(&target).await?;
                dial.handshakes.run(allowance, connector.connect(name, socket)).await
            };
            let stream = dial.unless_failed(connected).await.map_err(|error| named(&target, error))?;
            Ok::<_, io::Error>(TokioIo::new(Watched::new(stream, dial.refusal)))
        });
        async move { dialing.await.map_err(io::Error::other)? }
    });
    Ok(Endpoint::from_static("http://control-plane.trellis")
        .http2_keep_alive_interval(stretched(keepalive.ping_interval))
        .keep_alive_timeout(stretched(keepalive.ping_timeout))
        .keep_alive_while_idle(true)
        .http2_max_header_list_size(MAX_HEADERS_BYTES)
        .max_frame_size(keepalive.max_frame_bytes)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20)
        .connect_with_connector_lazy(service))
}

/// Adds where to, but leaves TLS' own errors as they are, for [`super::refusal::text`].
fn named(target: &Target, error: io::Error) -> io::Error {
    match error.get_ref() {
        Some(inner) if inner.is::<rustls::Error>() => error,
        _ => io::Error::new(error.kind(), format!("{target}: {error}")),
    }
}

trait Stream: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static {}
impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static> Stream for T {}

#[derive(Clone, Debug)]
enum Target {
    Tcp(String),
    Unix(PathBuf),
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(a) => f.write_str(a),
            Self::Unix(p) => write!(f, "unix://{}", p.display()),
        }
    }
}

impl Target {
    fn parse(endpoint: &str) -> Result<Self, Status> {
        if let Some(path) = endpoint.strip_prefix("unix://") {
            return Ok(Self::Unix(path.into()));
        }
        let address = endpoint.strip_prefix("https://").unwrap_or(endpoint).trim_end_matches('/');
        if address.is_empty() || address.contains('/') {
            return Err(Status::invalid_argument(format!(
                "endpoint {endpoint:?} is neither https://HOST:PORT nor unix:///PATH"
            )));
        }
        let has_port = address.rsplit_once(':').is_some_and(|(_, p)| p.parse::<u16>().is_ok());
        Ok(Self::Tcp(if has_port { address.to_owned() } else { format!("{address}:{}", crate::ports::API) }))
    }
}
