//! `/metrics` on the API port: what the member's own metrics port has, and kube-apiserver's request metrics.

use http::StatusCode;
use trellis_apiserver::ops::ApiError;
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
        self.0.observer.collect(metrics);
        crate::monitoring::collect(&self.0.consensus, metrics).await;
    }
}

pub(super) async fn serve(state: &State) -> Result<Response> {
    let text = monitoring::scrape(&Member(state.clone())).await;
    let text = text.map_err(|error| ApiError::Internal(format!("cannot encode the metrics: {error}")))?;
    Ok(response::with_type(StatusCode::OK, monitoring::CONTENT_TYPE, text.into()))
}
