//! `/livez`, `/readyz` and `/healthz`, for load balancers and probes.

use std::sync::Arc;
use std::time::Duration;

use axum::extract;
use http::StatusCode;
use trellis_proto::patience::stretched;

use super::{Response, Result, State, response};

const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn live() -> Response {
    response::text(StatusCode::OK, "ok")
}

/// Succeeds only if a quorum confirms that this member can serve a linearizable read.
pub(super) async fn ready(extract::State(state): extract::State<Arc<State>>) -> Result<Response> {
    let _permit = state.limits.anonymous()?;
    Ok(match tokio::time::timeout(stretched(QUORUM_TIMEOUT), state.consensus.read_barrier()).await {
        Ok(Ok(())) => response::text(StatusCode::OK, "ok"),
        _ => response::text(StatusCode::SERVICE_UNAVAILABLE, "not ready: this member cannot reach a quorum\n"),
    })
}
