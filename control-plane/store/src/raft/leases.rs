//! Nodes' heartbeats on their way to the leader, in batches.

use std::sync::Arc;
use std::time::Duration;

use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use trellis_proto::peer::leases_client::LeasesClient;
use trellis_proto::peer::leases_server::Leases;
use trellis_proto::peer::{LeaseRenewal, RenewLeasesReply, RenewLeasesRequest};

use super::consensus::{Consensus, Inner};
use super::reads::{at_leader_within, leader_channel};
use super::types::{LeaderError, LeaseGrants, NetworkReport, NodeHeartbeat};
use super::wire;

impl Consensus {
    /// Renews leases in the leader's memory, and tries for at most `limit` on a fast network. The time that this takes is
    /// added to the heartbeats' ages, so an election does not make a node look alive for longer.
    ///
    /// # Errors
    /// No leader answered.
    pub async fn renew_leases(&self, batch: &[NodeHeartbeat], limit: Duration) -> Result<LeaseGrants, LeaderError> {
        let inner = &self.inner;
        at_leader_within(inner, limit + inner.round_trips.per_request(), |leadership| async move {
            if leadership.leader_id == Some(inner.id) {
                inner.must_lead()?;
                return Ok(inner.hooks.renew_leases(batch));
            }
            forward(leader_channel(inner, &leadership)?, batch).await
        })
        .await
    }
}

async fn forward(channel: Channel, batch: &[NodeHeartbeat]) -> Result<LeaseGrants, Status> {
    let renewal = |heartbeat: &NodeHeartbeat| LeaseRenewal {
        node: heartbeat.node.clone(),
        instance: heartbeat.instance.clone(),
        age_millis: heartbeat.received.elapsed().as_millis() as u64,
        network: heartbeat.network.as_ref().map(|report| wire::network_report(&heartbeat.node, report)),
    };
    let request = RenewLeasesRequest { renewals: batch.iter().map(renewal).collect() };
    let reply = LeasesClient::new(channel).renew(request).await?.into_inner();
    let RenewLeasesReply { ttl_millis, min_applied_revision, probes, poll } = reply;
    Ok(LeaseGrants { ttl_millis, min_applied_revision, probes, poll })
}

/// Takes the heartbeats that followers forward.
#[derive(Debug, Clone)]
pub struct LeasesService(pub(super) Arc<Inner>);

#[tonic::async_trait]
impl Leases for LeasesService {
    async fn renew(&self, request: Request<RenewLeasesRequest>) -> Result<Response<RenewLeasesReply>, Status> {
        self.0.must_lead()?;
        let now = std::time::Instant::now();
        let heartbeat = |renewal: LeaseRenewal| NodeHeartbeat {
            node: renewal.node,
            instance: renewal.instance,
            received: now.checked_sub(Duration::from_millis(renewal.age_millis)).unwrap_or(now),
            network: renewal.network.map(NetworkReport::from),
        };
        let batch: Vec<NodeHeartbeat> = request.into_inner().renewals.into_iter().map(heartbeat).collect();
        let LeaseGrants { ttl_millis, min_applied_revision, probes, poll } = self.0.hooks.renew_leases(&batch);
        Ok(Response::new(RenewLeasesReply { ttl_millis, min_applied_revision, probes, poll }))
    }
}
