//! One Raft member, without a network or a clock. It sends itself the same messages as its peers.

mod election;
mod follower;
mod leader;
mod requests;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io, mem,
    time::Duration,
};

use rand::{SeedableRng, rngs::SmallRng};

use self::{leader::Leadership, requests::Request};
use crate::{
    Bug, Config,
    protocol::{Body, Failure, Message, REPLICAS, Reply, RequestId},
    storage::{Snapshot, Storage, Vote},
};

/// Also the period of heartbeats.
pub(crate) const TICK: Duration = Duration::from_millis(200);

pub(crate) enum Output {
    Send(usize, Message),
    Reply(RequestId, Reply),
}

enum Role {
    Follower { leader: Option<usize> },
    Candidate { votes: BTreeSet<usize> },
    Leader(Leadership),
}

pub(crate) struct Replica {
    config: Config,
    storage: Storage,
    role: Role,
    members: BTreeSet<usize>,
    /// The sum of all ticks.
    now: Duration,
    election_at: Duration,
    commit: usize,
    /// Commit indexes that a follower has received, and when its lag lets them take effect.
    delayed_commits: VecDeque<(Duration, usize)>,
    /// The result of the applied entries.
    state: Snapshot,
    /// Those of this replica's own clients.
    requests: BTreeMap<RequestId, Request>,
    last_write: Option<(RequestId, u32)>,
    /// How often it has lost the leadership with writes in flight.
    depositions: u32,
    inbox: VecDeque<Message>,
    outputs: Vec<Output>,
    rng: SmallRng,
}

impl Replica {
    pub fn open(config: Config, seed: u64) -> io::Result<Self> {
        let storage = Storage::open(config.clone())?;
        let mut state = storage.snapshot.clone();
        if config.has(Bug::ReplayTwice) {
            state.values.extend(storage.values_after(state.last.index));
        }
        let mut replica = Self {
            config,
            storage,
            role: Role::Follower { leader: None },
            members: (0..REPLICAS).collect(),
            now: Duration::ZERO,
            election_at: Duration::ZERO,
            commit: state.last.index,
            delayed_commits: VecDeque::new(),
            state,
            requests: BTreeMap::new(),
            last_write: None,
            depositions: 0,
            inbox: VecDeque::new(),
            outputs: Vec::new(),
            rng: SmallRng::seed_from_u64(seed),
        };
        replica.postpone_election();
        Ok(replica)
    }

    pub fn tick(&mut self) -> io::Result<()> {
        self.now += TICK;
        self.expire_requests();
        if self.is_leader() {
            self.heartbeat();
        } else if self.now >= self.election_at {
            self.campaign()?;
        }
        let compactable = self.state.last.index - self.storage.snapshot.last.index;
        if compactable >= self.config.snapshot_every.into() && !self.follower_needs_log() {
            self.storage.save_snapshot(self.state.clone())?;
        }
        Ok(())
    }

    pub(crate) fn expire_values(&mut self) {
        self.state.values.clear();
    }

    pub fn receive(&mut self, message: Message) {
        if self.members.contains(&message.from) {
            self.inbox.push_back(message);
        }
    }

    /// Acts on the requests, messages and ticks so far.
    pub fn process(&mut self) -> io::Result<Vec<Output>> {
        while let Some(message) = self.inbox.pop_front() {
            self.handle(message)?;
        }
        self.apply();
        self.answer_reads();
        Ok(mem::take(&mut self.outputs))
    }

    fn handle(&mut self, Message { from, term, body }: Message) -> io::Result<()> {
        if term > self.term() {
            self.storage.save_vote(Vote { term, candidate: None })?;
            self.step_down();
        }
        match body {
            Body::Written { id } => self.reply(id, Ok(Vec::new())),
            Body::Refused { id } => self.reply(id, Err(Failure::ReadOnly)),
            Body::ReadAt { id, index } => self.on_read_index(id, index),
            Body::Append(append) if term < self.term() && self.config.has(Bug::AckOldLeader) => {
                let index = append.previous.index + append.entries.len();
                let body = Body::Accepted { index, round: append.round, is_preferred: false };
                self.outputs.push(Output::Send(from, Message { from: self.config.id, term, body }));
            }
            // Tells a deposed leader the new term.
            Body::Append(_) if term < self.term() => self.send(from, Body::Rejected { retry_after: self.commit }),
            _ if term < self.term() => {}
            Body::RequestVote { last } => self.on_vote_request(from, last)?,
            Body::Vote => self.on_vote(from)?,
            Body::TakeOver => self.campaign()?,
            Body::Append(append) => self.on_append(from, append)?,
            Body::Accepted { index, round, is_preferred } => {
                self.on_accepted(from, index, round);
                if is_preferred && index == self.storage.last().index {
                    self.hand_over(from);
                }
            }
            Body::Rejected { retry_after } => self.on_rejected(from, retry_after),
            Body::Forward { id, operation } => self.on_forward(from, id, operation)?,
        }
        Ok(())
    }

    fn apply(&mut self) {
        while let Some((_, commit)) = self.delayed_commits.pop_front_if(|(due, _)| *due <= self.now) {
            self.commit = self.commit.max(commit);
        }
        let is_eager = self.config.has(Bug::NoRollback) && self.is_leader();
        for entry in self.storage.entries_after(self.state.last.index) {
            if entry.at.index <= self.commit || is_eager {
                self.state.values.extend(entry.value);
                self.state.last = entry.at;
            }
        }
    }

    fn send(&mut self, to: usize, body: Body) {
        let message = Message { from: self.config.id, term: self.term(), body };
        if to == self.config.id {
            self.inbox.push_back(message);
        } else {
            self.outputs.push(Output::Send(to, message));
        }
    }

    fn term(&self) -> u32 {
        self.storage.vote.term
    }

    fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    fn leader(&self) -> Option<usize> {
        match self.role {
            Role::Follower { leader } => leader,
            Role::Candidate { .. } => None,
            Role::Leader(_) => Some(self.config.id),
        }
    }
}
