//! Gaining and losing the leadership.

use std::{collections::BTreeSet, io};

use rand::RngExt;

use super::{Leadership, Replica, Role, TICK};
use crate::{
    Bug,
    protocol::{Body, REPLICAS},
    storage::{Position, Vote},
};

impl Replica {
    pub(super) fn postpone_election(&mut self) {
        // No two replicas have the same timeout, because a split vote can outlast a short fault.
        let ticks = if self.config.is_preferred() { 6 } else { 9 + 3 * self.config.id as u32 };
        self.election_at = self.now + TICK * (ticks + self.rng.random_range(0..2));
    }

    pub(super) fn campaign(&mut self) -> io::Result<()> {
        self.storage.save_vote(Vote { term: self.term() + 1, candidate: Some(self.config.id) })?;
        self.role = Role::Candidate { votes: BTreeSet::new() };
        for member in self.members.clone() {
            self.send(member, Body::RequestVote { last: self.storage.last() });
        }
        Ok(())
    }

    pub(super) fn on_vote_request(&mut self, candidate: usize, last: Position) -> io::Result<()> {
        let is_up_to_date = last >= self.storage.last() || self.config.has(Bug::UncleanElection);
        if is_up_to_date && self.storage.vote.candidate.is_none() {
            self.storage.save_vote(Vote { term: self.term(), candidate: Some(candidate) })?;
        }
        if self.storage.vote.candidate == Some(candidate) {
            self.postpone_election();
            self.send(candidate, Body::Vote);
        }
        Ok(())
    }

    pub(super) fn on_vote(&mut self, voter: usize) -> io::Result<()> {
        let Role::Candidate { votes } = &mut self.role else { return Ok(()) };
        votes.insert(voter);
        // A new store waits for all replicas, or a late start would trigger the bugs as a fault does.
        let last = self.storage.last().index;
        let needed = if last == 0 { REPLICAS } else { self.members.len() / 2 + 1 };
        if votes.len() < needed {
            return Ok(());
        }
        eprintln!("leading in term {} after entry {last}", self.term());
        self.role = Role::Leader(Leadership::new(last, self.now));
        self.propose(None)
    }

    pub(super) fn hand_over(&mut self, successor: usize) {
        if self.is_leader() && !self.config.is_preferred() {
            self.step_down();
            self.send(successor, Body::TakeOver);
        }
    }

    pub(super) fn step_down(&mut self) {
        if self.is_leader() {
            let in_flight = self.storage.values_after(self.commit).count();
            eprintln!("stepping down with {in_flight} writes in flight");
            self.storage.is_read_only |= self.config.has(Bug::LeakedWriteLock) && in_flight > 0;
            self.depositions += u32::from(in_flight > 0);
            self.storage.is_read_only |= self.config.has(Bug::QuarantineOnFlap) && self.depositions >= 2;
            self.postpone_election();
        }
        self.role = Role::Follower { leader: None };
    }
}
