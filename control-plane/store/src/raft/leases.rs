//! Nodes' heartbeats on their way to the leader, in batches.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use trellis_proto::peer::leader_client::LeaderClient;
use trellis_proto::peer::leases_client::LeasesClient;
use trellis_proto::peer::leases_server::Leases;
use trellis_proto::peer::{LeaseRenewal, RenewLeaseRequest, RenewLeasesReply, RenewLeasesRequest};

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
    match LeasesClient::new(channel.clone()).renew(request).await.map(Response::into_inner) {
        Ok(RenewLeasesReply { ttl_millis, min_applied_revision, probes, poll }) => {
            Ok(LeaseGrants { ttl_millis, min_applied_revision, probes, poll })
        }
        Err(status) if status.code() == Code::Unimplemented => forward_singly(channel, batch).await,
        Err(status) => Err(status),
    }
}

/// To a leader of a release without batches.
async fn forward_singly(channel: Channel, batch: &[NodeHeartbeat]) -> Result<LeaseGrants, Status> {
    let calls = batch.iter().map(|heartbeat| {
        let mut client = LeaderClient::new(channel.clone());
        async move {
            let request = RenewLeaseRequest { node: heartbeat.node.clone(), instance: heartbeat.instance.clone() };
            let ttl_millis = client.renew_lease(request).await?.get_ref().ttl_millis;
            let Some(report) = &heartbeat.network else { return Ok::<_, Status>((ttl_millis, 0)) };
            let reply = client.report_network(wire::network_report(&heartbeat.node, report)).await?;
            Ok((ttl_millis, reply.get_ref().min_applied_revision))
        }
    });
    let mut grants = LeaseGrants::default();
    for (ttl_millis, min_applied_revision) in try_join_all(calls).await? {
        grants.ttl_millis = grants.ttl_millis.max(ttl_millis);
        grants.min_applied_revision = grants.min_applied_revision.max(min_applied_revision);
    }
    Ok(grants)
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
