//! The metrics that are counted where things happen. They belong to the process.

use std::sync::LazyLock;
use std::time::Instant;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use trellis_proto::monitoring::Metrics;

type ByCode = Family<[(&'static str, u16); 1], Counter>;

static NODE_FAILURES: LazyLock<Counter> = LazyLock::new(Counter::default);
static REST_REQUESTS: LazyLock<ByCode> = LazyLock::new(ByCode::default);
static GRPC_REQUESTS: LazyLock<ByCode> = LazyLock::new(ByCode::default);
/// From 0.5 ms to 8 s.
static WRITE_SECONDS: LazyLock<Histogram> = LazyLock::new(|| Histogram::new(exponential_buckets(0.0005, 2.0, 15)));
static WRITE_FAILURES: LazyLock<Counter> = LazyLock::new(Counter::default);

/// This member has declared a node dead.
pub fn node_failed() {
    NODE_FAILURES.inc();
}

/// A request on the API port was answered.
pub fn api_request<B>(response: &http::Response<B>, grpc: bool) {
    if grpc {
        // A refusal has its status in the headers, and an accepted call in the trailers.
        let code = response.headers().get("grpc-status").and_then(|value| value.to_str().ok()?.parse().ok());
        GRPC_REQUESTS.get_or_create(&[("code", code.unwrap_or(0))]).inc();
    } else {
        REST_REQUESTS.get_or_create(&[("code", response.status().as_u16())]).inc();
    }
}

/// Runs and measures a Raft proposal.
///
/// # Errors
/// The proposal's.
pub async fn write<T, E>(proposal: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let started = Instant::now();
    let result = proposal.await;
    if result.is_ok() {
        WRITE_SECONDS.observe(started.elapsed().as_secs_f64());
    } else {
        WRITE_FAILURES.inc();
    }
    result
}

/// Adds the counters to a scrape.
pub fn collect(metrics: &mut Metrics) {
    metrics.add("trellis_node_failures", "Nodes that this member declared dead as the leader", NODE_FAILURES.clone());
    metrics.add("trellis_api_rest_requests", "REST requests by HTTP status", REST_REQUESTS.clone());
    metrics.add("trellis_api_grpc_requests", "gRPC calls on the API port by status", GRPC_REQUESTS.clone());
    metrics.add("trellis_write_duration_seconds", "The time to commit a write", WRITE_SECONDS.clone());
    metrics.add("trellis_write_failures", "Writes that could not be committed", WRITE_FAILURES.clone());
}
