//! Enforces `trellis.dev/fence-after`: the Pod runs only while the control plane keeps confirming it.
//!
//! The shim holds a deadline and kills the containers when it passes, whether or not the agent is running. The agent
//! extends it to `fence-after` from before the start of each linearizable read that shows the Pod without the NodeLost
//! condition. The control plane waits longer than that after it adds the condition, so the Pod is dead by the time it
//! is replaced. Containers start only after such a read.
//!
//! The read travels with the node's heartbeats, so it does not wait for the API.

use std::time::{Duration, Instant};

use trellis_model::node_loss::{self, FENCE_AFTER};
use trellis_proto::api::{FencedPod, FencedPodState};
use trellis_proto::heartbeat::Urgency;
use trellis_proto::patience::stretched;

use super::Step;

/// The shortest time between two confirmations. It is below the heartbeat's period, so that each heartbeat has one.
const RENEW_EVERY: Duration = Duration::from_millis(250);
/// For a confirmation, including the wait for the next heartbeat.
const READ_TIMEOUT: Duration = Duration::from_secs(4);

/// Keeps extending the deadline. Returns at once for a Pod that is not fenced.
pub(crate) async fn keep_renewing(step: Step) {
    if node_loss::fence_after(&step.pod.metadata).is_none() {
        return;
    }
    loop {
        let next = tokio::time::sleep(stretched(RENEW_EVERY));
        if let Err(why) = extend(&step, Urgency::NextHeartbeat).await {
            tracing::debug!(uid = step.uid(), why, "cannot extend the Pod's fencing deadline");
        }
        next.await;
    }
}

/// Succeeds if the Pod is not fenced, or its shim now has a deadline in the future.
pub(crate) async fn renew(step: &Step) -> Result<(), String> {
    extend(step, Urgency::Now).await
}

async fn extend(step: &Step, urgency: Urgency) -> Result<(), String> {
    let Some(after) = node_loss::fence_after(&step.pod.metadata) else { return Ok(()) };
    let fenced = |why: &str| format!("the Pod has {FENCE_AFTER} and cannot run: {why}");
    let deadline = match tokio::time::timeout(stretched(READ_TIMEOUT), read(step, urgency)).await {
        Ok(Some((FencedPodState::Confirmed, asked))) => asked + after,
        Ok(Some((FencedPodState::Lost, _))) => return Err(fenced("the control plane considers this node lost")),
        // Its successor may be running already, so it gets no grace period.
        Ok(Some((FencedPodState::Gone, asked))) => asked,
        Ok(Some((FencedPodState::Unknown, _)) | None) | Err(_) => {
            return Err(fenced("the control plane is unreachable"));
        }
    };
    step.shim.set_stop_deadline(deadline).await.map_err(|error| fenced(&error.to_string()))?;
    if Instant::now() < deadline { Ok(()) } else { Err(fenced("the control plane has not confirmed it")) }
}

/// The Pod's state, and a time before the read began.
async fn read(step: &Step, urgency: Urgency) -> Option<(FencedPodState, Instant)> {
    let name = step.pod.metadata.name.as_deref().unwrap_or_default();
    let pod = FencedPod { namespace: step.namespace().to_owned(), name: name.to_owned(), uid: step.uid().to_owned() };
    let confirmation = step.ctx.heartbeat.confirm(pod, urgency).await.ok()?;
    Some((confirmation.state, confirmation.asked))
}
