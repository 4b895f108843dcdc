//! The types whose postcard encodings are in the log, in snapshots and in the [messages] between members.
//!
//! The order of their fields and variants is a released format. openraft's own types are converted at the edge, so
//! that a change in the library is a compile error here and never a change of bytes.

pub(super) mod messages;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::config as raft;
use super::types::Member;

/// One of openraft's types that is stored or sent.
pub(super) trait Encoded: Sized {
    type Format: Serialize + DeserializeOwned;

    /// Shares a command's bytes instead of copying them.
    fn to_format(&self) -> Self::Format;
    fn from_format(format: Self::Format) -> Self;
}

impl<T: Encoded> Encoded for Option<T> {
    type Format = Option<T::Format>;

    fn to_format(&self) -> Self::Format {
        self.as_ref().map(T::to_format)
    }

    fn from_format(format: Self::Format) -> Self {
        format.map(T::from_format)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct LogId {
    term: u64,
    index: u64,
}

impl Encoded for raft::LogId {
    type Format = LogId;

    fn to_format(&self) -> LogId {
        LogId { term: self.committed_leader_id().term, index: self.index }
    }

    fn from_format(id: LogId) -> Self {
        Self::new(CommittedLeaderId::new(id.term), id.index)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Vote {
    term: u64,
    /// Always present.
    voted_for: Option<u64>,
    committed: bool,
}

impl Encoded for raft::Vote {
    type Format = Vote;

    fn to_format(&self) -> Vote {
        Vote { term: self.leader_id.term, voted_for: Some(self.leader_id.voted_for), committed: self.committed }
    }

    fn from_format(vote: Vote) -> Self {
        let leader_id = LeaderId { term: vote.term, voted_for: vote.voted_for.unwrap_or_default() };
        Self { leader_id, committed: vote.committed }
    }
}

/// Decoding fails if a voter is not among the members.
#[derive(Clone, Serialize, Deserialize)]
#[serde(into = "Members", try_from = "Members")]
pub(super) struct Membership(openraft::Membership<u64, Member>);

#[derive(Serialize, Deserialize)]
struct Members {
    /// Two sets while the voters change.
    voters: Vec<BTreeSet<u64>>,
    members: BTreeMap<u64, Member>,
}

impl From<Membership> for Members {
    fn from(Membership(membership): Membership) -> Self {
        let members = membership.nodes().map(|(id, member)| (*id, member.clone())).collect();
        Self { voters: membership.get_joint_config().to_vec(), members }
    }
}

impl TryFrom<Members> for Membership {
    type Error = openraft::errors::NodeNotFound<u64>;

    fn try_from(Members { voters, members }: Members) -> Result<Self, Self::Error> {
        openraft::Membership::new(voters, members).map(Self)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum Payload {
    Blank,
    Command(Bytes),
    Membership(Membership),
}

impl Encoded for raft::Entry {
    type Format = (LogId, Payload);

    fn to_format(&self) -> Self::Format {
        let payload = match &self.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(command) => Payload::Command(command.0.clone()),
            EntryPayload::Membership(membership) => Payload::Membership(Membership(membership.clone())),
        };
        (self.log_id.to_format(), payload)
    }

    fn from_format((id, payload): Self::Format) -> Self {
        let payload = match payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Command(command) => EntryPayload::Normal(raft::Payload(command)),
            Payload::Membership(membership) => EntryPayload::Membership(membership.0),
        };
        Self { log_id: Encoded::from_format(id), payload }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotMeta {
    last_log_id: Option<LogId>,
    membership_log_id: Option<LogId>,
    membership: Membership,
    /// Always empty.
    snapshot_id: String,
}

impl Encoded for raft::SnapshotMeta {
    type Format = SnapshotMeta;

    fn to_format(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last_log_id.to_format(),
            membership_log_id: self.last_membership.log_id().to_format(),
            membership: Membership(self.last_membership.membership().clone()),
            snapshot_id: String::new(),
        }
    }

    fn from_format(meta: SnapshotMeta) -> Self {
        let last_membership =
            raft::StoredMembership::new(Encoded::from_format(meta.membership_log_id), meta.membership.0);
        Self { last_log_id: Encoded::from_format(meta.last_log_id), last_membership }
    }
}
