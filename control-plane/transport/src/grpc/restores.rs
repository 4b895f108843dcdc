//! The Restores service. Users need the rights of an [import](super::volumes) for every volume of the restore, and
//! those of an inspection to see its status.

use futures::StreamExt as _;
use tonic::{Request, Response, Status, Streaming};
use trellis_apiserver::auth::Caller;
use trellis_proto::api::restore_checks_server::RestoreChecks;
use trellis_proto::api::restore_volume::State;
use trellis_proto::api::restores_server::Restores;
use trellis_proto::api::{
    BeginRestoreRequest, CancelRestoreRequest, CheckDiskReply, CheckDiskRequest, CheckOriginReply, CheckOriginRequest,
    CheckSpaceReply, CheckSpaceRequest, GetRestoreRequest, ListStagedReply, ListStagedRequest, ProvisionVolumeReply,
    ProvisionVolumeRequest, RestoreStatus, StageRestoreRequest, VolumeSummary,
};
use trellis_proto::identity::Identity;
use trellis_storage::volumes::{CONTENT, LOCATION, MAX_VOLUMES_PER_RESTORE};

use super::proxy;
use super::status::{status, volume_status};
use super::volumes::VolumesService;

impl VolumesService {
    /// Without any volume, the caller needs the right for all of them.
    async fn authorize_updates(&self, caller: &Caller, volumes: &[String], subresource: &str) -> Result<(), Status> {
        if volumes.is_empty() {
            self.authorize(caller, "update", "", subresource).await?;
        }
        for volume in volumes {
            self.authorize(caller, "update", volume, subresource).await?;
        }
        Ok(())
    }

    /// The status without what the caller may not see. Anybody may learn that a restore is in progress.
    async fn visible_status(&self, caller: &Caller) -> Result<RestoreStatus, Status> {
        let mut status = self.volumes.restore_status().await.map_err(volume_status)?;
        if caller.is_trusted() {
            return Ok(status);
        }
        if status.requested_by != caller.user_name() {
            for volume in std::mem::take(&mut status.volumes) {
                if self.authorize(caller, "get", &volume.name, "").await.is_ok() {
                    status.volumes.push(volume);
                }
            }
        }
        for name in std::mem::take(&mut status.pending_volumes) {
            if self.authorize(caller, "get", &name, "").await.is_ok() {
                status.pending_volumes.push(name);
            }
        }
        if status.volumes.is_empty() {
            status.requested_by.clear();
            status.backup.clear();
        }
        Ok(status)
    }
}

fn unfinished(status: &RestoreStatus) -> Vec<String> {
    status.volumes.iter().filter(|volume| volume.state() < State::Restored).map(|volume| volume.name.clone()).collect()
}

#[trellis_grpc_service::implement]
impl Restores for VolumesService {
    async fn begin(&self, request: Request<BeginRestoreRequest>) -> Result<Response<RestoreStatus>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        let request = request.into_inner();
        let mut names: Vec<String> = request.volumes.keys().take(MAX_VOLUMES_PER_RESTORE).cloned().collect();
        // Resuming a restore affects all of its volumes.
        let current = self.volumes.restore_status().await.map_err(volume_status)?;
        if current.backup == request.backup {
            names.extend(unfinished(&current));
        }
        self.authorize_updates(&caller, &names, CONTENT).await?;
        if !request.node_map.is_empty() {
            self.authorize_updates(&caller, &names, LOCATION).await?;
        }
        let begun = self.volumes.begin_restore(&caller, &request).await.map_err(volume_status)?;
        tracing::info!(%caller, id = begun.id, volumes = begun.volumes.len(), "restoring volumes");
        self.visible_status(&caller).await.map(|status| Response::new(RestoreStatus { id: begun.id, ..status }))
    }

    async fn provision(
        &self,
        request: Request<ProvisionVolumeRequest>,
    ) -> Result<Response<ProvisionVolumeReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "provisioning a volume for a restore")?;
        self.volumes.provision_for_restore(request.get_ref()).await.map(Response::new).map_err(volume_status)
    }

    async fn stage(&self, request: Request<Streaming<StageRestoreRequest>>) -> Result<Response<VolumeSummary>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        let mut messages = request.into_inner();
        let first = messages.message().await?.unwrap_or_default();
        let (id, volume) = (first.id.clone(), first.volume.clone());
        self.authorize(&caller, "update", &volume, CONTENT).await?;
        let archive = proxy::messages(first, messages).map(|message| message.data);
        self.volumes.stage_restore(&caller, &id, &volume, archive).await.map_err(volume_status).map(Response::new)
    }

    async fn get(&self, request: Request<GetRestoreRequest>) -> Result<Response<RestoreStatus>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        self.visible_status(&caller).await.map(Response::new)
    }

    async fn cancel(&self, request: Request<CancelRestoreRequest>) -> Result<Response<RestoreStatus>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        let CancelRestoreRequest { id, keep_pending, force } = request.into_inner();
        let mut current = self.volumes.restore_status().await.map_err(volume_status)?;
        if keep_pending || !id.is_empty() {
            current.pending_volumes.clear();
        }
        if id.is_empty() || id == current.id {
            let names = [unfinished(&current), current.pending_volumes.clone()].concat();
            self.authorize_updates(&caller, &names, CONTENT).await?;
            tracing::info!(%caller, id = current.id, "cancelling a restore");
            let request = CancelRestoreRequest { id: current.id, keep_pending, force };
            let cancelled = self.volumes.cancel_restore(&request, &current.pending_volumes).await;
            cancelled.map_err(volume_status)?;
        }
        self.visible_status(&caller).await.map(Response::new)
    }

    async fn list_staged(&self, request: Request<ListStagedRequest>) -> Result<Response<ListStagedReply>, Status> {
        let (caller, _permit) = self.limits.watch(&request)?;
        let Caller::Peer(Identity::Agent(node)) = caller else {
            return Err(Status::permission_denied("only a node agent can list its staged volumes"));
        };
        self.volumes.staged_on(&node).await.map_err(volume_status).map(Response::new)
    }

    async fn check_disk(&self, request: Request<CheckDiskRequest>) -> Result<Response<CheckDiskReply>, Status> {
        let (caller, _permit) = self.limits.watch(&request)?;
        let Caller::Peer(Identity::Agent(node)) = caller else {
            return Err(Status::permission_denied("only a node agent can ask about its disks"));
        };
        let is_needed_elsewhere = self.volumes.is_needed_elsewhere(&request.get_ref().volume, &node);
        Ok(Response::new(CheckDiskReply { is_needed_elsewhere }))
    }
}

#[trellis_grpc_service::implement]
impl RestoreChecks for VolumesService {
    async fn check_origin(&self, request: Request<CheckOriginRequest>) -> Result<Response<CheckOriginReply>, Status> {
        let (_, _permit) = self.caller(&request)?;
        let same_cluster = self.volumes.has_had_ca(&request.get_ref().ca_certificate).map_err(status)?;
        Ok(Response::new(CheckOriginReply { same_cluster }))
    }

    async fn check_space(&self, request: Request<CheckSpaceRequest>) -> Result<Response<CheckSpaceReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "checking the space of nodes")?;
        self.volumes.check_restore_space(&request.get_ref().volumes).await.map(Response::new).map_err(volume_status)
    }
}
