//! The metrics of one member: Raft and the store.

use trellis_proto::monitoring::Metrics;
use trellis_proto::patience::stretched;
use trellis_store::{raft::Consensus, rounds};

use super::{backups, cluster, counters};

/// Several heartbeats.
const MEMBER_DOWN_AFTER: std::time::Duration = std::time::Duration::from_secs(1);

/// Adds this member's metrics, and on the leader those of the cluster.
pub async fn collect(consensus: &Consensus, metrics: &mut Metrics) {
    let (raft, store) = (consensus.stats(), consensus.store().stats());
    // A leader that is cut off does not learn that it has been replaced.
    let leader = raft.leader_id.filter(|_| consensus.cut_off().is_none());
    let leads = leader == Some(raft.id);
    metrics.gauge("trellis_raft_has_leader", "Whether this member is in contact with a quorum", leader.is_some());
    metrics.gauge("trellis_raft_is_leader", "Whether this member is the leader", leads);
    metrics.gauge("trellis_raft_term", "The Raft term, which grows with each election", raft.term);
    metrics.gauge("trellis_raft_last_log_index", "The last entry in the log", raft.last_log_index.unwrap_or(0));
    metrics.gauge("trellis_raft_applied_index", "The last entry applied to the store", raft.applied_index.unwrap_or(0));
    metrics.gauge("trellis_raft_snapshot_index", "The last entry in the snapshot", raft.snapshot_index.unwrap_or(0));
    metrics.counter("trellis_raft_rounds", "Batches of writes that this member has proposed", rounds::started());
    metrics.gauge(
        "trellis_raft_disk_full",
        "Whether this member refuses writes for lack of space",
        consensus.disk_full().is_some(),
    );
    metrics.gauge("trellis_store_revision", "The revision of the last change", store.revision);
    metrics.gauge("trellis_store_objects", "Stored objects", store.objects);
    metrics.gauge("trellis_store_object_bytes", "The size of the stored objects", store.object_bytes);
    metrics.gauge("trellis_store_history_bytes", "The size of the old versions kept for watches", store.history_bytes);
    metrics.gauge("trellis_feature_level", "The cluster's feature level", consensus.store().feature_level());
    consensus.collect_progress(metrics);
    counters::collect(metrics);
    crate::limits::metrics::collect(metrics);
    backups::collect(consensus.store(), metrics);
    if !leads {
        return;
    }
    let answers = |millis: u64| u128::from(millis) <= stretched(MEMBER_DOWN_AFTER).as_millis();
    let members =
        consensus.members().into_iter().map(|m| (m.member.name, m.leader || m.silent_millis.is_some_and(answers)));
    metrics.gauges("trellis_raft_member_up", "Whether a member answers the leader", "member", members);
    cluster::collect(consensus.store().clone(), metrics).await;
}
