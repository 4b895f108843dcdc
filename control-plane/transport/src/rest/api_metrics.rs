//! `/metrics` on the API port: what the member's own metrics port has, and the metrics of kube-apiserver that apply.

use http::StatusCode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use trellis_apiserver::ops::ApiError;
use trellis_controllers::reconcile::queue_metrics;
use trellis_management::aggregation::Aggregator;
use trellis_proto::monitoring::{self, Metrics, Monitored};
use trellis_proto::version::git_version;

use super::{Response, Result, State, response};

struct Member(State);

impl Monitored for Member {
    async fn live(&self) -> std::result::Result<(), String> {
        Ok(())
    }

    async fn ready(&self) -> std::result::Result<(), String> {
        crate::monitoring::ready(&self.0.consensus).await
    }

    async fn collect(&self, metrics: &mut Metrics) {
        metrics.gauges("kubernetes_build_info", "The Kubernetes version", "git_version", [(git_version(), 1_u8)]);
        metrics.certificate(self.0.agents.credentials());
        (self.0.collect_requests)(metrics);
        queue_metrics::collect(metrics);
        collect_api_services(&self.0.aggregator, metrics);
        crate::monitoring::collect(&self.0.consensus, metrics).await;
    }
}

fn collect_api_services(aggregator: &Aggregator, metrics: &mut Metrics) {
    let registrations = aggregator.registrations();
    let states = registrations.iter().map(|(name, api)| (name, api.unavailability().is_some()));
    metrics.gauges("aggregator_unavailable_apiservice", "Whether an APIService is unavailable", "name", states);
    let outages = Family::<[(&'static str, String); 2], Counter>::default();
    for ((name, reason), count) in aggregator.outages() {
        outages.get_or_create(&[("name", name), ("reason", reason.to_owned())]).inc_by(count);
    }
    metrics.add("aggregator_unavailable_apiservice", "How often an APIService became unavailable", outages);
}

pub(super) async fn serve(state: &State) -> Result<Response> {
    respond(monitoring::scrape(&Member(state.clone())).await)
}

/// `/metrics/slis`: the result of the check behind `/readyz`.
pub(super) async fn serve_health(state: &State) -> Result<Response> {
    let is_ready = crate::monitoring::ready(&state.consensus).await.is_ok();
    let checks = Family::<[(&'static str, &'static str); 2], Gauge>::default();
    checks.get_or_create(&[("name", "store"), ("type", "readyz")]).set(i64::from(is_ready));
    let mut metrics = Metrics::default();
    metrics.add("kubernetes_healthcheck", "Whether a health check passes", checks);
    respond(metrics.encode())
}

fn respond(text: std::result::Result<String, std::fmt::Error>) -> Result<Response> {
    let text = text.map_err(|error| ApiError::Internal(format!("cannot encode the metrics: {error}")))?;
    Ok(response::with_type(StatusCode::OK, monitoring::CONTENT_TYPE, text.into()))
}
