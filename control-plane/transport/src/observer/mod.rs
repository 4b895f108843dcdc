//! Sees every request on the API port from its arrival to its response, for the audit log and the request metrics.

mod request_metrics;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use http::{HeaderValue, StatusCode, header};
use http_body_util::BodyExt as _;
use tokio::task::futures::TaskLocalFuture;
use tonic::body::Body;
use tonic::{Code, Status};
use trellis_apiserver::audit::{self, Attributes, Auditor, Entry, ObjectRef, Outcome, Source};
use trellis_proto::monitoring::Metrics;
use trellis_proto::server::PeerInfo;

use crate::rest::{self, Query, Route};
pub use request_metrics::CertificateExpiry;
use request_metrics::{RequestMetrics, RestRequest};

/// The stream whose messages are logged as requests of their own.
const WRITE_STREAM: &str = "/trellis.api.v1.Resources/Write";

/// Cheap to clone. The default has no audit log.
#[derive(Debug, Clone, Default)]
pub struct Observer {
    auditor: Option<Auditor>,
    metrics: Arc<RequestMetrics>,
}

/// One request under way.
#[derive(Debug)]
pub struct Observation<'a> {
    metrics: &'a RequestMetrics,
    entry: Option<Entry>,
    /// `None` for gRPC.
    rest: Option<RestRequest>,
    is_write_stream: bool,
}

impl Observer {
    /// An observer that also writes an audit log.
    pub fn new(auditor: Auditor) -> Self {
        Self { auditor: Some(auditor), ..Self::default() }
    }

    /// The audit log, if the member has one.
    pub fn auditor(&self) -> Option<Auditor> {
        self.auditor.clone()
    }

    /// Serve the request inside [`Observation::scope`], then call [`Observation::finish`].
    pub fn begin<B>(&self, request: &http::Request<B>, grpc: bool) -> Observation<'_> {
        let rest = (!grpc).then(|| rest_request(request));
        let entry = self.auditor.as_ref().map(|auditor| {
            let resource = rest.as_ref().and_then(|rest| rest.resource.as_ref());
            auditor.begin(source(request), attributes(request, resource))
        });
        Observation { metrics: &self.metrics, entry, rest, is_write_stream: request.uri().path() == WRITE_STREAM }
    }

    /// For [`rest::State::collect_requests`].
    pub fn collector(&self) -> Arc<dyn Fn(&mut Metrics) + Send + Sync> {
        let observer = self.clone();
        Arc::new(move |metrics| {
            observer.metrics.collect(metrics);
            if let Some(auditor) = &observer.auditor {
                auditor.collect(metrics);
            }
        })
    }
}

impl Observation<'_> {
    /// Makes this the request that the functions of [`audit`] report on.
    pub fn scope<F: Future>(&self, serving: F) -> TaskLocalFuture<Option<Entry>, F> {
        audit::scope(self.entry.clone(), serving)
    }

    /// Counts and logs the response. A watch or stream is logged again when its body is dropped.
    pub fn finish(self, mut response: http::Response<Body>) -> http::Response<Body> {
        let is_grpc = self.rest.is_none();
        if let Some(request) = self.rest {
            self.metrics.record(request, &response);
        }
        let Some(entry) = self.entry else { return response };
        if let Ok(id) = HeaderValue::try_from(entry.id()) {
            response.headers_mut().insert("audit-id", id);
        }
        let outcome = if is_grpc {
            // A refusal has its status in the headers.
            grpc_outcome(Status::from_header_map(response.headers()).as_ref())
        } else {
            Outcome { code: response.status().as_u16(), ..Outcome::default() }
        };
        if outcome.code >= 400 || !(self.is_write_stream || entry.is_long_running()) {
            entry.complete(outcome);
            return response;
        }
        entry.response_started(outcome);
        response.map(|body| {
            Body::new(body.map_err(move |error| {
                let _held = &entry;
                error
            }))
        })
    }
}

/// A gRPC call's result in the terms of HTTP.
pub(crate) fn grpc_outcome(status: Option<&Status>) -> Outcome {
    let Some(status) = status.filter(|status| status.code() != Code::Ok) else {
        return Outcome { code: StatusCode::OK.as_u16(), ..Outcome::default() };
    };
    let mut outcome: Outcome = serde_json::from_value(rest::Error::from(status.clone()).status()).unwrap_or_default();
    if trellis_proto::status::details(status).is_some_and(|details| details.reason == "Invalid") {
        (outcome.code, outcome.reason) = (StatusCode::UNPROCESSABLE_ENTITY.as_u16(), "Invalid".to_owned());
    }
    outcome
}

fn rest_request<B>(request: &http::Request<B>) -> RestRequest {
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let route = Route::parse(request.uri().path()).ok().flatten();
    RestRequest {
        resource: route.and_then(|route| Some((route.verb(request.method(), &query).ok()?.name(), route))),
        method: request.method().clone(),
        dry_run: query.get("dryRun").is_some(),
        received: Instant::now(),
        certificate_expiry: request.extensions().get().copied(),
    }
}

/// Headers such as `X-Forwarded-For` are ignored: any client can send them.
fn source<B>(request: &http::Request<B>) -> Source {
    let address = request.extensions().get::<PeerInfo>().and_then(|peer| peer.address.parse::<SocketAddr>().ok());
    let user_agent = request.headers().get(header::USER_AGENT).map(|value| String::from_utf8_lossy(value.as_bytes()));
    Source { ip: address.map(|address| address.ip().to_canonical()), user_agent: user_agent.unwrap_or_default().into() }
}

/// What the path says. Authorization knows more, such as the resource of a gRPC call.
fn attributes<B>(request: &http::Request<B>, resource: Option<&(&'static str, Route)>) -> Attributes {
    let uri = request.uri().path_and_query().map(ToString::to_string).unwrap_or_default();
    let Some((verb, route)) = resource else {
        return Attributes { verb: request.method().as_str().to_ascii_lowercase(), uri, object: None };
    };
    let Route { group, version, resource, namespace, name, subresource, .. } = route.clone();
    let object = ObjectRef { resource, namespace, name, api_group: group, api_version: version, subresource };
    Attributes { verb: (*verb).to_owned(), uri, object: Some(object) }
}
