//! The Cluster service: the control plane about itself.

mod administrators;
mod backups;
mod certificates;
mod join;
pub mod locator;
mod members;
mod recovery;
mod replaced;
mod revoked;
pub mod rotation;
pub mod signer;
mod sole_member;
pub mod token;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use administrators::Holder;
pub use config::{Bootstrap, ClusterConfig, MemberRecord, Registration, seed};
pub use replaced::refuse_replaced;
pub(crate) use revoked::enroll_user;
pub use revoked::{close_on_revocation, refuse_revoked};
pub use sole_member::make_sole_member;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::cluster_config as config;
use trellis_apiserver::keys;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_proto::api;
use trellis_proto::api::cluster_server::Cluster;
use trellis_proto::identity::{ADMINS, Identity};
use trellis_proto::pki::{self, CertificateAuthority, Key};
use trellis_proto::server::peer;
use trellis_proto::tls::Credentials;
use trellis_store::raft::Consensus;

use crate::grpc::status::status;
use crate::limits::{Limits, address_of, forbidden};

/// Members being added at once; a cluster has five at most.
const ADDING_AT_ONCE: usize = 8;

/// The service.
#[derive(Clone)]
pub struct ClusterService {
    ops: Ops,
    consensus: Consensus,
    limits: Limits,
    credentials: Arc<Credentials>,
    gossip_key: Key,
    adding: Arc<Semaphore>,
    backups: Arc<Semaphore>,
    /// Ids of members that this one is adding because they asked.
    being_added: Arc<Mutex<BTreeSet<u64>>>,
    stop: CancellationToken,
}

impl std::fmt::Debug for ClusterService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterService").finish_non_exhaustive()
    }
}

impl ClusterService {
    /// On this member; `gossip_key` is handed to machines that join.
    pub fn new(ops: Ops, consensus: Consensus, limits: Limits, credentials: Arc<Credentials>, gossip_key: Key) -> Self {
        let adding = Arc::new(Semaphore::new(ADDING_AT_ONCE));
        let backups = Arc::new(Semaphore::new(recovery::BACKUPS_AT_ONCE));
        let (being_added, stop) = Default::default();
        Self { ops, consensus, limits, credentials, gossip_key, adding, backups, being_added, stop }
    }

    /// Ends long polls when `stop` is cancelled.
    #[must_use]
    pub fn until(self, stop: CancellationToken) -> Self {
        Self { stop, ..self }
    }

    /// The CA, its key opened.
    ///
    /// # Errors
    /// [`ApiError::Precondition`] before the cluster is seeded.
    pub fn authority(&self) -> Result<CertificateAuthority, ApiError> {
        authority(&self.ops, &self.credentials)
    }

    /// The membership as the leader knows it.
    async fn membership(&self) -> api::MembersReply {
        let told = self.consensus.overview().await;
        api::MembersReply {
            leader_id: told.leader_id.unwrap_or(0),
            note: told.note.unwrap_or_default(),
            members: told.members.into_iter().map(|m| self.describe(m)).collect(),
            ..api::MembersReply::default()
        }
    }
}

/// The CA that signs now, its key opened with the key-encryption key.
///
/// # Errors
/// Those of [`keys::authority`].
pub fn authority(ops: &Ops, credentials: &Credentials) -> Result<CertificateAuthority, ApiError> {
    keys::authority(ops, credentials.ca_pem(), None)
}

/// The CA that renews a certificate (DER): the one that issued it. During a rotation the new CA must not certify an old
/// key, which may have leaked, and the old CA must not undo a reissue.
///
/// # Errors
/// Those of [`keys::authority`].
pub fn authority_for(
    ops: &Ops,
    credentials: &Credentials,
    certificate: &[u8],
) -> Result<CertificateAuthority, ApiError> {
    keys::authority(ops, credentials.ca_pem(), Some(certificate))
}

