//! The KeyRotation service.

use bytes::Bytes;
use tonic::{Request, Response, Status};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::names;
use trellis_apiserver::ops::ApiError;
use trellis_management::rotation::{Daemon, kind_of};
pub use trellis_management::rotation::{record_report, saved};
use trellis_proto::api::key_rotation_server::KeyRotation;
use trellis_proto::api::{self, RotationStatus};
use trellis_proto::identity::Identity;
use trellis_proto::pki;
use trellis_proto::server::peer;

use super::ClusterService;
use crate::grpc::status::status;
use crate::limits::forbidden;

#[trellis_grpc_service::implement]
impl KeyRotation for ClusterService {
    async fn get(&self, request: Request<api::GetRotationRequest>) -> Result<Response<RotationStatus>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        if !request.get_ref().stale {
            self.cluster.ops().backend().read_barrier().await.map_err(status)?;
        }
        let mut reply = self.cluster.rotation_status().map_err(status)?;
        if !caller.is_trusted() {
            reply.waiting_for.clear();
        }
        Ok(Response::new(reply))
    }

    async fn start(&self, request: Request<api::StartRotationRequest>) -> Result<Response<RotationStatus>, Status> {
        let _call = self.admin_call(&request, "rotating a key")?;
        let request = request.into_inner();
        let unknown = || status(ApiError::BadRequest("the request names no key that this release can rotate".into()));
        let kind = kind_of(request.key()).ok_or_else(unknown)?;
        self.cluster.start_rotation(kind, request.skip_nodes).await.map_err(status)?;
        self.cluster.rotation_status().map(Response::new).map_err(status)
    }

    async fn advance(&self, request: Request<api::AdvanceRotationRequest>) -> Result<Response<RotationStatus>, Status> {
        let _call = self.admin_call(&request, "rotating a key")?;
        let certificate = peer(&request).and_then(|peer| peer.certificate.clone()).unwrap_or_default();
        self.cluster.advance_rotation(request.get_ref().generation, &certificate).await.map_err(status)?;
        self.cluster.rotation_status().map(Response::new).map_err(status)
    }

    async fn sync(&self, request: Request<api::SyncKeysRequest>) -> Result<Response<api::NodeKeys>, Status> {
        let (caller, _permit) = self.limits.watch(&request)?;
        let peer = peer(&request).cloned();
        let daemon =
            Daemon::of(&caller, peer.as_ref()).ok_or_else(|| forbidden(&caller, "following the cluster's keys"))?;
        self.cluster.sync_keys(&daemon, request.get_ref()).await.map(Response::new).map_err(status)
    }

    async fn reissue(&self, request: Request<api::ReissueRequest>) -> Result<Response<api::ReissueReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let peer = peer(&request).cloned();
        let daemon =
            Daemon::of(&caller, peer.as_ref()).ok_or_else(|| forbidden(&caller, "reissuing a node's certificate"))?;
        let certificate = self.cluster.reissue_certificate(&daemon, &request.get_ref().csr).await.map_err(status)?;
        Ok(Response::new(api::ReissueReply { certificate }))
    }

    async fn get_encryption_key(
        &self,
        request: Request<api::GetEncryptionKeyRequest>,
    ) -> Result<Response<api::GetEncryptionKeyReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let is_member = |name: &str| self.cluster.ops().store().sys_get(&names::member(name)).is_some();
        if !matches!(&caller, Caller::Peer(Identity::Member(name)) if is_member(name)) {
            return Err(forbidden(&caller, "getting an encryption key"));
        }
        let keys = self.cluster.ops().admission().sealer().keys();
        let key = keys.iter().find(|key| pki::hex(&key.id()) == request.get_ref().id);
        let key = key.ok_or_else(|| Status::not_found("this member does not have the key"))?;
        Ok(Response::new(api::GetEncryptionKeyReply { key: Bytes::copy_from_slice(key.as_bytes()) }))
    }
}
