//! The kubelet's read-only HTTP paths, for monitoring systems. Members fetch them for `nodes/NAME/proxy`; anybody else
//! needs a token with the permission that Kubernetes asks for. Nothing here reaches into a container.

mod cadvisor;
mod connection;
mod exposition;
pub(super) mod logs;
mod review;
mod state;
mod stats;
mod summary;
mod volumes;

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};
use serde_json::json;
use tonic::body::Body;
use trellis_proto::identity::Identity;
use trellis_proto::monitoring;
use trellis_proto::server::{Login, PeerInfo};

pub(super) use connection::serve_connection;

use super::metrics;
use crate::context::Context;
use crate::monitoring::Monitor;
use exposition::Exposition;
use review::Reviewer;

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

type Response = http::Response<Body>;

#[derive(Debug, Clone, thiserror::Error)]
enum Error {
    #[error("Unauthorized: send a ServiceAccount token as \"Authorization: Bearer TOKEN\"")]
    Unauthenticated,
    #[error("Forbidden (user={user}, verb=get, resource=nodes, subresource={subresource})")]
    Forbidden { user: String, subresource: &'static str },
    #[error("not found; try /metrics, /metrics/resource, /metrics/cadvisor, /stats/summary, /pods, /logs/ or /healthz")]
    NotFound,
    #[error("no such file or directory in the node's log directory")]
    NoLog,
    #[error("the node serves no logs, because its agent runs with --log-dir=off")]
    LogsOff,
    #[error("log queries are not supported; request a file as /logs/PATH")]
    LogQuery,
    #[error("{} log files are being read already; try again", logs::MAX_READERS)]
    LogReaders,
    #[error("cannot read the node's logs: {0}")]
    ReadLog(String),
    #[error("only GET and HEAD are allowed")]
    Method,
    #[error("too many tokens are being checked; try again")]
    Busy,
    #[error("the control plane cannot check the token: {0}")]
    Review(String),
    #[error("cannot read resource usage: {0}")]
    Measure(String),
}

impl Error {
    fn code(&self) -> StatusCode {
        match self {
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
            Self::Forbidden { .. } => StatusCode::FORBIDDEN,
            Self::LogQuery => StatusCode::BAD_REQUEST,
            Self::NotFound | Self::NoLog | Self::LogsOff => StatusCode::NOT_FOUND,
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::Busy | Self::LogReaders => StatusCode::TOO_MANY_REQUESTS,
            Self::Review(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Measure(_) | Self::ReadLog(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    fn measure(error: impl std::fmt::Display) -> Self {
        Self::Measure(error.to_string())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Page {
    Metrics,
    Resource,
    Cadvisor,
    Summary,
    Pods,
    Health,
    Logs,
}

impl Page {
    fn at(path: &str) -> Option<Self> {
        Some(match path.strip_suffix('/').unwrap_or(path) {
            "/metrics" => Self::Metrics,
            "/metrics/resource" => Self::Resource,
            "/metrics/cadvisor" => Self::Cadvisor,
            "/stats/summary" => Self::Summary,
            "/pods" => Self::Pods,
            "/healthz" => Self::Health,
            path if path == "/logs" || path.starts_with("/logs/") => Self::Logs,
            _ => return None,
        })
    }

    /// The subresources of the Node, of which `get` on any one opens the page.
    fn subresources(self) -> &'static [&'static str] {
        match self {
            Self::Metrics | Self::Resource | Self::Cadvisor => &["metrics"],
            Self::Logs => &["log"],
            Self::Summary => &["stats"],
            Self::Pods => &["pods", "proxy"],
            Self::Health => &["healthz", "proxy"],
        }
    }
}

pub(super) struct Kubelet {
    ctx: Arc<Context>,
    monitor: Monitor,
    usage: metrics::Service,
    reviewer: Reviewer,
    logs: logs::Logs,
    stats: stats::Collector,
    volumes: volumes::Collector,
}

impl Kubelet {
    pub fn new(monitor: Monitor, usage: metrics::Service) -> Self {
        let ctx = Arc::clone(&monitor.ctx);
        let reviewer = Reviewer::new(ctx.conn.clone(), ctx.node_name.clone());
        let logs = logs::Logs::new(ctx.log_dir.clone());
        Self {
            ctx,
            monitor,
            usage,
            reviewer,
            logs,
            stats: stats::Collector::default(),
            volumes: volumes::Collector::new(),
        }
    }

    /// `request` has the connection's [`PeerInfo`] in its extensions.
    pub(crate) async fn respond(&self, request: &Parts) -> Response {
        let (code, content_type, body) = match self.serve(request).await {
            Ok((content_type, body)) => (StatusCode::OK, content_type, body),
            Err(error) => (error.code(), TEXT, Body::new(format!("{error}\n"))),
        };
        // hyper leaves the body out only in HTTP/1.
        let mut response = Response::new(if request.method == Method::HEAD { Body::empty() } else { body });
        *response.status_mut() = code;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        response
    }

    async fn serve(&self, request: &Parts) -> Result<(&'static str, Body), Error> {
        // Other certificates count for nothing, because only the control plane knows which of them are revoked.
        let identity = request.extensions.get::<PeerInfo>().and_then(|peer| peer.identity.as_ref());
        let token = match identity {
            Some(Identity::Member(_)) => None,
            _ => Some(review::bearer_token(&request.headers).ok_or(Error::Unauthenticated)?),
        };
        let page = Page::at(request.uri.path()).ok_or(Error::NotFound)?;
        if request.method != Method::GET && request.method != Method::HEAD {
            return Err(Error::Method);
        }
        if let Some(token) = token {
            self.reviewer.authorize(token, page.subresources()).await?;
            if let Some(login) = request.extensions.get::<Login>() {
                login.confirm();
            }
        }
        let (content_type, text) = match page {
            Page::Logs => return Ok((TEXT, self.log(&request.uri).await?)),
            Page::Metrics => (monitoring::CONTENT_TYPE, self.metrics().await?),
            Page::Resource => (monitoring::CONTENT_TYPE, cadvisor::resource(&*self.stats.get(&self.ctx).await?)),
            Page::Cadvisor => (monitoring::CONTENT_TYPE, cadvisor::cadvisor(&*self.stats.get(&self.ctx).await?)),
            Page::Summary => {
                let rates = self.usage.measure().await.map_err(|status| Error::measure(status.message()))?;
                let (node, volumes) = (self.stats.get(&self.ctx).await?, self.volumes.get(&self.ctx).await);
                (JSON, summary::summary(&node, &rates, &volumes).to_string())
            }
            Page::Pods => (JSON, self.pods()?),
            Page::Health => (TEXT, "ok".to_owned()),
        };
        Ok((content_type, Body::new(text)))
    }

    async fn log(&self, uri: &http::Uri) -> Result<Body, Error> {
        if uri.query().is_some_and(|query| query.split('&').any(|pair| pair.starts_with("query="))) {
            return Err(Error::LogQuery);
        }
        self.logs.read(uri.path().strip_prefix("/logs").unwrap_or_default()).await
    }

    /// The agent's own metrics, and those of the kubelet that dashboards read.
    async fn metrics(&self) -> Result<String, Error> {
        let own = monitoring::scrape(&self.monitor).await.map_err(Error::measure)?;
        let mut counted = monitoring::Metrics::default();
        self.ctx.registry.metrics.collect(&mut counted);
        trellis_proto::client::collect_metrics(&mut counted);
        let mut out = Exposition::default();
        state::write(&mut out, &self.ctx, &self.monitor.credentials);
        volumes::write(&mut out, &self.volumes.get(&self.ctx).await);
        Ok(own + &counted.encode().map_err(Error::measure)? + &out.finish())
    }

    fn pods(&self) -> Result<String, Error> {
        let views = self.ctx.registry.all();
        let pods: Vec<_> = views.iter().map(|view| &*view.pod).collect();
        let items = serde_json::to_value(pods).map_err(Error::measure)?;
        Ok(json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}).to_string())
    }
}
