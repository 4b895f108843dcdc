//! Ticks the lease table while this member can hear heartbeats.

use trellis_proto::patience::stretched;
use trellis_store::raft::Consensus;

use super::expiry::TICK;
use super::{NodeRegistry, SharedGossip};

/// Must run on the thread that serves the heartbeat streams. Ends when Raft has stopped.
pub async fn run(consensus: Consensus, registry: NodeRegistry, gossip: SharedGossip) {
    let mut leadership = consensus.leadership();
    while leadership.wait_for(|now| now.is_leader).await.is_ok() {
        // The heartbeats that followers forward arrive on the Raft thread, so that must have had a turn as well.
        if consensus.runtime().spawn(async {}).await.is_err() {
            return;
        }
        registry.tick(&gossip.suspects());
        tokio::time::sleep(stretched(TICK)).await;
    }
}
