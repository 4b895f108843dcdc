//! The lists and the queue, and the journal from which they are recovered.

use std::{
    collections::{BTreeMap, VecDeque},
    fs::File,
    io::{self, Read, Write},
    path::Path,
};

use serde::{Deserialize, Serialize};

use crate::Bug;

pub(super) type Lists = BTreeMap<u64, Vec<u64>>;

/// The calls that change something are also the journal's records.
#[derive(Serialize, Deserialize)]
pub(super) enum Call {
    Snapshot(Vec<u64>),
    /// Refused if a list is no longer as in `snapshot`.
    Commit {
        snapshot: Lists,
        appends: Lists,
    },
    Publish(u64),
    Receive,
    Acknowledge(u64),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Reply {
    Done,
    Conflict,
    Lists(Lists),
    Message(Option<u64>),
}

pub(super) struct State {
    journal: File,
    lists: Lists,
    queue: VecDeque<u64>,
    validates_reads: bool,
}

impl State {
    pub fn open(directory: &Path, bug: Option<Bug>) -> io::Result<Self> {
        let mut journal = File::options().read(true).append(true).create(true).open(directory.join("journal"))?;
        File::open(directory)?.sync_all()?;
        let mut text = String::new();
        journal.read_to_string(&mut text)?;
        // A torn record was never acknowledged.
        text.truncate(text.rfind('\n').map_or(0, |end| end + 1));
        journal.set_len(text.len() as u64)?;
        journal.sync_data()?;

        let validates_reads = text.is_empty() || bug != Some(Bug::ReadsNotValidated);
        let mut state = Self { journal, lists: Lists::new(), queue: VecDeque::new(), validates_reads };
        for line in text.lines() {
            match serde_json::from_str(line)? {
                Call::Acknowledge(_) if bug == Some(Bug::AcksNotReplayed) => {}
                call => state.apply(&call),
            }
        }
        match bug {
            Some(Bug::BacklogSkipped) => state.queue.clear(),
            Some(Bug::BacklogReversed) => state.queue.make_contiguous().reverse(),
            _ => {}
        }
        Ok(state)
    }

    pub fn execute(&mut self, call: &Call) -> io::Result<Reply> {
        match call {
            Call::Snapshot(keys) => Ok(Reply::Lists(keys.iter().map(|key| (*key, self.list(*key).to_vec())).collect())),
            Call::Receive => Ok(Reply::Message(self.queue.front().copied())),
            Call::Commit { snapshot, appends } if self.conflicts(snapshot, appends) => Ok(Reply::Conflict),
            Call::Commit { .. } | Call::Publish(_) | Call::Acknowledge(_) => {
                self.journal.write_all((serde_json::to_string(call)? + "\n").as_bytes())?;
                self.journal.sync_data()?;
                self.apply(call);
                Ok(Reply::Done)
            }
        }
    }

    fn list(&self, key: u64) -> &[u64] {
        self.lists.get(&key).map_or(&[], Vec::as_slice)
    }

    fn conflicts(&self, snapshot: &Lists, appends: &Lists) -> bool {
        let mut validated = snapshot.iter().filter(|(key, _)| self.validates_reads || appends.contains_key(key));
        validated.any(|(key, list)| self.list(*key) != list)
    }

    fn apply(&mut self, call: &Call) {
        match call {
            Call::Commit { appends, .. } => {
                appends.iter().for_each(|(key, values)| self.lists.entry(*key).or_default().extend(values));
            }
            Call::Publish(message) => self.queue.push_back(*message),
            Call::Acknowledge(message) => self.queue.retain(|queued| queued != message),
            Call::Snapshot(_) | Call::Receive => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_bug_shows_only_after_a_restart() {
        let commit =
            |key| Call::Commit { snapshot: [(1, vec![]), (2, vec![])].into(), appends: [(key, vec![7])].into() };
        for (bug, write_skew, next) in [
            (None, Reply::Conflict, Some(2)),
            (Some(Bug::ReadsNotValidated), Reply::Done, Some(2)),
            (Some(Bug::AcksNotReplayed), Reply::Conflict, Some(1)),
            (Some(Bug::BacklogSkipped), Reply::Conflict, None),
            (Some(Bug::BacklogReversed), Reply::Conflict, Some(3)),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let mut state = State::open(directory.path(), bug).unwrap();
            for call in [commit(1), Call::Publish(1), Call::Publish(2), Call::Publish(3), Call::Acknowledge(1)] {
                assert_eq!(state.execute(&call).unwrap(), Reply::Done);
            }
            let probe = |mut state: State| [commit(2), Call::Receive].map(|call| state.execute(&call).unwrap());
            assert_eq!(probe(state), [Reply::Conflict, Reply::Message(Some(2))]);
            assert_eq!(probe(State::open(directory.path(), bug).unwrap()), [write_skew, Reply::Message(next)]);
        }
    }
}
