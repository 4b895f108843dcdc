//! The Upgrades service.

use std::path::PathBuf;

use tonic::{Request, Response, Status};
use trellis_apiserver::auth::Caller;
use trellis_management::upgrade::{self, UpgradeOps};
use trellis_proto::api::upgrades_server::Upgrades;
use trellis_proto::api::{FinalizeUpgradeRequest, GetUpgradeRequest, HoldUpgradeRequest, UpgradeStatus};
use trellis_proto::identity::Identity;

use super::ClusterService;
use crate::grpc::audited;
use crate::grpc::status::status;
use crate::limits::forbidden;

/// The service.
#[derive(Clone)]
pub struct UpgradesService {
    service: ClusterService,
    upgrade: UpgradeOps,
}

impl UpgradesService {
    /// `run_dir` has the local netd's socket.
    pub fn new(service: ClusterService, run_dir: PathBuf) -> Self {
        Self { upgrade: UpgradeOps::new(service.cluster.clone(), run_dir), service }
    }
}

#[trellis_grpc_service::implement]
impl Upgrades for UpgradesService {
    async fn get(&self, request: Request<GetUpgradeRequest>) -> Result<Response<UpgradeStatus>, Status> {
        let (caller, _permit) = self.service.limits.call(&request)?;
        let is_agent = matches!(caller, Caller::Peer(Identity::Agent(_)));
        if !is_agent && !caller.may_administer() {
            return Err(forbidden(&caller, "getting the status of an upgrade"));
        }
        let reply = if is_agent { self.upgrade.status_for_node().await } else { self.upgrade.status().await };
        reply.map(Response::new).map_err(status)
    }

    async fn hold(&self, request: Request<HoldUpgradeRequest>) -> Result<Response<UpgradeStatus>, Status> {
        let (caller, _permit) = self.service.limits.trusted(&request, "holding the feature level")?;
        let level = upgrade::hold(self.service.cluster.ops()).await.map_err(status)?;
        tracing::info!(%caller, level, "holding the feature level");
        self.upgrade.status().await.map(Response::new).map_err(status)
    }

    async fn finalize(&self, request: Request<FinalizeUpgradeRequest>) -> Result<Response<UpgradeStatus>, Status> {
        let force = request.get_ref().force;
        audited::force(force);
        let (caller, _permit) = self.service.limits.trusted(&request, "finalizing an upgrade")?;
        let reply = self.upgrade.finalize(force).await.map_err(status)?;
        tracing::info!(%caller, force, level = reply.feature_level, "finalized the upgrade");
        Ok(Response::new(reply))
    }
}
