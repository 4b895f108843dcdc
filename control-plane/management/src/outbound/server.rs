//! One HTTPS server and a pool of HTTP/1.1 connections to it. Each request goes to a random ready endpoint.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderValue, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use rand::RngExt as _;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trellis_apiserver::ops::Ops;
use trellis_apiserver::outbound::ServicePort;
use trellis_base::agents::streams::Port;
use trellis_base::agents::{Agents, tunnel};
use trellis_proto::patience::stretched;
use trellis_proto::tls::Credentials;

use super::resolve::{self, Backend, ResolveError};

const MAX_POOLED: usize = 128;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How many endpoints one request tries to connect to, and for how long each but the last.
const CONNECT_ATTEMPTS: usize = 3;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

type Sender = SendRequest<Full<Bytes>>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    #[error("invalid address: {0}")]
    Address(String),
    #[error("invalid TLS configuration: {0}")]
    Config(String),
    #[error("cannot connect to pod {pod}: {why}")]
    Tunnel { pod: String, why: String },
    #[error("cannot connect to {host}: {source}")]
    Connect { host: String, source: io::Error },
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    #[error("{0}")]
    Http(#[from] hyper::Error),
    #[error("no APIService serves this path of the Service default/kubernetes")]
    NotAggregated,
    #[error("the APIService {name} is unavailable: {why}")]
    Unavailable { name: String, why: String },
    #[error("the member is stopping")]
    Stopping,
}

/// What making a connection takes.
#[derive(Clone)]
pub struct Dialer {
    credentials: Arc<Credentials>,
    /// The controllers' own runtime has no sockets.
    runtime: Handle,
    stop: CancellationToken,
}

impl Dialer {
    /// Its connections run on the current runtime, until `stop`.
    pub fn new(credentials: Arc<Credentials>, stop: CancellationToken) -> Self {
        Self { credentials, runtime: Handle::current(), stop }
    }
}

pub struct Server {
    dialer: Dialer,
    service: Option<ServicePort>,
    name: ServerName<'static>,
    host_header: HeaderValue,
    tls: Arc<ClientConfig>,
    state: Mutex<State>,
}

struct State {
    /// The revisions of the objects that `backends` was read from.
    resolved_at: Option<Vec<u64>>,
    backends: Arc<[Backend]>,
    /// Includes connections that are still delivering a response.
    pool: Vec<Pooled>,
    used_at: Instant,
}

struct Pooled {
    backend: Backend,
    sender: Sender,
    used_at: Instant,
}

