//! What was counted of one caller's traffic.

use std::time::Duration;

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// The calls that matched the rule.
    pub sent: u64,
    pub affected: u64,
    /// The requests that the caller itself got.
    pub received: u64,
    /// Requests to the destinations with another path or method.
    pub unmatched: u64,
    /// Connections with TLS or another protocol, which pass unchanged. For a port fault, segments that start no request.
    pub opaque: u64,
    /// Non-idempotent requests that were sent again after the fault had disturbed their reply.
    pub repeated: u64,
    /// Delayed requests that the caller cancelled. For a port fault, connections that stopped waiting.
    pub gave_up: u64,
    pub longest_wait: Duration,
    /// The destinations' segments that accepted a connection. This and the next two are counted for port faults.
    pub accepted: u64,
    pub resets: u64,
    /// The destinations' segments with data.
    pub answers: u64,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.sent += other.sent;
        self.affected += other.affected;
        self.received += other.received;
        self.unmatched += other.unmatched;
        self.opaque += other.opaque;
        self.repeated += other.repeated;
        self.gave_up += other.gave_up;
        self.accepted += other.accepted;
        self.resets += other.resets;
        self.answers += other.answers;
        self.longest_wait = self.longest_wait.max(other.longest_wait);
    }
}
