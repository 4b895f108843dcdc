//! Whether a write can commit, and why not.

use std::collections::BTreeSet;

use bytes::Bytes;
use trellis_proto::monitoring::Metrics;
use trellis_proto::peer::MembersRequest;
use trellis_proto::peer::leader_client::LeaderClient;

use super::consensus::{Consensus, Inner};
use super::essential::MAX_GROWTH_BYTES;
use super::format::messages::Complaint;
use super::progress::{Cause, slow_disk_text};
use super::types::{MemberStatus, ProposeError};
use super::wire;
use crate::{Command, Op, SysWhen};

/// More than one packet, like most objects, and refused as they are when disks are full.
const TEST_WRITE: Bytes = Bytes::from_static(&[0; MAX_GROWTH_BYTES + 1]);

/// The leader's view of its followers. A leader of release 0.7.0 has none.
async fn causes_at_leader(inner: &Inner) -> Option<Vec<Cause>> {
    let leadership = inner.leadership.borrow().clone();
    if leadership.leader_id == Some(inner.id) {
        return Some(inner.peers.links.causes());
    }
    let mut client = LeaderClient::new(inner.peers.leader_channel(&leadership).ok()?);
    let limit = inner.tuning.election_max + inner.round_trips.per_request();
    let reply = tokio::time::timeout(limit, client.members(MembersRequest {})).await.ok()?.ok()?;
    let (_, causes): (Vec<MemberStatus>, _) = wire::decode(&reply.get_ref().payload).ok()?;
    Some(causes)
}

/// Never returns. It asks while the write waits, because a leader forgets the causes with its term.
async fn collect_causes(inner: &Inner, causes: &mut BTreeSet<String>) {
    loop {
        tokio::time::sleep(inner.tuning.election_max).await;
        if inner.complaint() == Some(Complaint::SlowDisk) {
            let own = inner.members().into_iter().find(|status| status.member.id == inner.id);
            causes.extend(own.map(|status| slow_disk_text(&status.member.name)));
        }
        causes.extend(causes_at_leader(inner).await.into_iter().flatten().map(|cause| cause.text));
    }
}

impl Consensus {
    /// Commits an entry that changes nothing. If that fails, returns the error and then its known causes.
    /// Otherwise returns the links that lose entries, which nothing else shows.
    pub async fn test_write(&self) -> Vec<String> {
        let unmet = Op::SysPut { key: "test-write".to_owned(), when: SysWhen::Exists, value: TEST_WRITE };
        let mut causes = BTreeSet::new();
        let error = tokio::select! {
            outcome = self.propose(Command::new(0, vec![unmet])) => outcome.err(),
            () = collect_causes(&self.inner, &mut causes) => None,
        };
        let Some(error) = error else {
            let causes = causes_at_leader(&self.inner).await.into_iter().flatten();
            return causes.filter(|cause| cause.loses_entries).map(|cause| cause.text).collect();
        };
        let reason = match error {
            // Other members may still accept writes.
            ProposeError::DiskFull(why) => return vec![format!("the member that was asked refuses writes: {why}")],
            ProposeError::Unavailable { reason, .. } | ProposeError::Unknown { reason } => reason,
            other => other.to_string(),
        };
        std::iter::once(format!("a test write did not commit: {reason}")).chain(causes).collect()
    }

    /// Adds the metrics of stalled commits and of the log's syncs.
    pub fn collect_progress(&self, metrics: &mut Metrics) {
        let (stalled, times) = (self.inner.peers.links.stalled_for(), &self.inner.sync_times);
        let help = "How long this leader has committed nothing while entries wait";
        metrics.float("trellis_raft_commit_stalled_seconds", help, stalled.as_secs_f64());
        let help = "How long this member takes to write and sync a batch of log entries";
        metrics.add("trellis_raft_sync_duration_seconds", help, times.seconds.clone());
    }
}
