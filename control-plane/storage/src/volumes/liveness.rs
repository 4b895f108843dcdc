//! Ends calls to a node that the cluster knows to be lost. Their connections would take a minute to time out.

use std::time::Duration;

use tokio::time::sleep;
use trellis_base::agents::AgentError;
use trellis_proto::patience::stretched;

use super::VolumeOps;

const CHECK_PERIOD: Duration = Duration::from_millis(250);
/// A node that has just returned answers before it is Ready.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3);

impl VolumeOps {
    /// A Node's readiness is Unknown only once gossip has lost it too, so that its Pods reach no others.
    pub(super) fn may_be_running(&self, name: &str) -> bool {
        let conditions = self.node(name).and_then(|node| node.status?.conditions).unwrap_or_default();
        conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status != "Unknown")
    }

    pub(super) async fn until_lost(self, node: String) -> AgentError {
        // Most replies arrive sooner, and so cost no check.
        sleep(CHECK_PERIOD).await;
        if !self.may_be_running(&node) {
            sleep(stretched(RETURN_TIMEOUT)).await;
        }
        while self.may_be_running(&node) {
            sleep(CHECK_PERIOD).await;
        }
        AgentError::Unreachable { node, cause: "the cluster has lost contact with it".to_owned() }
    }

    pub(super) async fn unless_lost<T>(&self, node: &str, call: impl Future<Output = T>) -> Result<T, AgentError> {
        tokio::select! {
            biased;
            reply = call => Ok(reply),
            error = self.clone().until_lost(node.to_owned()) => Err(error),
        }
    }
}
