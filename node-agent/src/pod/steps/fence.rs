//! Enforces `trellis.dev/fence-after`: the Pod runs only while the control plane keeps confirming it.
//!
//! The shim holds a deadline and kills the containers when it passes, whether or not the agent is running. The agent
//! extends it to `fence-after` from the start of each linearizable read that shows the Pod without the NodeLost
//! condition. The control plane waits longer than that after it adds the condition, so the Pod is dead by the time it
//! is replaced. Containers start only after such a read.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use trellis_model::node_loss::{self, FENCE_AFTER};
use trellis_proto::patience::stretched;

use super::Step;
use crate::api::{self, ApiError};

/// The time between two confirmations.
const RENEW_EVERY: Duration = Duration::from_millis(500);
/// A member that takes longer is given up for another.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps extending the deadline. Returns at once for a Pod that is not fenced.
pub async fn keep_renewing(step: Step) {
    if node_loss::fence_after(&step.pod.metadata).is_none() {
        return;
    }
    loop {
        if let Err(why) = renew(&step).await {
            tracing::debug!(uid = step.uid(), why, "cannot extend the Pod's fencing deadline");
        }
        tokio::time::sleep(stretched(RENEW_EVERY)).await;
    }
}

/// Succeeds if the Pod is not fenced, or its shim now has a deadline in the future.
pub async fn renew(step: &Step) -> Result<(), String> {
    let Some(after) = node_loss::fence_after(&step.pod.metadata) else { return Ok(()) };
    let fenced = |why: &str| format!("the Pod has {FENCE_AFTER} and cannot run: {why}");
    let key = api::key("Pod", step.namespace(), step.pod.metadata.name.as_deref().unwrap_or_default());
    let asked = Instant::now();
    let read = tokio::time::timeout(stretched(READ_TIMEOUT), api::get::<Pod>(&step.ctx.conn, &key)).await;
    let deadline = match read {
        Ok(Ok(pod)) if pod.metadata.uid == step.pod.metadata.uid && node_loss::is_lost(&pod) => {
            return Err(fenced("the control plane considers this node lost"));
        }
        Ok(Ok(pod)) if pod.metadata.uid == step.pod.metadata.uid => asked + after,
        // Its successor may be running already, so it gets no grace period.
        Ok(Ok(_) | Err(ApiError::NotFound(_))) => asked,
        Ok(Err(_)) | Err(_) => return Err(fenced("the control plane is unreachable")),
    };
    step.shim.set_stop_deadline(deadline).await.map_err(|error| fenced(&error.to_string()))?;
    if Instant::now() < deadline { Ok(()) } else { Err(fenced("the control plane has not confirmed it")) }
}