/// Whose certificate is signed on this request: the caller's own, or an administrator's where a member asks for one.
/// It holds the CA's key anyway, and root there is who may have lost the last one.
fn signed_for(caller: &Identity, csr: &str) -> Identity {
    match (caller, pki::request_subject(csr)) {
        (Identity::Member(_), Ok((name, organization))) if organization == ADMINS => Identity::Admin(name),
        _ => caller.clone(),
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn status(&self, request: Request<api::StatusRequest>) -> Result<Response<api::StatusReply>, Status> {
        // Daemons of every role learn the members' addresses from it, to fail over to.
        let (_, _permit) = self.limits.call(&request)?;
        let api::MembersReply { members, leader_id, note, .. } = self.membership().await;
        let stats = self.consensus.stats();
        let config = ClusterConfig::read(self.ops.store());
        Ok(Response::new(api::StatusReply {
            cluster_name: config.map(|c| c.cluster_name).unwrap_or_default(),
            members,
            leader_id,
            note,
            term: stats.term,
            revision: self.ops.store().revision(),
            last_log_index: stats.last_log_index.unwrap_or(0),
            last_log_term: self.consensus.last_log_term(),
            applied_log_index: stats.applied_index.unwrap_or(0),
            version: env!("CARGO_PKG_VERSION").into(),
            feature_level: self.ops.store().feature_level(),
        }))
    }

    async fn add_member(&self, request: Request<api::AddMemberRequest>) -> Result<Response<api::MembersReply>, Status> {
        let (caller, _permit) = self.limits.trusted(&request, "adding a member")?;
        let r = request.into_inner();
        let own = matches!(&caller, Caller::Peer(Identity::Member(n)) if *n == r.name);
        if matches!(caller, Caller::Peer(Identity::Member(_))) && !own {
            return Err(forbidden(&caller, &format!("adding member {:?}", r.name)));
        }
        if r.fresh && !own {
            let message = "only the member itself can report that it lost its log".to_owned();
            return Err(status(ApiError::BadRequest(message)));
        }
        let slot = Arc::clone(&self.adding).try_acquire_owned().map_err(|_| {
            let why = format!("{ADDING_AT_ONCE} members are being added already; try again");
            status(ApiError::Unavailable { why, leader: None })
        })?;
        if !own && let Some(id) = self.is_member_already(&r).map_err(status)? {
            return Ok(Response::new(api::MembersReply { your_id: id, unchanged: true, ..self.membership().await }));
        }
        if !own && let Some(your_id) = self.readmit(&r.name).await.map_err(status)? {
            return Ok(Response::new(api::MembersReply { your_id, ..self.membership().await }));
        }
        let member = self.reserve(&r, own).await.map_err(status)?;
        let your_id = member.id;
        if own {
            // It listens only once it knows its id: the answer comes first.
            let (ops, consensus, ids) = (self.ops.clone(), self.consensus.clone(), Arc::clone(&self.being_added));
            let first = ids.lock().unwrap_or_else(PoisonError::into_inner).insert(your_id);
            // One that is not reached asks again and again.
            if first {
                tokio::spawn(async move {
                    let _slot = slot;
                    members::add_soon(&ops, &consensus, member).await;
                    ids.lock().unwrap_or_else(PoisonError::into_inner).remove(&your_id);
                });
            }
        } else {
            self.consensus.add_member(member).await.map_err(|e| status(e.into()))?;
        }
        Ok(Response::new(api::MembersReply { your_id, ..self.membership().await }))
    }

    async fn remove_member(
        &self,
        request: Request<api::RemoveMemberRequest>,
    ) -> Result<Response<api::MembersReply>, Status> {
        let (caller, _permit) = self.limits.trusted(&request, "removing a member")?;
        let member = request.into_inner().member;
        self.forget(&member).await.map_err(status)?;
        tracing::info!(%caller, member, "removed a member");
        Ok(Response::new(self.membership().await))
    }

    async fn transfer_leader(
        &self,
        request: Request<api::TransferLeaderRequest>,
    ) -> Result<Response<api::MembersReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "transferring leadership")?;
        let r = request.into_inner();
        let to = match r.member.as_str() {
            "" => self.best_follower().await,
            text => self.find_member(text).map(|m| m.member.id),
        };
        let to = to.map_err(status)?;
        self.consensus.transfer_leader(to).await.map_err(|e| status(e.into()))?;
        Ok(Response::new(self.membership().await))
    }

    async fn create_token(
        &self,
        request: Request<api::CreateTokenRequest>,
    ) -> Result<Response<api::CreateTokenReply>, Status> {
        let (caller, _permit) = self.limits.trusted(&request, "making a join token")?;
        let r = request.into_inner();
        let ca = self.credentials.ca_pem();
        let made = token::create(&self.ops, ca, r.ttl_seconds, r.control_plane).await;
        let (token, expires_unix_seconds) = made.map_err(status)?;
        tracing::info!(%caller, control_plane = r.control_plane, "made a join token");
        Ok(Response::new(api::CreateTokenReply { token, expires_unix_seconds }))
    }

    async fn join(&self, request: Request<api::JoinRequest>) -> Result<Response<api::JoinReply>, Status> {
        // Others had to have a place before their message was read.
        let known = peer(&request).is_some_and(|peer| peer.identity.is_some());
        let _permit = known.then(|| self.limits.call(&request)).transpose()?;
        let address = address_of(&request);
        self.redeem(request.into_inner(), &address).await.map(Response::new)
    }

    async fn renew_certificate(
        &self,
        request: Request<api::RenewCertificateRequest>,
    ) -> Result<Response<api::RenewCertificateReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let Caller::Peer(identity) = &caller else { return Err(forbidden(&caller, "renewing a certificate")) };
        let caller_key = peer(&request).and_then(|peer| peer.key.clone()).unwrap_or_default();
        let renewer =
            matches!(identity, Identity::Admin(_)).then(|| Holder { name: identity.name(), key: &caller_key });
        let presented = peer(&request).and_then(|peer| peer.certificate.clone()).unwrap_or_default();
        let csr = request.into_inner().csr;
        if let Err(error) = self.still_joined(identity, &csr).await {
            tracing::warn!(%caller, %error, "refused to renew a certificate");
            return Err(status(error));
        }
        // A connection outlives the reissue of its certificate, so only the same key stays with the same CA.
        let is_same_key = pki::request_key(&csr).is_ok_and(|key| *key == *caller_key);
        let ca = if is_same_key { authority_for(&self.ops, &self.credentials, &presented) } else { self.authority() };
        let ca = ca.map_err(status)?;
        let identity = signed_for(identity, &csr);
        let lifetime = pki::lifetime_of(&identity, ClusterConfig::certificate_lifetime(self.ops.store()));
        let signed = ca.sign(&csr, &identity, lifetime).map_err(|e| {
            tracing::warn!(%caller, error = %e, "refused to renew a certificate");
            let what = "renewing a certificate".to_owned();
            status(ApiError::Forbidden { what, why: e.to_string() })
        })?;
        if let Identity::Admin(name) = &identity {
            let key = pki::request_key(&csr).map_err(|e| status(ApiError::BadRequest(e.to_string())))?;
            administrators::enroll(&self.ops, renewer, Holder { name, key: &key }).await.map_err(status)?;
        }
        tracing::info!(%caller, %identity, "renewed a certificate");
        let ca_certificate = self.credentials.ca_pem().to_owned();
        Ok(Response::new(api::RenewCertificateReply { certificate: signed, ca_certificate }))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn only_a_member_has_an_administrators_certificate_signed() {
        let asked = |identity: &Identity| pki::request(identity).unwrap().pem;
        let (member, agent) = (Identity::Member("n1".into()), Identity::Agent("n1".into()));
        assert_eq!(signed_for(&member, &asked(&Identity::admin())), Identity::admin());
        assert_eq!(signed_for(&agent, &asked(&Identity::admin())), agent, "which signing then refuses");
        // A member gets no certificate of another machine either.
        for other in [&agent, &member, &Identity::Member("n2".into())] {
            assert_eq!(signed_for(&member, &asked(other)), member);
        }
        assert_eq!(signed_for(&member, "nonsense"), member);
    }
}
