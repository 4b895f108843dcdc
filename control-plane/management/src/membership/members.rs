//! Changing who is a member.
//!
//! A member that starts without a log asks to be added (`fresh`): it is given an id at once and
//! is added in the background, since it can only be reached once it knows its id. An id is
//! never used by two logs: a member that lost its log gets another one, and its old id is
//! removed.

use std::time::{Duration, Instant};

use trellis_apiserver::cluster_config::{MemberRecord, to_json};
use trellis_apiserver::names;
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{ApiError, Ops, now_millis};
use trellis_model::Resource;
use trellis_proto::api;
use trellis_store::raft::{Consensus, Member, MemberError, MemberStatus};
use trellis_store::{Command, FIRST_FEATURE_LEVEL, Op, Outcome, SysValue, SysWhen};

use super::join::next_member_id;
use crate::ClusterOps;

/// How long a member that asked may take to listen.
const ADD_WITHIN: Duration = Duration::from_secs(60);
/// Between two tries to add it.
const ADD_PAUSE: Duration = Duration::from_millis(500);
/// Tries when another change was faster.
const ATTEMPTS: usize = 8;
/// A member that the leader has not heard from for this long counts as not reachable.
const REACHABLE_MILLIS: u64 = 2_000;

impl ClusterOps {
    /// What the store knows of a member by name.
    pub(crate) fn member_record(&self, name: &str) -> Option<(MemberRecord, SysValue)> {
        record_of(&self.ops, name)
    }

    /// The membership as this member sees it.
    pub(crate) fn members(&self) -> Vec<api::Member> {
        let mut all: Vec<_> = self.consensus.members().into_iter().map(|m| self.describe(m)).collect();
        all.sort_by_key(|m| m.id);
        all
    }

    /// A member as clients see it.
    pub(crate) fn describe(&self, m: MemberStatus) -> api::Member {
        let role = match (m.leader, m.voter) {
            (true, _) => "leader",
            (false, true) => "follower",
            (false, false) => "learner",
        };
        api::Member {
            id: m.member.id,
            name: m.member.name,
            api_address: m.member.api_address,
            peer_address: m.member.peer_address,
            role: role.into(),
            reachable: m.silent_millis.map(|silent| silent < REACHABLE_MILLIS),
            matched_log_index: m.matched_index,
            feature_level: self.consensus.member_feature_level(m.member.id),
            disk_full: self.consensus.has_full_disk(m.member.id),
        }
    }

    /// The id of a voter that somebody wants to add a second time, as it is.
    ///
    /// # Errors
    /// [`ApiError::Precondition`] when it is to get other addresses.
    pub(crate) fn is_member_already(&self, r: &api::AddMemberRequest) -> Result<Option<u64>, ApiError> {
        let all = self.consensus.members();
        let Some(found) = all.iter().find(|m| m.voter && m.member.name == r.name) else { return Ok(None) };
        let Member { id, name, api_address, peer_address } = &found.member;
        let same = |new: &str, old: &str| new.is_empty() || new == old;
        if same(&r.api_address, api_address) && same(&r.peer_address, peer_address) {
            return Ok(Some(*id));
        }
        Err(ApiError::Precondition(format!(
            "{name:?} is a member already, with API address {api_address} and peer address {peer_address}: to give \
             it another IP address, run `sudo trellis node set-address` on its machine"
        )))
    }

    /// Id and addresses to add a joined member with; a fresh log gets an unused id. `own`: the member itself asks.
    pub(crate) async fn reserve(&self, r: &api::AddMemberRequest, own: bool) -> Result<Member, ApiError> {
        self.ops.backend().read_barrier().await?;
        for _ in 0..ATTEMPTS {
            let (record, at) = self.member_record(&r.name).ok_or_else(|| {
                ApiError::Precondition(format!(
                    "no machine has joined as control-plane member {:?}: join it with a token \
                     made by `trellis cluster token create --control-plane`",
                    r.name
                ))
            })?;
            // Such a member is added in the background, so only this reply can tell it why that would fail.
            let (supported, required) = (r.feature_level.max(FIRST_FEATURE_LEVEL), self.ops.store().feature_level());
            if own && supported < required {
                return Err(MemberError::FeatureLevelTooLow { name: r.name.clone(), supported, required }.into());
            }
            let address = |new: &str, old: &str| if new.is_empty() { old } else { new }.to_owned();
            let mut next = MemberRecord {
                id: record.id,
                api_address: address(&r.api_address, &record.api_address),
                peer_address: address(&r.peer_address, &record.peer_address),
                used: record.used || r.fresh,
            };
            let mut all = Vec::new();
            if r.fresh && (record.used || self.consensus.is_former_id(record.id)) {
                let (id, op) = next_member_id(self.ops.store())?;
                next.id = id;
                all.push(op);
            }
            let member = Member {
                id: next.id,
                name: r.name.clone(),
                api_address: next.api_address.clone(),
                peer_address: next.peer_address.clone(),
            };
            if next == record {
                return Ok(member);
            }
            all.push(Op::SysPut {
                key: names::member(&r.name),
                when: SysWhen::Revision(at.revision),
                value: to_json(&next)?,
            });
            match self.ops.backend().propose(Command::new(now_millis(), all)).await? {
                Outcome::Done { .. } => return Ok(member),
                Outcome::Failed { .. } => {}
                other => return Err(ApiError::Internal(format!("adding a member: {other:?}"))),
            }
        }
        Err(ApiError::Unavailable { why: "the membership keeps changing".into(), leader: None })
    }

