//! Holds back the start of a Pod that was replaced while its node was away.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;
use trellis_model::node_loss::{is_replaced, start_allowed};
use trellis_proto::patience::stretched;

/// How long a replaced Pod waits for a control plane that is unreachable, or below feature level 8, to decide.
const DECISION_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns when the Pod may start. One that must not run beside its replacement waits without a limit.
pub(super) async fn wait_for_turn(mut object: watch::Receiver<Arc<Pod>>) {
    let decided = object.wait_for(|pod| !is_replaced(pod) || start_allowed(pod).is_some());
    drop(tokio::time::timeout(stretched(DECISION_TIMEOUT), decided).await);
    drop(object.wait_for(|pod| start_allowed(pod) != Some(false)).await);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;
    use trellis_model::node_loss::{CONDITION, REPLACED, START_ALLOWED};

    use super::*;

    fn replaced(start_allowed: Option<&str>) -> Arc<Pod> {
        let mut conditions = vec![json!({"type": CONDITION, "status": "True", "reason": REPLACED})];
        conditions.extend(start_allowed.map(|status| json!({"type": START_ALLOWED, "status": status})));
        Arc::new(serde_json::from_value(json!({"status": {"conditions": conditions}})).unwrap())
    }

    #[tokio::test]
    async fn a_replaced_pod_starts_as_soon_as_it_is_told_or_released() {
        for before in [None, Some("False")] {
            for after in [Arc::default(), replaced(Some("True"))] {
                let object = watch::Sender::new(replaced(before));
                let mut turn = std::pin::pin!(wait_for_turn(object.subscribe()));
                assert!(futures::poll!(&mut turn).is_pending());
                object.send_replace(after);
                assert!(futures::poll!(&mut turn).is_ready());
            }
        }
    }
}
