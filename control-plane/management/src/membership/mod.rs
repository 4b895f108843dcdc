//! Which machines belong to the cluster, and which of them are control-plane members.

mod join;
mod members;
mod replaced;
mod sole_member;

use std::sync::{Arc, PoisonError};

use trellis_apiserver::cluster_config::ClusterConfig;
use trellis_apiserver::ops::ApiError;
use trellis_proto::api;
use trellis_proto::round_trips::RoundTrips;
use trellis_store::raft::Overview;

pub use self::replaced::{RegistrationCheck, refuse_replaced};
pub use self::sole_member::make_sole_member;
use crate::cluster::ADDING_AT_ONCE;
use crate::{ClusterOps, token};

impl ClusterOps {
    /// The membership as the leader knows it.
    pub async fn membership(&self) -> api::MembersReply {
        self.describe_all(self.consensus.overview().await)
    }

    fn describe_all(&self, told: Overview) -> api::MembersReply {
        api::MembersReply {
            leader_id: told.leader_id.unwrap_or(0),
            note: told.note.unwrap_or_default(),
            members: told.members.into_iter().map(|m| self.describe(m)).collect(),
            ..api::MembersReply::default()
        }
    }

    pub async fn status(&self) -> api::StatusReply {
        self.status_and_round_trips().await.0
    }

    pub async fn status_and_round_trips(&self) -> (api::StatusReply, RoundTrips) {
        let overview = self.consensus.overview().await;
        let round_trips = overview.round_trips.clone();
        let api::MembersReply { members, leader_id, note, .. } = self.describe_all(overview);
        let stats = self.consensus.stats();
        let config = ClusterConfig::read(self.ops.store());
        let status = api::StatusReply {
            cluster_name: config.map(|c| c.cluster_name).unwrap_or_default(),
            members,
            leader_id,
            note,
            term: stats.term,
            revision: self.ops.store().revision(),
            last_log_index: stats.last_log_index.unwrap_or(0),
            last_log_term: self.consensus.last_log_term(),
            applied_log_index: stats.applied_index.unwrap_or(0),
            version: trellis_proto::version::program().into(),
            feature_level: self.ops.store().feature_level(),
        };
        (status, round_trips)
    }

    /// Why a write cannot commit; empty if it can.
    pub async fn test_write(&self) -> Vec<String> {
        self.consensus.test_write().await
    }

    /// Adds a machine that has joined to Raft. `own`: the member itself asks.
    pub async fn add_member(&self, r: api::AddMemberRequest, own: bool) -> Result<api::MembersReply, ApiError> {
        if r.fresh && !own {
            let message = "only the member itself can report that it lost its log".to_owned();
            return Err(ApiError::BadRequest(message));
        }
        let slot = Arc::clone(&self.adding).try_acquire_owned().map_err(|_| {
            let why = format!("{ADDING_AT_ONCE} members are already being added; try again");
            ApiError::Unavailable { why, leader: None }
        })?;
        if !own && let Some(id) = self.is_member_already(&r)? {
            return Ok(api::MembersReply { your_id: id, unchanged: true, ..self.membership().await });
        }
        if !own && let Some(your_id) = self.readmit(&r.name).await? {
            return Ok(api::MembersReply { your_id, ..self.membership().await });
        }
        let member = self.reserve(&r, own).await?;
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
            self.consensus.add_member(member).await?;
        }
        Ok(api::MembersReply { your_id, ..self.membership().await })
    }

    /// `member` is a name or an ID. If it is empty, the most current follower takes over.
    pub async fn transfer_leader(&self, member: &str) -> Result<(), ApiError> {
        let to = match member {
            "" => self.best_follower().await?,
            text => self.find_member(text)?.member.id,
        };
        Ok(self.consensus.transfer_leader(to).await?)
    }

    /// See [`token::create`].
    pub async fn create_token(&self, ttl_seconds: u64, control_plane: bool) -> Result<(String, u64), ApiError> {
        token::create_paced(&self.ops, &self.token_scans, self.credentials.ca_pem(), ttl_seconds, control_plane).await
    }
}
