//! The Nodes service: what a node's daemons tell the leader's memory.

use tonic::{Request, Response, Status};
use trellis_apiserver::auth::rules::{NodeRole, speaks_for};
use trellis_proto::api;
use trellis_proto::api::nodes_server::Nodes;
use trellis_store::raft::{Consensus, NetworkReport};

use super::status::status;
use crate::limits::{Limits, forbidden};

/// More unrouted peers than this are not taken from a netd; it tells of as many.
const MAX_UNROUTED: usize = 64;
/// Longest name or address that is taken: a node's name has as many characters at most.
const MAX_NAME_CHARS: usize = 253;

/// The service.
#[derive(Debug, Clone)]
pub struct NodesService {
    consensus: Consensus,
    limits: Limits,
}

impl NodesService {
    /// On this member.
    pub fn new(consensus: Consensus, limits: Limits) -> Self {
        Self { consensus, limits }
    }
}

#[trellis_grpc_service::implement]
impl Nodes for NodesService {
    async fn report_network(
        &self,
        request: Request<api::ReportNetworkRequest>,
    ) -> Result<Response<api::ReportNetworkReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let r = request.into_inner();
        if !speaks_for(&caller, NodeRole::Netd, &r.node) {
            let what = format!("reporting for the network of node {:?}", r.node);
            return Err(forbidden(&caller, &what));
        }
        let node = r.node.clone();
        let least = self.consensus.report_network(&node, &network_report(r)).await;
        let min_applied_revision = least.map_err(|e| status(e.into()))?;
        Ok(Response::new(api::ReportNetworkReply { min_applied_revision }))
    }
}

/// The report, cut to its limits.
pub(crate) fn network_report(request: api::ReportNetworkRequest) -> NetworkReport {
    NetworkReport {
        applied_revision: request.applied_revision,
        network: clipped(request.network),
        unrouted: unrouted(request.unrouted_peers),
    }
}

fn unrouted(peers: Vec<api::UnroutedPeer>) -> Vec<(String, String)> {
    peers.into_iter().take(MAX_UNROUTED).map(|p| (clipped(p.node), clipped(p.address))).collect()
}

pub(crate) fn clipped(text: String) -> String {
    if text.len() <= MAX_NAME_CHARS { text } else { text.chars().take(MAX_NAME_CHARS).collect() }
}
