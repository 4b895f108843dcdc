//! Raft's requests and replies. A snapshot begins with the leader's [`Vote`] and a [`SnapshotMeta`](super::SnapshotMeta),
//! and its reply is a [`Vote`].

use openraft::raft::{self as rpc, AppendError};
use serde::{Deserialize, Serialize};

use super::{Encoded, LogId, Payload, Vote};
use crate::raft::config::{self as raft, TypeConfig};

#[derive(Serialize, Deserialize)]
pub(in crate::raft) struct Append {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<(LogId, Payload)>,
    leader_commit: Option<LogId>,
}

impl Encoded for rpc::AppendEntriesRequest<TypeConfig> {
    type Format = Append;

    fn to_format(&self) -> Append {
        Append {
            vote: self.vote.to_format(),
            prev_log_id: self.prev_log_id.to_format(),
            entries: self.entries.iter().map(Encoded::to_format).collect(),
            leader_commit: self.leader_commit.to_format(),
        }
    }

    fn from_format(append: Append) -> Self {
        Self {
            vote: Encoded::from_format(append.vote),
            prev_log_id: Encoded::from_format(append.prev_log_id),
            entries: append.entries.into_iter().map(Encoded::from_format).collect(),
            leader_commit: Encoded::from_format(append.leader_commit),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(in crate::raft) enum AppendRefusal {
    Conflict(LogId),
    HigherVote(Vote),
}

impl Encoded for rpc::AppendResult<TypeConfig> {
    type Format = Result<Option<LogId>, AppendRefusal>;

    fn to_format(&self) -> Self::Format {
        match self {
            Ok(matched) => Ok(matched.to_format()),
            Err(AppendError::Conflict { log_id, .. }) => Err(AppendRefusal::Conflict(log_id.to_format())),
            Err(AppendError::HigherVote(vote)) => Err(AppendRefusal::HigherVote(vote.to_format())),
        }
    }

    fn from_format(reply: Self::Format) -> Self {
        reply.map(Encoded::from_format).map_err(|refusal| match refusal {
            AppendRefusal::Conflict(id) => AppendError::Conflict { log_id: Encoded::from_format(id), hint: None },
            AppendRefusal::HigherVote(vote) => AppendError::HigherVote(Encoded::from_format(vote)),
        })
    }
}

/// Follows the reply to an append if the follower has such a problem. Release 0.7.0 ignores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) enum Complaint {
    SlowDisk,
    CannotForward,
}

/// Follows a conflict in place of a [`Complaint`], and precedes log IDs that show where the follower's log ends. Without
/// them the leader needs a round trip for each step of a binary search. Release 0.8.0 ignores it as an unknown complaint.
pub(in crate::raft) const CONFLICT_HINT: u8 = 64;

#[derive(Serialize, Deserialize)]
pub(in crate::raft) struct VoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// The leader of the term before has handed over to this candidate, so its lease does not count.
    is_handover: bool,
}

impl VoteRequest {
    pub(in crate::raft) fn new(request: &rpc::VoteRequest<TypeConfig>) -> Self {
        let is_handover = request.leadership_transfer_from.is_some();
        Self { vote: request.vote.to_format(), last_log_id: request.last_log_id.to_format(), is_handover }
    }

    /// openraft wants the vote of the leader that handed over. A term has one leader, so that is the receiver's own
    /// vote if the receiver follows the leader of the term before. Otherwise the handover does not concern it.
    pub(in crate::raft) fn received(self, own: raft::Vote) -> rpc::VoteRequest<TypeConfig> {
        let follows_previous = own.committed && self.vote.term.checked_sub(1) == Some(own.leader_id.term);
        rpc::VoteRequest {
            vote: Encoded::from_format(self.vote),
            last_log_id: Encoded::from_format(self.last_log_id),
            leadership_transfer_from: (self.is_handover && follows_previous).then_some(own),
        }
    }
}

impl Encoded for rpc::VoteResponse<TypeConfig> {
    type Format = (Vote, bool, Option<LogId>);

    fn to_format(&self) -> Self::Format {
        (self.vote.to_format(), self.vote_granted, self.last_log_id.to_format())
    }

    fn from_format((vote, granted, last_log_id): Self::Format) -> Self {
        Self::new(raft::Vote::from_format(vote), Encoded::from_format(last_log_id), granted)
    }
}

impl Encoded for rpc::TransferLeaderRequest<TypeConfig> {
    type Format = (Vote, u64, Option<LogId>);

    fn to_format(&self) -> Self::Format {
        (self.from_leader().to_format(), *self.to_node_id(), self.last_log_id().map(Encoded::to_format))
    }

    fn from_format((leader, successor, last_log_id): Self::Format) -> Self {
        Self::new(Encoded::from_format(leader), successor, Encoded::from_format(last_log_id))
    }
}

/// Each has what the leader expected, and what the successor has.
#[derive(Serialize, Deserialize)]
pub(in crate::raft) enum TransferRefusal {
    VoteChanged(Vote, Vote),
    LogNotFlushed(Option<LogId>, Option<LogId>),
}

impl Encoded for rpc::TransferLeaderResponse<TypeConfig> {
    type Format = Result<(), TransferRefusal>;

    fn to_format(&self) -> Self::Format {
        self.clone().map_err(|error| match error {
            rpc::TransferLeaderError::VoteChanged { expected, actual } => {
                TransferRefusal::VoteChanged(expected.to_format(), actual.to_format())
            }
            rpc::TransferLeaderError::LogNotFlushed { expected, actual } => {
                TransferRefusal::LogNotFlushed(expected.to_format(), actual.to_format())
            }
        })
    }

    fn from_format(reply: Self::Format) -> Self {
        reply.map_err(|refusal| match refusal {
            TransferRefusal::VoteChanged(expected, actual) => {
                let [expected, actual] = [expected, actual].map(Encoded::from_format);
                rpc::TransferLeaderError::VoteChanged { expected, actual }
            }
            TransferRefusal::LogNotFlushed(expected, actual) => {
                let [expected, actual] = [expected, actual].map(Encoded::from_format);
                rpc::TransferLeaderError::LogNotFlushed { expected, actual }
            }
        })
    }
}
