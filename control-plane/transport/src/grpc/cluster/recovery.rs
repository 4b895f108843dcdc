//! The Recovery service: backups, replacing a machine, and administrators' certificates.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::ApiError;
use trellis_management::pki::{Evidence, Holder, UnknownName};
use trellis_proto::api::{self, recovery_server::Recovery};
use trellis_proto::identity::Identity;
use trellis_proto::recovery::Manifest;
use trellis_proto::server::peer;
use trellis_storage::backup::Chunks;
use trellis_store::snapshot::Capture;

use super::{ClusterService, backup_source};
use crate::grpc::status::status;
use crate::limits::{Permit, forbidden};

/// Each one holds a thread, and keeps old versions of objects in memory.
pub(super) const BACKUPS_AT_ONCE: usize = 2;

/// A call by the holder of an administrator's certificate.
pub(super) struct AdminCall {
    pub name: String,
    key: Arc<str>,
    _permit: Permit,
}

impl AdminCall {
    fn holder(&self) -> Holder<'_> {
        Holder { name: &self.name, key: &self.key }
    }
}

/// Blocks while the client does not read.
fn unknown_name(force: bool) -> UnknownName {
    if force { UnknownName::Revoke } else { UnknownName::Refuse }
}

fn send_backup(
    sender: &mpsc::Sender<Result<api::BackupChunk, Status>>,
    manifest: &Manifest,
    capture: &Capture,
) -> io::Result<()> {
    let send = |chunk| sender.blocking_send(Ok(chunk)).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe));
    send(api::BackupChunk { manifest: serde_json::to_vec(manifest)?.into(), data: Bytes::new() })?;
    Chunks(|data| send(api::BackupChunk { manifest: Bytes::new(), data })).send(capture)
}

impl ClusterService {
    /// RBAC cannot grant these calls: they give out the CA's key, or credentials that RBAC does not restrict.
    pub(super) fn admin_call<T>(&self, request: &Request<T>, what: &str) -> Result<AdminCall, Status> {
        let (caller, permit) = self.limits.call(request)?;
        match (&caller, peer(request).and_then(|peer| peer.key.clone())) {
            (Caller::Peer(Identity::Admin(name)), Some(key)) => {
                Ok(AdminCall { name: name.clone(), key, _permit: permit })
            }
            _ => Err(forbidden(&caller, what)),
        }
    }

    pub(super) fn backup_slot(&self) -> Result<OwnedSemaphorePermit, Status> {
        Arc::clone(&self.backups).try_acquire_owned().map_err(|_| {
            status(ApiError::TooMany { who: "this member".into(), what: "backups", limit: BACKUPS_AT_ONCE })
        })
    }
}

#[trellis_grpc_service::implement]
impl Recovery for ClusterService {
    type BackupStream = ReceiverStream<Result<api::BackupChunk, Status>>;

    async fn backup(&self, request: Request<api::BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        let call = self.admin_call(&request, "making a backup")?;
        let slot = self.backup_slot()?;
        let request = api::CreateBackupRequest { stale: request.get_ref().stale, ..Default::default() };
        let snapshot = backup_source(&self.cluster).snapshot(request).await.map_err(status)?;
        tracing::info!(caller = call.name, revision = snapshot.manifest.revision, "sending a backup");
        let (sender, chunks) = mpsc::channel(2);
        tokio::task::spawn_blocking(move || {
            let _held = (call, slot);
            if let Err(error) = send_backup(&sender, &snapshot.manifest, &snapshot.capture) {
                tracing::warn!(%error, "a backup was not completed");
                drop(sender.blocking_send(Err(Status::internal(format!("cannot write the backup: {error}")))));
            }
        });
        Ok(Response::new(ReceiverStream::new(chunks)))
    }

    async fn replace_machine(
        &self,
        request: Request<api::ReplaceMachineRequest>,
    ) -> Result<Response<api::ReplaceMachineReply>, Status> {
        let call = self.admin_call(&request, "replacing a machine")?;
        let node = &request.get_ref().node;
        self.cluster.mark_replaceable(node).await.map_err(status)?;
        tracing::info!(caller = call.name, node, "the next machine to join under this name takes over its Node");
        Ok(Response::new(api::ReplaceMachineReply {}))
    }

    async fn list_administrators(
        &self,
        request: Request<api::ListAdministratorsRequest>,
    ) -> Result<Response<api::ListAdministratorsReply>, Status> {
        let call = self.admin_call(&request, "listing administrators")?;
        let administrators = self.cluster.list_administrators(call.holder()).await.map_err(status)?;
        Ok(Response::new(api::ListAdministratorsReply { administrators }))
    }

    async fn issue_administrator(
        &self,
        request: Request<api::IssueAdministratorRequest>,
    ) -> Result<Response<api::IssueAdministratorReply>, Status> {
        let call = self.admin_call(&request, "issuing an administrator's certificate")?;
        let certificate =
            self.cluster.issue_administrator(call.holder(), &request.get_ref().csr).await.map_err(status)?;
        Ok(Response::new(api::IssueAdministratorReply { certificate }))
    }

    async fn revoke_administrator(
        &self,
        request: Request<api::RevokeAdministratorRequest>,
    ) -> Result<Response<api::RevokeAdministratorReply>, Status> {
        let call = self.admin_call(&request, "revoking an administrator")?;
        let name = &request.get_ref().name;
        let unknown = unknown_name(request.get_ref().force);
        self.cluster.revoke_administrator(call.holder(), name, unknown).await.map_err(status)?;
        tracing::warn!(caller = call.name, name, "revoked an administrator's certificates");
        Ok(Response::new(api::RevokeAdministratorReply {}))
    }

    async fn revoke_user(
        &self,
        request: Request<api::RevokeUserRequest>,
    ) -> Result<Response<api::RevokeUserReply>, Status> {
        let call = self.admin_call(&request, "revoking a user")?;
        let user = &request.get_ref().name;
        let evidence = self.cluster.revoke_user(user, unknown_name(request.get_ref().force)).await.map_err(status)?;
        tracing::warn!(caller = call.name, user, "revoked a user's certificates");
        Ok(Response::new(api::RevokeUserReply { unrecorded: evidence != Evidence::Certificate }))
    }
}
