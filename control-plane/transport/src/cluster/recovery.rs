//! The Recovery service: backups, replacing a machine, and administrators' certificates.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::names;
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{ApiError, now_millis};
use trellis_model::Resource;
use trellis_proto::api::{self, recovery_server::Recovery};
use trellis_proto::identity::Identity;
use trellis_proto::pki;
use trellis_proto::recovery::Manifest;
use trellis_proto::server::peer;
use trellis_store::snapshot::Capture;
use trellis_store::{Command, Op, Outcome, SysWhen};

use super::administrators::{self, Holder};
use super::{ClusterConfig, ClusterService};
use crate::backup::{Chunks, Source};
use crate::grpc::status::status;
use crate::limits::{Permit, forbidden};

/// Each one holds a thread, and keeps old versions of objects in memory.
pub(super) const BACKUPS_AT_ONCE: usize = 2;
/// The first level whose members all refuse revoked certificates.
const REVOCATION_LEVEL: u32 = 2;
/// X.509's limit for a common name.
const MAX_NAME_BYTES: usize = 64;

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

    pub(super) fn backup_source(&self) -> Source {
        Source { ops: self.ops.clone(), credentials: self.credentials.clone(), gossip_key: self.gossip_key.clone() }
    }

    pub(super) fn backup_slot(&self) -> Result<OwnedSemaphorePermit, Status> {
        Arc::clone(&self.backups).try_acquire_owned().map_err(|_| {
            status(ApiError::TooMany { who: "this member".into(), what: "backups", limit: BACKUPS_AT_ONCE })
        })
    }

    async fn require_revocation_level(&self, what: &str) -> Result<(), ApiError> {
        self.ops.backend().read_barrier().await?;
        let level = self.ops.store().feature_level();
        if level < REVOCATION_LEVEL {
            return Err(ApiError::Precondition(format!(
                "{what} needs feature level {REVOCATION_LEVEL}, but the cluster is at level {level}; upgrade all \
                 control-plane members first"
            )));
        }
        Ok(())
    }

    async fn mark_replaceable(&self, node: &str) -> Result<(), ApiError> {
        self.require_revocation_level("replacing a machine").await?;
        let store = self.ops.store();
        if self.member_record(node).is_some() {
            return Err(ApiError::Precondition(format!(
                "{node:?} is a control-plane member; remove it first with `trellis cluster remove {node}`"
            )));
        }
        let joined = store.sys_get(&names::registration(node)).is_some();
        if !joined && store.get(&key_of(Resource::Node, "", node)).is_none() {
            return Err(ApiError::not_found(Resource::Node, node));
        }
        let mark = Op::SysPut { key: names::replaceable(node), when: SysWhen::Always, value: Bytes::new() };
        self.ops.backend().propose(Command::new(now_millis(), vec![mark])).await.map(drop)
    }

    async fn issue(&self, caller: Holder<'_>, csr: &str) -> Result<String, ApiError> {
        let bad = |error: pki::PkiError| ApiError::BadRequest(error.to_string());
        let (name, _) = pki::request_subject(csr).map_err(bad)?;
        if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(ApiError::BadRequest(format!(
                "an administrator's name must have 1 to {MAX_NAME_BYTES} printable ASCII characters and no spaces"
            )));
        }
        self.require_revocation_level("issuing an administrator's certificate").await?;
        let identity = Identity::Admin(name.clone());
        let lifetime = pki::lifetime_of(&identity, ClusterConfig::certificate_lifetime(self.ops.store()));
        let certificate = self.authority()?.sign(csr, &identity, lifetime).map_err(bad)?;
        let key = pki::request_key(csr).map_err(bad)?;
        administrators::enroll(&self.ops, Some(caller), Holder { name: &name, key: &key }).await?;
        tracing::info!(caller = caller.name, name, "issued an administrator's certificate");
        Ok(certificate)
    }
}

#[tonic::async_trait]
impl Recovery for ClusterService {
    type BackupStream = ReceiverStream<Result<api::BackupChunk, Status>>;

    async fn backup(&self, request: Request<api::BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        let call = self.admin_call(&request, "making a backup")?;
        let slot = self.backup_slot()?;
        let request = api::CreateBackupRequest { stale: request.get_ref().stale, ..Default::default() };
        let snapshot = self.backup_source().snapshot(request).await.map_err(status)?;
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
        self.mark_replaceable(node).await.map_err(status)?;
        tracing::info!(caller = call.name, node, "the next machine to join under this name takes over its Node");
        Ok(Response::new(api::ReplaceMachineReply {}))
    }

    async fn list_administrators(
        &self,
        request: Request<api::ListAdministratorsRequest>,
    ) -> Result<Response<api::ListAdministratorsReply>, Status> {
        let call = self.admin_call(&request, "listing administrators")?;
        self.ops.backend().read_barrier().await.map_err(status)?;
        let administrators = administrators::list(self.ops.store(), call.holder());
        Ok(Response::new(api::ListAdministratorsReply { administrators }))
    }

    async fn issue_administrator(
        &self,
        request: Request<api::IssueAdministratorRequest>,
    ) -> Result<Response<api::IssueAdministratorReply>, Status> {
        let call = self.admin_call(&request, "issuing an administrator's certificate")?;
        let certificate = self.issue(call.holder(), &request.get_ref().csr).await.map_err(status)?;
        Ok(Response::new(api::IssueAdministratorReply { certificate }))
    }

    async fn revoke_administrator(
        &self,
        request: Request<api::RevokeAdministratorRequest>,
    ) -> Result<Response<api::RevokeAdministratorReply>, Status> {
        let call = self.admin_call(&request, "revoking an administrator")?;
        let name = &request.get_ref().name;
        self.require_revocation_level("revocation").await.map_err(status)?;
        administrators::revoke(&self.ops, call.holder(), name).await.map_err(status)?;
        tracing::warn!(caller = call.name, name, "revoked an administrator's certificates");
        Ok(Response::new(api::RevokeAdministratorReply {}))
    }

    async fn revoke_user(
        &self,
        request: Request<api::RevokeUserRequest>,
    ) -> Result<Response<api::RevokeUserReply>, Status> {
        let call = self.admin_call(&request, "revoking a user")?;
        let user = pki::UserSubject { name: request.into_inner().name, groups: Vec::new() };
        user.validate().map_err(|error| status(ApiError::BadRequest(error.to_string())))?;
        self.require_revocation_level("revocation").await.map_err(status)?;
        let put = Op::SysPut { key: names::revoked_user(&user.name), when: SysWhen::Always, value: Bytes::new() };
        match self.ops.backend().propose(Command::new(now_millis(), vec![put])).await.map_err(status)? {
            Outcome::Done { .. } => {
                tracing::warn!(caller = call.name, user = user.name, "revoked a user's certificates")
            }
            other => return Err(status(ApiError::Internal(format!("cannot store the revocation: {other:?}")))),
        }
        Ok(Response::new(api::RevokeUserReply {}))
    }
}
