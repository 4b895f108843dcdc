//! The metrics of REST requests, with kube-apiserver's names and labels.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use http::{Method, StatusCode};
use prometheus_client::encoding::{EncodeLabel as _, EncodeLabelSet, LabelSetEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use trellis_proto::monitoring::Metrics;
use trellis_proto::renewal::Validity;
use trellis_proto::server::PeerInfo;

use crate::rest::{Route, Terminated};

/// Further resources are counted without their names.
const MAX_RESOURCES: usize = 512;
/// Includes the thresholds of the usual alerts: 1, 5 and 30 s.
const BUCKETS_SECONDS: [f64; 12] = [0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0];
/// Includes the thresholds of the usual alerts: a day and a week.
const EXPIRY_BUCKETS_HOURS: [f64; 10] = [0.0, 1.0, 6.0, 24.0, 48.0, 96.0, 168.0, 720.0, 2160.0, 8640.0];

/// When a client's certificate expires. It is parsed once for a connection, and put in each request's extensions.
#[derive(Debug, Clone, Copy)]
pub struct CertificateExpiry {
    unix_seconds: i64,
}

impl CertificateExpiry {
    /// `None` if the client has no certificate.
    pub fn of(peer: &PeerInfo) -> Option<Self> {
        Some(Self { unix_seconds: Validity::of_der(peer.certificate.as_deref()?)?.not_after })
    }
}

#[derive(Debug)]
pub(super) struct RestRequest {
    /// The verb and path of a request for a resource.
    pub resource: Option<(&'static str, Route)>,
    pub method: Method,
    pub dry_run: bool,
    pub received: Instant,
    pub certificate_expiry: Option<CertificateExpiry>,
}

/// Group, version, resource and subresource.
type ResourceName = [String; 4];

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Labels {
    resource: Option<Arc<ResourceName>>,
    verb: &'static str,
    scope: &'static str,
    dry_run: bool,
    code: Option<u16>,
}

impl EncodeLabelSet for Labels {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> std::fmt::Result {
        let unnamed = ResourceName::default();
        let [group, version, resource, subresource] = self.resource.as_deref().unwrap_or(&unnamed);
        let labels = [
            ("component", "apiserver"),
            ("dry_run", if self.dry_run { "All" } else { "" }),
            ("group", group),
            ("resource", resource),
            ("scope", self.scope),
            ("subresource", subresource),
            ("verb", self.verb),
            ("version", version),
        ];
        labels.iter().try_for_each(|label| label.encode(encoder.encode_label()))?;
        self.code.iter().try_for_each(|code| ("code", *code).encode(encoder.encode_label()))
    }
}

#[derive(Debug)]
pub(super) struct RequestMetrics {
    /// Those that have been served. A client chooses the path, so no other becomes a label.
    known: Mutex<HashSet<Arc<ResourceName>>>,
    totals: Family<Labels, Counter>,
    durations: Family<Labels, Histogram>,
    terminations: Family<Labels, Counter>,
    certificate_lifetimes: Histogram,
}

impl Default for RequestMetrics {
    fn default() -> Self {
        let histogram: fn() -> Histogram = || Histogram::new(BUCKETS_SECONDS);
        Self {
            known: Mutex::default(),
            totals: Family::default(),
            durations: Family::new_with_constructor(histogram),
            terminations: Family::default(),
            certificate_lifetimes: Histogram::new(EXPIRY_BUCKETS_HOURS.map(|hours| hours * 3600.0)),
        }
    }
}

impl RequestMetrics {
    pub fn record<B>(&self, request: RestRequest, response: &http::Response<B>) {
        if let Some(expiry) = request.certificate_expiry {
            self.certificate_lifetimes.observe((expiry.unix_seconds - jiff::Timestamp::now().as_second()) as f64);
        }
        let code = response.status();
        let verb = verb_label(&request);
        let (scope, resource) = match request.resource {
            Some((_, route)) => (scope_label(verb, &route), self.intern(route, code)),
            None => ("", None),
        };
        let labels = Labels { resource, verb, scope, dry_run: request.dry_run, code: None };
        let with_code = Labels { code: Some(code.as_u16()), ..labels.clone() };
        self.totals.get_or_create(&with_code).inc();
        if response.extensions().get::<Terminated>().is_some() {
            self.terminations.get_or_create(&with_code).inc();
        }
        if !matches!(verb, "WATCH" | "CONNECT") {
            self.durations.get_or_create(&labels).observe(request.received.elapsed().as_secs_f64());
        }
    }

    fn intern(&self, route: Route, code: StatusCode) -> Option<Arc<ResourceName>> {
        let name = [route.group, route.version, route.resource, route.subresource];
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(name) = known.get(&name) {
            return Some(Arc::clone(name));
        }
        // The encoder does not escape, and an aggregated API server may accept any path.
        let is_plain =
            |part: &String| part.len() <= 253 && part.bytes().all(|b| b.is_ascii_alphanumeric() || b".-".contains(&b));
        let was_served = code.is_success() || code == StatusCode::SWITCHING_PROTOCOLS;
        if !was_served || known.len() >= MAX_RESOURCES || !name.iter().all(is_plain) {
            return None;
        }
        let name = Arc::new(name);
        known.insert(Arc::clone(&name));
        Some(name)
    }

    pub fn collect(&self, metrics: &mut Metrics) {
        metrics.add("apiserver_request", "REST requests", self.totals.clone());
        let help = "The time until the response to a REST request begins, without watches and streams";
        metrics.add("apiserver_request_duration_seconds", help, self.durations.clone());
        metrics.add("apiserver_request_sli_duration_seconds", help, self.durations.clone());
        let help = "REST requests that were shed or timed out";
        metrics.add("apiserver_request_terminations", help, self.terminations.clone());
        let help = "The remaining lifetime of the client certificate of each REST request";
        metrics.add("apiserver_client_certificate_expiration_seconds", help, self.certificate_lifetimes.clone());
    }
}

fn verb_label(request: &RestRequest) -> &'static str {
    match (&request.resource, &request.method) {
        (Some((_, route)), _) if route.is_stream() => "CONNECT",
        (Some(("list", _)), _) => "LIST",
        (Some(("watch", _)), _) => "WATCH",
        (_, &Method::GET | &Method::HEAD) => "GET",
        (_, &Method::POST) => "POST",
        (_, &Method::PUT) => "PUT",
        (_, &Method::PATCH) => "PATCH",
        (_, &Method::DELETE) => "DELETE",
        _ => "other",
    }
}

fn scope_label(verb: &str, route: &Route) -> &'static str {
    if !route.name.is_empty() || verb == "POST" {
        "resource"
    } else if route.namespace.is_empty() {
        "cluster"
    } else {
        "namespace"
    }
}
