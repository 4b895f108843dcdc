//! The Cluster service: the control plane about itself.

pub mod backups;
mod certificates;
pub mod locator;
mod namespace_restores;
mod recovery;
pub mod rotation;
pub mod upgrades;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_management::ClusterOps;
use trellis_proto::api::cluster_server::Cluster;
use trellis_proto::identity::Identity;
use trellis_proto::pki::{CertificateAuthority, Key};
use trellis_proto::server::peer;
use trellis_proto::tls::Credentials;
use trellis_proto::{TEST_WRITE_METADATA, api, round_trips};
use trellis_storage::backup::Source;
use trellis_store::raft::Consensus;

use crate::grpc::status::status;
use crate::limits::{Limits, address_of, forbidden};

/// The service.
#[derive(Clone)]
pub struct ClusterService {
    pub(super) cluster: ClusterOps,
    limits: Limits,
    backups: Arc<Semaphore>,
}

impl std::fmt::Debug for ClusterService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterService").finish_non_exhaustive()
    }
}

impl ClusterService {
    /// On this member; `gossip_key` is handed to machines that join.
    pub fn new(ops: Ops, consensus: Consensus, limits: Limits, credentials: Arc<Credentials>, gossip_key: Key) -> Self {
        let backups = Arc::new(Semaphore::new(recovery::BACKUPS_AT_ONCE));
        Self { cluster: ClusterOps::new(ops, consensus, credentials, gossip_key), limits, backups }
    }

    /// Ends long polls when `stop` is cancelled.
    #[must_use]
    pub fn until(self, stop: CancellationToken) -> Self {
        Self { cluster: self.cluster.until(stop), ..self }
    }

    /// The CA, its key opened.
    ///
    /// # Errors
    /// [`ApiError::Precondition`] before the cluster is seeded.
    pub fn authority(&self) -> Result<CertificateAuthority, ApiError> {
        self.cluster.authority()
    }
}

#[trellis_grpc_service::implement]
impl Cluster for ClusterService {
    async fn status(&self, request: Request<api::StatusRequest>) -> Result<Response<api::StatusReply>, Status> {
        // Daemons of every role learn the members' addresses from it, to fail over to.
        let (_, _permit) = self.limits.call(&request)?;
        let tests_write = request.metadata().contains_key(TEST_WRITE_METADATA);
        let test_write = async { if tests_write { self.cluster.test_write().await } else { Vec::new() } };
        // Between distant members, one after the other would outlast the client's timeout.
        let (problems, (status, times)) = tokio::join!(test_write, self.cluster.status_and_round_trips());
        let mut reply = Response::new(status);
        round_trips::write(reply.metadata_mut(), &times);
        for problem in problems {
            reply.metadata_mut().append_bin(TEST_WRITE_METADATA, MetadataValue::from_bytes(problem.as_bytes()));
        }
        Ok(reply)
    }

    async fn add_member(&self, request: Request<api::AddMemberRequest>) -> Result<Response<api::MembersReply>, Status> {
        let (caller, _permit) = self.limits.trusted(&request, "adding a member")?;
        let r = request.into_inner();
        let own = matches!(&caller, Caller::Peer(Identity::Member(n)) if *n == r.name);
        if matches!(caller, Caller::Peer(Identity::Member(_))) && !own {
            return Err(forbidden(&caller, &format!("adding member {:?}", r.name)));
        }
        self.cluster.add_member(r, own).await.map(Response::new).map_err(status)
    }

    async fn remove_member(
        &self,
        request: Request<api::RemoveMemberRequest>,
    ) -> Result<Response<api::MembersReply>, Status> {
        let (caller, _permit) = self.limits.trusted(&request, "removing a member")?;
        let member = request.into_inner().member;
        self.cluster.forget(&member).await.map_err(status)?;
        tracing::info!(%caller, member, "removed a member");
        Ok(Response::new(self.cluster.membership().await))
    }

    async fn transfer_leader(
        &self,
        request: Request<api::TransferLeaderRequest>,
    ) -> Result<Response<api::MembersReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "transferring leadership")?;
        self.cluster.transfer_leader(&request.get_ref().member).await.map_err(status)?;
        Ok(Response::new(self.cluster.membership().await))
    }

    async fn create_token(
        &self,
        request: Request<api::CreateTokenRequest>,
    ) -> Result<Response<api::CreateTokenReply>, Status> {
        let (caller, _permit) = self.limits.trusted(&request, "making a join token")?;
        let r = request.into_inner();
        let made = self.cluster.create_token(r.ttl_seconds, r.control_plane).await;
        let (token, expires_unix_seconds) = made.map_err(status)?;
        tracing::info!(%caller, control_plane = r.control_plane, "created a join token");
        Ok(Response::new(api::CreateTokenReply { token, expires_unix_seconds }))
    }

    async fn join(&self, request: Request<api::JoinRequest>) -> Result<Response<api::JoinReply>, Status> {
        // Others had to have a place before their message was read.
        let known = peer(&request).is_some_and(|peer| peer.identity.is_some());
        let _permit = known.then(|| self.limits.call(&request)).transpose()?;
        let address = address_of(&request);
        let (metadata, _, request) = request.into_parts();
        let subnet = metadata.get(trellis_proto::address::SUBNET_METADATA_KEY).and_then(|value| value.to_str().ok());
        self.cluster.redeem(request, &address, subnet).await.map(Response::new).map_err(status)
    }

    async fn renew_certificate(
        &self,
        request: Request<api::RenewCertificateRequest>,
    ) -> Result<Response<api::RenewCertificateReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let Caller::Peer(identity) = &caller else { return Err(forbidden(&caller, "renewing a certificate")) };
        let renewed = self.cluster.renew_certificate(identity, peer(&request), &request.get_ref().csr).await;
        renewed.map(Response::new).map_err(status)
    }
}

fn backup_source(cluster: &ClusterOps) -> Source {
    Source {
        ops: cluster.ops().clone(),
        credentials: cluster.credentials().clone(),
        gossip_key: cluster.gossip_key().clone(),
    }
}
