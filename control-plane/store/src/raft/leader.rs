//! What a member does for others while it leads, and what it knows about who does.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{ClientWriteError, ForwardReason, LinearizableReadError, RaftError};
use openraft::raft::WriteOption;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::config::{Payload, StoredMembership};
use super::consensus::{Inner, RaftHandle};
use super::machine::Applied;
use super::proposer::PAUSE;
use super::space::PeerProblem;
use super::types::{Leadership, Member};
use super::wire;
use crate::{Command, Outcome};

/// A member without a quorum for this many election timeouts (2 s) says so at once, so that its
/// clients turn to others: an election is over by then, or more than one failed.
const CUT_OFF_ELECTIONS: u32 = 4;

pub(super) const LEADER_CHANGED: &str = "the leader is changing";
pub(super) const UNCONFIRMED: &str = "too few members confirmed the leader";

/// Why a command has no outcome (yet).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Unanswered {
    /// Certainly not in the log.
    NotTaken(String),
    /// Perhaps in the log.
    Unknown(String),
}

/// What became of a batch of commands.
pub(super) struct Written {
    pub answers: Vec<Result<Outcome, Unanswered>>,
    /// One more than the highest log index among them; who has applied up to here sees all.
    pub next_index: u64,
}

impl Inner {
    /// Writes a batch through this member's own raft, which must lead.
    pub(super) async fn write_as_leader(self: &Arc<Self>, commands: Vec<Bytes>) -> Result<Written, Status> {
        if !self.is_short_of_space() {
            return self.append(commands).await;
        }
        let (inner, checked) = (self.clone(), commands.clone());
        let refusal = move |command: &Bytes| match Command::decode(command) {
            Ok(command) => inner.refusal(&command),
            Err(error) => Some(error.to_string()),
        };
        // It reads the store.
        let refusals = self.runtimes.apply.spawn(async move { checked.iter().map(refusal).collect::<Vec<_>>() });
        let refusals = refusals.await.map_err(|e| Status::unavailable(format!("this member has stopped: {e}")))?;
        let accepted = commands.into_iter().zip(&refusals).filter(|(_, refusal)| refusal.is_none());
        let accepted: Vec<Bytes> = accepted.map(|(command, _)| command).collect();
        let mut written = Written { answers: Vec::new(), next_index: 0 };
        if !accepted.is_empty() {
            written = self.append(accepted).await?;
        }
        for (position, refusal) in refusals.into_iter().enumerate() {
            if let Some(why) = refusal {
                // The caller tries again, and by then another member may lead.
                written.answers.insert(position, Err(Unanswered::NotTaken(why)));
            }
        }
        Ok(written)
    }

    /// Waits here while openraft's lease has expired although a majority answers, which happens between the replies of
    /// very distant followers. A refusal would cost the caller another round trip, and might come at the same moment again.
    async fn append(&self, commands: Vec<Bytes>) -> Result<Written, Status> {
        while self.has_lease() {
            match self.try_append(&commands).await? {
                Some(written) => return Ok(written),
                None => tokio::time::sleep(PAUSE).await,
            }
        }
        Err(wire::not_leader(UNCONFIRMED))
    }

    /// False on a leader that a majority has not answered lately. What it appended would have an unknown outcome.
    fn has_lease(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.current_leader != Some(self.id) || metrics.membership_config.voter_ids().eq([self.id]) {
            // openraft decides.
            return true;
        }
        let silence = self.peers.contact.quorum_silence(&metrics, self.tuning.leader_lease());
        metrics.last_quorum_acked.is_some() && silence.is_none()
    }

    /// `None`: openraft's lease has expired, and it took none of the commands.
    async fn try_append(&self, commands: &[Bytes]) -> Result<Option<Written>, Status> {
        let count = commands.len();
        let stopped = |e| Status::unavailable(format!("this member has stopped: {e}"));
        let mut results = self
            .raft
            .client_write_many(commands.iter().cloned().map(Payload), WriteOption::default())
            .await
            .map_err(stopped)?;
        let mut written = Written { answers: Vec::with_capacity(count), next_index: 0 };
        let mut expired = 0;
        while let Some(result) = results.next().await {
            written.answers.push(match result {
                Ok(Ok(done)) => {
                    written.next_index = written.next_index.max(done.log_id.index + 1);
                    Ok(done.response)
                }
                Ok(Err(ClientWriteError::ForwardToLeader(refusal))) => {
                    expired += usize::from(refusal.reason == ForwardReason::LeaseExpired);
                    Err(Unanswered::NotTaken(LEADER_CHANGED.into()))
                }
                Ok(Err(_)) => Err(Unanswered::Unknown(LEADER_CHANGED.into())),
                Err(fatal) => Err(Unanswered::Unknown(fatal.to_string())),
            });
        }
        let missing = || Err(Unanswered::Unknown("this member has stopped".into()));
        written.answers.resize_with(count, missing);
        let refused = |a: &Result<Outcome, Unanswered>| matches!(a, Err(Unanswered::NotTaken(_)));
        match written.answers.first() {
            Some(_) if expired == count => Ok(None),
            Some(Err(Unanswered::NotTaken(why))) if written.answers.iter().all(refused) => Err(wire::not_leader(why)),
            _ => Ok(Some(written)),
        }
    }