    /// The member that a person means by name or id.
    pub(crate) fn find_member(&self, text: &str) -> Result<MemberStatus, ApiError> {
        let all = self.consensus.members();
        // One member's name can be another's ID.
        let named = all.iter().find(|m| m.member.name == text);
        let found = named.or_else(|| all.iter().find(|m| m.member.id.to_string() == text));
        found.cloned().ok_or_else(|| {
            let names: Vec<_> = all.iter().map(|m| m.member.name.as_str()).collect();
            ApiError::Precondition(format!("there is no member {text:?}: members are {}", names.join(", ")))
        })
    }

    /// Removes a member, and what lets it come back under its name.
    ///
    /// Its record goes first: a member that was removed asks to be added again, and whoever
    /// removes the very member that serves the call could not write afterwards.
    pub async fn forget(&self, text: &str) -> Result<(), ApiError> {
        self.ops.backend().read_barrier().await?;
        let store = self.ops.store();
        let has_node = |name: &str| store.get(&key_of(Resource::Node, "", name)).is_some();
        let (name, id) = match self.find_member(text) {
            Ok(found) => (found.member.name, Some(found.member.id)),
            // Joined, but never added, or removed but for its name.
            Err(_) if self.member_record(text).is_some() => (text.to_owned(), None),
            // A worker that joined and never registered its Node: there is nothing else to delete.
            Err(_) if store.sys_get(&names::registration(text)).is_some() && !has_node(text) => (text.to_owned(), None),
            Err(unknown) => return Err(unknown),
        };
        let record = self.member_record(&name);
        let mut all = Vec::new();
        if record.is_some() {
            all.push(Op::SysDelete { key: names::member(&name), when: SysWhen::Always });
        }
        let registered = names::registration(&name);
        let registration = store.sys_get(&registered).filter(|_| !has_node(&name));
        if registration.is_some() {
            all.extend(names::freed(store, &name));
        }
        if !all.is_empty() {
            self.ops.backend().propose(Command::new(now_millis(), all)).await?;
        }
        let Some(id) = id else { return Ok(()) };
        let Err(error) = removed(self.consensus.remove_member(id).await) else { return Ok(()) };
        if !matches!(error, MemberError::Leader(_)) {
            // It certainly stays a member: so does its name.
            let put = |key: String, value: bytes::Bytes| Op::SysPut { key, when: SysWhen::Absent, value };
            let member = record.map(|(_, was)| put(names::member(&name), was.value));
            let all: Vec<_> = member.into_iter().chain(registration.map(|was| put(registered, was.value))).collect();
            if !all.is_empty() {
                self.ops.backend().propose(Command::new(now_millis(), all)).await?;
            }
        }
        Err(error.into())
    }

    /// The follower that is furthest, for a transfer that names none.
    pub(crate) async fn best_follower(&self) -> Result<u64, ApiError> {
        let told = self.consensus.overview().await;
        if let Some(why) = told.note {
            return Err(ApiError::Unavailable { why, leader: None });
        }
        let followers = told.members.iter().filter(|m| m.voter && !m.leader);
        let reachable = followers.filter(|m| m.silent_millis.is_some_and(|s| s < REACHABLE_MILLIS));
        reachable
            .max_by_key(|m| m.matched_index)
            .map(|m| m.member.id)
            .ok_or_else(|| ApiError::Precondition("there is no other voter to transfer leadership to".into()))
    }
}

/// A member that was there when its removal began and is not any more was removed: the leader that
/// did it died before it could say so, and the next one was asked again.
fn removed(result: Result<(), MemberError>) -> Result<(), MemberError> {
    match result {
        Err(MemberError::Unknown { .. }) => Ok(()),
        other => other,
    }
}

fn record_of(ops: &Ops, name: &str) -> Option<(MemberRecord, SysValue)> {
    let found = ops.store().sys_get(&names::member(name))?;
    let record = MemberRecord::decode(&found.value)?;
    Some((record, found))
}

/// Adds a member that is about to listen, again and again for a while. What it was before it lost its log is removed
/// first, by its name: who asked for that id may have died before it could say so.
pub(crate) async fn add_soon(ops: &Ops, consensus: &Consensus, member: Member) {
    let until = Instant::now() + ADD_WITHIN;
    loop {
        if record_of(ops, &member.name).is_none_or(|(record, _)| record.id != member.id) {
            tracing::info!(%member, "not adding a member that was removed or replaced");
            return;
        }
        let mut all = consensus.members().into_iter().map(|m| m.member);
        // Ids only rise, and the record says that the name is this one's.
        let gone = all.find(|m| m.name == member.name && m.id < member.id);
        let removed = match &gone {
            Some(lost) => removed(consensus.remove_member(lost.id).await),
            None => Ok(()),
        };
        if let Err(error) = removed {
            tracing::warn!(lost = ?gone, %error, "removing a member that lost its log");
        } else {
            match consensus.add_member(member.clone()).await {
                Ok(()) => {
                    tracing::info!(%member, "added a member");
                    return;
                }
                Err(error) => tracing::info!(%member, %error, "adding a member"),
            }
        }
        if Instant::now() >= until {
            tracing::warn!(%member, "cannot add the member; it will retry when it starts");
            return;
        }
        tokio::time::sleep(ADD_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn a_removal_that_is_repeated_after_it_was_done_succeeds() {
        removed(Ok(())).unwrap();
        removed(Err(MemberError::Unknown { id: 3, members: "1 (n1), 2 (n2)".into() })).unwrap();
        let kept = removed(Err(MemberError::LastVoter { id: 3 }));
        assert!(matches!(kept, Err(MemberError::LastVoter { id: 3 })), "{kept:?}");
    }
}
