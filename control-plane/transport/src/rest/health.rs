//! `/livez`, `/readyz` and `/healthz`, for load balancers and probes.

use std::sync::Arc;

use axum::extract;
use http::StatusCode;

use super::{Response, Result, State, response};

pub(super) async fn live() -> Response {
    response::text(StatusCode::OK, "ok")
}

/// See [`crate::monitoring::ready`].
pub(super) async fn ready(extract::State(state): extract::State<Arc<State>>) -> Result<Response> {
    let _permit = state.limits.anonymous()?;
    // The caller may be anonymous, so the details are only on the member's loopback port.
    Ok(match crate::monitoring::ready(&state.consensus).await {
        Ok(()) => response::text(StatusCode::OK, "ok"),
        Err(_) => response::text(
            StatusCode::SERVICE_UNAVAILABLE,
            "not ready: this member cannot reach a quorum, or its disk is full\n",
        ),
    })
}
