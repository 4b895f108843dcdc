//! Taking entries and snapshots from the leader.

use std::{io, time::Duration};

use super::{Replica, Role};
use crate::{
    Bug,
    protocol::{Append, Body, Operation},
    storage::Snapshot,
};

impl Replica {
    pub(super) fn on_append(&mut self, leader: usize, append: Append) -> io::Result<()> {
        if self.config.has(Bug::UncleanElection) && self.config.is_preferred() {
            return self.campaign();
        }
        self.follow(leader);
        let Append { snapshot, previous, entries, commit, round } = append;
        if self.config.has(Bug::NeverRefills) && self.storage.last().index == 0 && previous.index > 0 {
            self.install(Snapshot { last: previous, values: self.state.values.clone() })?;
        }
        if !self.storage.contains(previous) {
            let Some(snapshot) = snapshot else {
                self.send(leader, Body::Rejected { retry_after: self.commit.min(previous.index - 1) });
                return Ok(());
            };
            self.install(snapshot)?;
        }
        let known = entries.iter().take_while(|entry| self.storage.contains(entry.at)).count();
        if known < entries.len() {
            self.roll_back_to(previous.index + known)?;
            self.storage.append(&entries[known..])?;
        }
        let index = previous.index + entries.len();
        let due = self.now + Duration::from_millis(self.config.lag_ms.into());
        self.delayed_commits.push_back((due, commit.min(index)));
        self.send(leader, Body::Accepted { index, round, is_preferred: self.config.is_preferred() });
        Ok(())
    }

    fn follow(&mut self, leader: usize) {
        if self.config.has(Bug::ResendOnFailover)
            && self.leader() != Some(leader)
            && let Some((id, value)) = self.last_write
        {
            self.send(leader, Body::Forward { id, operation: Operation::Write(value) });
        }
        self.role = Role::Follower { leader: Some(leader) };
        self.postpone_election();
    }

    fn roll_back_to(&mut self, index: usize) -> io::Result<()> {
        // Only a bug lets a leader overwrite entries that are committed or applied.
        self.commit = self.commit.min(index);
        if self.state.last.index > index {
            if self.config.has(Bug::NoRollback) {
                self.state.last = self.storage.position(index);
            } else {
                self.state = self.storage.snapshot.clone();
            }
        }
        self.storage.truncate_after(index)
    }

    fn install(&mut self, snapshot: Snapshot) -> io::Result<()> {
        eprintln!("installing a snapshot of {} entries", snapshot.last.index);
        match self.config.bug {
            Some(Bug::CrashOnSnapshot) => return Err(io::Error::other("unexpected snapshot")),
            Some(Bug::SnapshotWithoutData) => {}
            Some(Bug::SnapshotMerged) => self.state.values.extend(snapshot.values),
            _ => self.state.values = snapshot.values,
        }
        self.state.last = snapshot.last;
        self.commit = snapshot.last.index;
        self.storage.truncate_after(snapshot.last.index)?;
        self.storage.save_snapshot(self.state.clone())
    }
}