    /// Confirms leadership with a majority; answers how far one must have applied to read.
    pub(super) async fn read_index_as_leader(&self) -> Result<u64, Status> {
        match self.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read, _)) => Ok(read.index() + 1),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                Err(wire::not_leader(LEADER_CHANGED))
            }
            Err(RaftError::APIError(_)) => Err(Status::unavailable(UNCONFIRMED)),
            Err(RaftError::Fatal(e)) => Err(Status::unavailable(format!("this member has stopped: {e}"))),
        }
    }

    /// A leader was heard just now.
    pub(super) fn hear(&self) {
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// How long this member has been without a quorum, when that is too long: as leader since a
    /// majority acknowledged it, else since it heard a leader. A leader cut off from the others
    /// does not notice otherwise: nobody can tell it of the next term.
    pub(super) fn cut_off(&self) -> Option<Duration> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let limit = self.tuning.election_max * CUT_OFF_ELECTIONS;
        if metrics.current_leader == Some(self.id) {
            if metrics.membership_config.voter_ids().count() <= 1 {
                return None;
            }
            return self.peers.contact.quorum_silence(&metrics, limit);
        }
        let silent = self.heard.lock().unwrap_or_else(PoisonError::into_inner).elapsed();
        (silent >= limit).then_some(silent)
    }

    /// What a member without a quorum says, with the number of members that it lacks.
    pub(super) fn cut_off_text(&self, silent: Duration) -> String {
        let voters: Vec<_> = self.members().into_iter().filter(|m| m.voter).map(|m| m.member).collect();
        let is_away = |member: &&Member| self.space.peer(member.id) == Some(PeerProblem::Unreachable);
        let away: Vec<&str> = voters.iter().filter(is_away).map(|member| member.name.as_str()).collect();
        let missing = (voters.len() / 2 + 1).saturating_sub(voters.len() - away.len());
        let advice = match missing {
            _ if away.is_empty() => String::new(),
            0 => format!("; it cannot reach {}", away.join(", ")),
            _ => format!("; it cannot reach {}, and {missing} of them must come back", away.join(", ")),
        };
        let own = voters.iter().find(|member| member.id == self.id);
        let name = own.map_or_else(|| self.id.to_string(), |member| member.name.clone());
        format!("member {name} has been without quorum for {} ms{advice}", silent.as_millis())
    }

    /// Where a client may find the leader; nothing while this member has lost the others, since
    /// whom it holds for the leader, itself perhaps, is of yesterday.
    pub(super) fn leader_hint(&self) -> Option<String> {
        if self.cut_off().is_some() { None } else { self.leadership.borrow().leader_api_address.clone() }
    }

    /// Refuses unless this member leads with a complete store, and others still follow.
    pub(super) fn must_lead(&self) -> Result<(), Status> {
        if let Some(silent) = self.cut_off() {
            return Err(wire::not_leader(self.cut_off_text(silent)));
        }
        if self.leadership.borrow().is_leader { Ok(()) } else { Err(wire::not_leader(LEADER_CHANGED)) }
    }
}

fn observe(raft: &RaftHandle, id: u64, applied: Applied) -> Leadership {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let term = metrics.vote.leader_id.term;
    let leader = metrics.current_leader;
    let member = leader.and_then(|l| metrics.membership_config.get_node(&l).cloned());
    Leadership {
        term,
        leader_id: leader,
        // An applied entry of its own term proves that all earlier ones are applied too.
        is_leader: leader == Some(id) && applied.term == term,
        leader_api_address: member.map(|m| m.api_address),
    }
}

/// News of the leadership counts as hearing one: who led until now, or begins alone, is not cut
/// off for that.
pub(super) async fn hear_news(inner: Arc<Inner>) {
    let mut leadership = inner.leadership.clone();
    while leadership.changed().await.is_ok() {
        inner.hear();
    }
}

/// Keeps [`Leadership`] and the membership up to date until raft stops. Others watch those instead of openraft's
/// server metrics, which change with every message from the leader.
pub(super) async fn follow(
    raft: RaftHandle,
    id: u64,
    mut applied: watch::Receiver<Applied>,
    tell: watch::Sender<Leadership>,
    tell_membership: watch::Sender<Arc<StoredMembership>>,
) {
    let mut metrics = raft.server_metrics();
    loop {
        let membership = metrics.borrow_watched().membership_config.clone();
        if *tell_membership.borrow() != membership {
            tell_membership.send_replace(membership);
        }
        let now = observe(&raft, id, *applied.borrow_and_update());
        let becoming = now.leader_id == Some(id) && !now.is_leader;
        tell.send_if_modified(|known| {
            let changed = *known != now;
            if changed {
                tracing::info!(term = now.term, leader = ?now.leader_id, leads = now.is_leader, "leadership");
                *known = now;
            }
            changed
        });
        let alive = tokio::select! {
            changed = metrics.changed() => changed.is_ok(),
            // Every applied entry: of interest only until the first of its own term.
            changed = applied.changed(), if becoming => changed.is_ok(),
        };
        if !alive {
            // A stopped member leads nobody.
            tell.send_modify(|l| l.is_leader = false);
            return;
        }
    }
}
