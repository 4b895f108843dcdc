//! What a verdict needs to know of a check. It leaves out the request, which may have credentials.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Where the requests in flight are limited, a check has at most as many as it sends in this time.
pub const IN_FLIGHT_WINDOW: Duration = Duration::from_millis(2400);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sender {
    Nodes,
    Outside,
    Command,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckKind {
    /// HTTP, gRPC or WebSocket.
    #[default]
    Request,
    /// It only opens a TCP connection.
    Connection,
    Command,
    /// The writes of a data check.
    Writes,
    /// The reads of a data check.
    Reads,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CheckSpec {
    /// The user may choose it, so nothing can be concluded from it.
    pub name: String,
    #[serde(default)]
    pub kind: CheckKind,
    /// The host and port of a request that uses HTTP without TLS.
    pub site: Option<String>,
    pub sender: Sender,
    pub invariant: bool,
    pub interval: Duration,
    pub timeout: Duration,
    pub max_outage: Duration,
    pub min_success: Option<f64>,
    pub latency_p99: Option<Duration>,
    /// `TRELLIS_PATIENCE`, which multiplies the verdict's own tolerances.
    pub timeout_scale: u32,
}

impl CheckSpec {
    /// The time between two requests of one sender, in a lab with this many nodes.
    pub fn round(&self, nodes: usize) -> Duration {
        if self.is_sent_by_nodes() { self.interval.mul_f64(nodes as f64) } else { self.interval }
    }

    /// How long a kept-alive connection may hang after its request timed out: enough for an outage above `max_outage`.
    pub fn hang_limit(&self, nodes: usize) -> Duration {
        self.max_outage + self.round(nodes) * 2
    }

    pub fn is_sent_by_nodes(&self) -> bool {
        self.sender == Sender::Nodes
    }
}
