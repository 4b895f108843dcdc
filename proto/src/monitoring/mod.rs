//! The plain HTTP port on which each daemon serves `/metrics`, `/livez` and `/readyz`.
//!
//! A daemon implements [`Monitored`] and spawns [`serve`]. Metrics are collected when they are scraped.

mod metrics;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use prometheus_client::encoding::prometheus_text;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;

pub use metrics::Metrics;

use crate::patience::stretched;

/// Further connections wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 32;
/// The limit of a request's head.
const MAX_REQUEST_BYTES: usize = 16 * 1024;
/// A connection carries one request, and is closed after this long.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// A check that takes longer has failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const BIND_RETRY: Duration = Duration::from_secs(2);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The media type of what [`scrape`] returns.
pub const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;
const TEXT: &str = "text/plain; charset=utf-8";

/// What a daemon reports about itself. A check's error is one line for the response body.
pub trait Monitored: Send + Sync + 'static {
    /// Whether its main loops respond. A failure calls for a restart.
    fn live(&self) -> impl Future<Output = Result<(), String>> + Send;
    /// Whether it can do its work now.
    fn ready(&self) -> impl Future<Output = Result<(), String>> + Send;
    /// How much longer than usual [`Monitored::ready`] may take, because it asks distant machines.
    fn ready_allowance(&self) -> Duration {
        Duration::ZERO
    }
    /// Adds its metrics.
    fn collect(&self, metrics: &mut Metrics) -> impl Future<Output = ()> + Send;
}

/// The value of `--metrics-address`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Address {
    /// Nothing is served.
    Off,
    /// With the daemon's own port, so that one value suits all daemons.
    Ip(IpAddr),
    /// With a given port.
    Socket(SocketAddr),
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "off" {
            return Ok(Self::Off);
        }
        let parsed = text.parse().map(Self::Ip).or_else(|_| text.parse().map(Self::Socket));
        parsed.map_err(|_| "expected IP, IP:PORT or \"off\"".to_owned())
    }
}

/// Serves until it is dropped. Monitoring must not take a daemon down, so a port that is taken is only logged, and
/// tried again.
pub async fn serve(address: Address, default_port: u16, daemon: impl Monitored) {
    let address = match address {
        Address::Off => return,
        Address::Ip(ip) => SocketAddr::new(ip, default_port),
        Address::Socket(address) => address,
    };
    let mut warned = false;
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) if !std::mem::replace(&mut warned, true) => tracing::warn!(%address, %error,
                "cannot serve metrics and health checks; free the port or set --metrics-address"),
            Err(_) => {}
        }
        tokio::time::sleep(BIND_RETRY).await;
    };
    tracing::info!(%address, "serving metrics and health checks");
    accept(listener, Arc::new(daemon)).await;
}

async fn accept(listener: TcpListener, daemon: Arc<impl Monitored>) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let Ok((stream, _)) = accepted else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        let daemon = Arc::clone(&daemon);
        let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
            let (daemon, (head, _)) = (Arc::clone(&daemon), request.into_parts());
            async move { Ok::<_, Infallible>(respond(&*daemon, &head.method, head.uri.path()).await) }
        });
        let connection = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(MAX_REQUEST_BYTES)
            .serve_connection(TokioIo::new(stream), service);
        connections.spawn(async move { drop(timeout(stretched(CONNECTION_TIMEOUT), connection).await) });
    }
}

async fn respond(daemon: &impl Monitored, method: &Method, path: &str) -> Response<Full<Bytes>> {
    if method != Method::GET && method != Method::HEAD {
        let mut refusal = response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "only GET and HEAD are allowed\n".into());
        refusal.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
        return refusal;
    }
    let result = match path {
        "/livez" => check(daemon.live(), Duration::ZERO).await,
        "/readyz" | "/healthz" => check(daemon.ready(), daemon.ready_allowance()).await,
        "/metrics" => match scrape(daemon).await {
            Ok(text) => return response(StatusCode::OK, CONTENT_TYPE, text),
            Err(error) => Err(format!("cannot encode the metrics: {error}")),
        },
        _ => return response(StatusCode::NOT_FOUND, TEXT, "not found; try /metrics, /livez or /readyz\n".into()),
    };
    match result {
        Ok(()) => response(StatusCode::OK, TEXT, "ok\n".into()),
        Err(why) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{why}\n")),
    }
}

async fn check(check: impl Future<Output = Result<(), String>>, allowance: Duration) -> Result<(), String> {
    let limit = stretched(CHECK_TIMEOUT) + allowance;
    timeout(limit, check).await.unwrap_or_else(|_| Err(format!("the check timed out after {} s", limit.as_secs())))
}

/// The daemon's metrics and those of its process, in the Prometheus text format.
///
/// # Errors
/// A metric cannot be encoded.
pub async fn scrape(daemon: &impl Monitored) -> Result<String, std::fmt::Error> {
    let mut metrics = Metrics::of_process();
    // A daemon that is stuck still reports what it has collected by then.
    let collecting = timeout(stretched(CHECK_TIMEOUT), daemon.collect(&mut metrics));
    let (_, ready) = tokio::join!(collecting, check(daemon.ready(), daemon.ready_allowance()));
    metrics.gauge("trellis_ready", "Whether the daemon's /readyz succeeds", u8::from(ready.is_ok()));
    metrics.encode()
}

fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