/// Lets sockets and tunnels share one instance of the TLS and HTTP code.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Server {
    pub(crate) fn of_service(
        dialer: &Dialer,
        service: ServicePort,
        tls: Arc<ClientConfig>,
    ) -> Result<Arc<Self>, Error> {
        let host = service.host();
        Self::new(dialer, &host, &format!("{host}:{}", service.port), Some(service), Vec::new(), tls)
    }

    pub(crate) fn of_url(dialer: &Dialer, url: &url::Url, tls: Arc<ClientConfig>) -> Result<Arc<Self>, Error> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let backend = Backend::Host { host: host.to_owned(), port: url.port().unwrap_or(443) };
        Self::new(dialer, host, url.authority(), None, vec![backend], tls)
    }

    fn new(
        dialer: &Dialer,
        host: &str,
        authority: &str,
        service: Option<ServicePort>,
        backends: Vec<Backend>,
        tls: Arc<ClientConfig>,
    ) -> Result<Arc<Self>, Error> {
        let invalid = || Error::Address(format!("{host:?} is not a host name"));
        let state = State { resolved_at: None, backends: backends.into(), pool: Vec::new(), used_at: Instant::now() };
        let server = Arc::new(Self {
            dialer: dialer.clone(),
            service,
            name: ServerName::try_from(host.to_owned()).map_err(|_| invalid())?,
            host_header: HeaderValue::from_str(authority).map_err(|_| invalid())?,
            tls,
            state: Mutex::new(state),
        });
        dialer.runtime.spawn(dialer.stop.clone().run_until_cancelled_owned(close_idle(Arc::downgrade(&server))));
        Ok(server)
    }

    pub(crate) fn unused_for(&self) -> Duration {
        self.state().used_at.elapsed()
    }

    /// Returns when the response's headers have arrived. A `repeatable` request is sent again on a new connection if a
    /// pooled one breaks, as it does when the server closes it at the same moment.
    pub async fn send(
        self: &Arc<Self>,
        ops: &Ops,
        mut request: http::Request<Full<Bytes>>,
        repeatable: bool,
    ) -> Result<http::Response<Incoming>, Error> {
        request.headers_mut().insert(header::HOST, self.host_header.clone());
        let backends = self.backends(ops)?;
        let first = rand::rng().random_range(..backends.len());
        if let Some(mut sender) = self.take_idle(&backends[first]) {
            let copy = repeatable.then(|| request.clone());
            match sender.try_send_request(request).await {
                Ok(response) => {
                    self.keep(backends[first].clone(), sender);
                    return Ok(response);
                }
                Err(mut error) => request = error.take_message().or(copy).ok_or_else(|| error.into_error())?,
            }
        }
        let (backend, mut sender) = self.connect_any(ops, &backends, first).await?;
        let response = sender.send_request(request).await?;
        self.keep(backend, sender);
        Ok(response)
    }

    /// The ready endpoints; at least one.
    pub fn backends(&self, ops: &Ops) -> Result<Arc<[Backend]>, ResolveError> {
        let mut state = self.state();
        state.used_at = Instant::now();
        if let Some(ServicePort { namespace, name, port }) = &self.service {
            let revisions = Some(resolve::revisions(ops.store(), namespace, name)?);
            if state.resolved_at != revisions {
                let backends: Arc<[Backend]> =
                    resolve::backends(ops.store(), namespace, name, &port.to_string())?.into();
                state.pool.retain(|pooled| backends.contains(&pooled.backend));
                (state.backends, state.resolved_at) = (backends, revisions);
            }
        }
        Ok(Arc::clone(&state.backends))
    }

    fn take_idle(&self, backend: &Backend) -> Option<Sender> {
        let pool = &mut self.state().pool;
        let newest = pool.iter().rposition(|pooled| pooled.backend == *backend && pooled.sender.is_ready())?;
        Some(pool.remove(newest).sender)
    }

    fn keep(&self, backend: Backend, sender: Sender) {
        let pool = &mut self.state().pool;
        pool.retain(|pooled| !pooled.sender.is_closed());
        if pool.len() == MAX_POOLED {
            pool.remove(0);
        }
        pool.push(Pooled { backend, sender, used_at: Instant::now() });
    }

    /// Connects to the backend at `first`, or else to one of the next.
    async fn connect_any(
        self: &Arc<Self>,
        ops: &Ops,
        backends: &[Backend],
        first: usize,
    ) -> Result<(Backend, Sender), Error> {
        let connect = |attempt: usize| {
            let backend = backends[(first + attempt) % backends.len()].clone();
            let connecting = self.dialer.runtime.spawn(Arc::clone(self).connect(ops.clone(), backend.clone()));
            let connecting = AbortOnDropHandle::new(connecting);
            async move { Ok((backend, connecting.await.map_err(|_| Error::Stopping)??)) }
        };
        let last = backends.len().min(CONNECT_ATTEMPTS) - 1;
        for attempt in 0..last {
            if let Ok(Ok(connected)) = tokio::time::timeout(stretched(CONNECT_TIMEOUT), connect(attempt)).await {
                return Ok(connected);
            }
        }
        connect(last).await
    }

    async fn connect(self: Arc<Self>, ops: Ops, backend: Backend) -> Result<Sender, Error> {
        let Dialer { credentials, stop, .. } = &self.dialer;
        let stream: Box<dyn Stream> = match backend {
            Backend::Pod { name, port, .. } => {
                let namespace = self.service.as_ref().map(|service| service.namespace.clone()).unwrap_or_default();
                let port = Port { namespace, pod: name.clone(), number: port, loopback: false };
                let opened = tunnel::open(&Agents::new(ops, Arc::clone(credentials)), port, stop, ()).await;
                Box::new(opened.map_err(|error| Error::Tunnel { pod: name, why: error.to_string() })?)
            }
            Backend::Host { host, port } => {
                let connected = TcpStream::connect((&*host, port)).await;
                let connected = connected.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
                Box::new(connected.map_err(|source| Error::Connect { host, source })?)
            }
        };
        let tls =
            TlsConnector::from(Arc::clone(&self.tls)).connect(self.name.clone(), stream).await.map_err(Error::Tls)?;
        let (sender, connection) = http1::handshake(TokioIo::new(tls)).await?;
        tokio::spawn(stop.clone().run_until_cancelled_owned(connection.with_upgrades()));
        Ok(sender)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection that leaves the pool closes once its response is complete.
async fn close_idle(server: Weak<Server>) {
    loop {
        tokio::time::sleep(IDLE_TIMEOUT / 2).await;
        let Some(server) = server.upgrade() else { return };
        server.state().pool.retain(|pooled| pooled.used_at.elapsed() < IDLE_TIMEOUT);
    }
}
