//! The KeyRotation service. The steps are described in [`trellis_apiserver::keys`].
//!
//! No task drives a rotation. Any member takes the next step when an administrator's client asks, with a conditional
//! write, so an interruption only leaves the cluster in a step in which it works.

mod daemons;
mod progress;
mod reports;
pub mod saved;
mod steps;

use bytes::Bytes;
use tonic::{Request, Response, Status};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::keys::{KeyState, Kind, Step};
use trellis_apiserver::names;
use trellis_apiserver::ops::{ApiError, Ops, now_millis};
use trellis_proto::api::key_rotation_server::KeyRotation;
use trellis_proto::api::{self, RotatedKey, RotationStatus, RotationStep};
use trellis_proto::identity::Identity;
use trellis_proto::pki;
use trellis_proto::server::peer;
use trellis_store::{Command, Op, Outcome};

pub use reports::record as record_report;

use super::ClusterService;
use crate::grpc::status::status;
use crate::limits::forbidden;

const KINDS: [(Kind, RotatedKey); 4] = [
    (Kind::Ca, RotatedKey::Ca),
    (Kind::GossipKey, RotatedKey::GossipKey),
    (Kind::EncryptionKey, RotatedKey::EncryptionKey),
    (Kind::TokenKey, RotatedKey::TokenKey),
];

fn wire_kind(kind: Kind) -> RotatedKey {
    KINDS.into_iter().find(|(own, _)| *own == kind).map_or(RotatedKey::Unspecified, |(_, wire)| wire)
}

fn wire_step(step: Step) -> RotationStep {
    match step {
        Step::Distribute => RotationStep::Distribute,
        Step::Switch => RotationStep::Switch,
        Step::Reencrypt => RotationStep::Reencrypt,
        Step::Retire => RotationStep::Retire,
    }
}

/// Whether the transaction was applied; if not, one of its conditions failed.
async fn commit(ops: &Ops, writes: Vec<Op>) -> Result<bool, ApiError> {
    match ops.backend().propose(Command::new(now_millis(), writes)).await? {
        Outcome::Done { .. } => Ok(true),
        Outcome::Failed { .. } => Ok(false),
        other => Err(ApiError::Internal(format!("rotating a key: {other:?}"))),
    }
}

fn try_again(why: &str) -> ApiError {
    ApiError::Unavailable { why: format!("{why}; try again"), leader: None }
}

impl ClusterService {
    fn rotation_status(&self) -> Result<RotationStatus, ApiError> {
        let state = KeyState::read(self.ops.store())?;
        let finished = state
            .finished
            .iter()
            .map(|(kind, millis)| api::FinishedRotation { key: wire_kind(*kind).into(), unix_seconds: millis / 1_000 });
        let rotation = state.rotation.as_ref();
        Ok(RotationStatus {
            generation: state.generation,
            key: rotation.map_or(RotatedKey::Unspecified, |rotation| wire_kind(rotation.kind)).into(),
            step: rotation.map_or(RotationStep::Unspecified, |rotation| wire_step(rotation.step)).into(),
            waiting_for: progress::waiting_for(&self.ops, &state),
            ca_bundle: state.ca_bundle(self.credentials.ca_pem()),
            finished: finished.collect(),
        })
    }
}

#[tonic::async_trait]
impl KeyRotation for ClusterService {
    async fn get(&self, request: Request<api::GetRotationRequest>) -> Result<Response<RotationStatus>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        if !request.get_ref().stale {
            self.ops.backend().read_barrier().await.map_err(status)?;
        }
        let mut reply = self.rotation_status().map_err(status)?;
        if !caller.is_trusted() {
            reply.waiting_for.clear();
        }
        Ok(Response::new(reply))
    }

    async fn start(&self, request: Request<api::StartRotationRequest>) -> Result<Response<RotationStatus>, Status> {
        let _call = self.admin_call(&request, "rotating a key")?;
        let request = request.into_inner();
        let unknown = || status(ApiError::BadRequest("the request names no key that this release can rotate".into()));
        let (kind, _) = KINDS.into_iter().find(|(_, wire)| *wire == request.key()).ok_or_else(unknown)?;
        self.start_rotation(kind, request.skip_nodes).await.map_err(status)?;
        self.rotation_status().map(Response::new).map_err(status)
    }

    async fn advance(&self, request: Request<api::AdvanceRotationRequest>) -> Result<Response<RotationStatus>, Status> {
        let _call = self.admin_call(&request, "rotating a key")?;
        let certificate = peer(&request).and_then(|peer| peer.certificate.clone()).unwrap_or_default();
        self.advance_rotation(request.get_ref().generation, &certificate).await.map_err(status)?;
        self.rotation_status().map(Response::new).map_err(status)
    }

    async fn sync(&self, request: Request<api::SyncKeysRequest>) -> Result<Response<api::NodeKeys>, Status> {
        let (caller, _permit) = self.limits.watch(&request)?;
        let peer = peer(&request).cloned();
        let daemon = daemons::Daemon::of(&caller, peer.as_ref(), "following the cluster's keys")?;
        self.sync_keys(&daemon, request.get_ref()).await.map(Response::new).map_err(status)
    }

    async fn reissue(&self, request: Request<api::ReissueRequest>) -> Result<Response<api::ReissueReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let peer = peer(&request).cloned();
        let daemon = daemons::Daemon::of(&caller, peer.as_ref(), "reissuing a node's certificate")?;
        let certificate = self.reissue_certificate(&daemon, &request.get_ref().csr).await.map_err(status)?;
        Ok(Response::new(api::ReissueReply { certificate }))
    }

    async fn get_encryption_key(
        &self,
        request: Request<api::GetEncryptionKeyRequest>,
    ) -> Result<Response<api::GetEncryptionKeyReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let is_member = |name: &str| self.ops.store().sys_get(&names::member(name)).is_some();
        if !matches!(&caller, Caller::Peer(Identity::Member(name)) if is_member(name)) {
            return Err(forbidden(&caller, "getting an encryption key"));
        }
        let keys = self.ops.admission().sealer().keys();
        let key = keys.iter().find(|key| pki::hex(&key.id()) == request.get_ref().id);
        let key = key.ok_or_else(|| Status::not_found("this member does not have the key"))?;
        Ok(Response::new(api::GetEncryptionKeyReply { key: Bytes::copy_from_slice(key.as_bytes()) }))
    }
}
