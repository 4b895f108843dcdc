//! The state machine: what a command does to the state. Pure and deterministic; everything
//! it looks at is in the command, the entry's term, or the state itself.
//!
//! ```text
//! command ─ limits? ─ fence? ─ remembered? ─ every condition ─ apply all ops ─ Done
//!              │         │          │              │
//!           TooLarge  FencedOut  Done(replayed)  Failed      (nothing is changed)
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::history::{Event, History, HistoryLimits};
use super::index::Objects;
use super::keys::{self, COMPACT_SEALED_HISTORY, SEALING_KEY_IDS};
use super::requests::{Remembered, Requests};
use super::{Command, Current, Key, Op, OpError, Outcome, Stored, SysValue, SysWhen, Versioned, When};

/// The feature level of the first release.
pub const FIRST_FEATURE_LEVEL: u32 = 1;
/// The highest feature level that this release supports. `docs/operate/upgrade.md` lists what each level enables.
pub const FEATURE_LEVEL: u32 = 10;

/// Everything that is replicated.
#[derive(Debug)]
pub struct State {
    pub(super) revision: u64,
    pub(super) sys_revision: u64,
    /// Newest time in any command so far; it never goes back.
    pub(super) logged_millis: u64,
    pub(super) feature_level: u32,
    pub(super) objects: Objects,
    pub(super) history: History,
    pub(super) requests: Requests,
    pub(super) system: BTreeMap<String, SysValue>,
}

type Refusal = (usize, OpError, Option<Current>);

impl State {
    /// The empty state.
    pub fn new(limits: HistoryLimits) -> Self {
        Self {
            revision: 0,
            sys_revision: 0,
            logged_millis: 0,
            feature_level: FIRST_FEATURE_LEVEL,
            objects: Objects::default(),
            history: History::new(limits),
            requests: Requests::default(),
            system: BTreeMap::new(),
        }
    }

    /// Applies one command that lies in an entry of `term`. It is taken, so that what it puts need not be copied.
    pub fn apply(&mut self, term: u64, command: Command) -> Outcome {
        let before = self.logged_millis;
        self.logged_millis = before.max(command.now_millis);
        self.requests.age(before, self.logged_millis);
        self.history.age(before, self.logged_millis, self.revision);
        if let Err(limit) = command.check_limits() {
            return Outcome::TooLarge(limit);
        }
        let request = command.request_id.as_deref().map(Requests::key);
        if let Some(revisions) = request.and_then(|key| self.requests.get(key)) {
            return Outcome::Done { revisions: revisions.to_vec(), replayed: true };
        }
        if command.fence_term.is_some_and(|fence| fence != term) {
            return Outcome::FencedOut { term };
        }
        if let Err((op, why, current)) = self.check(&command.ops) {
            return Outcome::Failed { op, why, current };
        }
        let revisions = self.perform(command.ops);
        if let Some(key) = request {
            self.requests.remember(Remembered {
                key,
                at_millis: self.logged_millis,
                revisions: revisions.as_slice().into(),
            });
            self.requests.forget(self.logged_millis);
        }
        Outcome::Done { revisions, replayed: false }
    }

    fn check(&self, ops: &[Op]) -> Result<(), Refusal> {
        let repeated = first_repeated(ops);
        for (i, op) in ops.iter().enumerate() {
            if repeated == Some(i) {
                return Err((i, OpError::Duplicate, None));
            }
            let verdict = match op {
                // Like any conflict, it is resolved by encoding the object again.
                Op::Put { object, .. }
                    if object.sealed && !keys::is_accepted(self.system.get(SEALING_KEY_IDS), object) =>
                {
                    Err(OpError::RevisionMismatch)
                }
                Op::Put { key, when, .. } | Op::Check { key, when } => holds(self.objects.get(key), when),
                Op::Delete { key, when } => match self.objects.get(key) {
                    None => Err(OpError::NotFound),
                    found => holds(found, when),
                },
                Op::SysPut { key, when, .. } => sys_holds(self.system.get(key), *when),
                Op::SysDelete { key, when } => match self.system.get(key) {
                    None => Err(OpError::NotFound),
                    found => sys_holds(found, *when),
                },
                Op::SetFeatureLevel(level) if *level < self.feature_level => Err(OpError::FeatureLevelLowered),
                Op::SetFeatureLevel(_) => Ok(()),
            };
            verdict.map_err(|why| (i, why, self.current(op)))?;
        }
        Ok(())
    }

    fn current(&self, op: &Op) -> Option<Current> {
        match op {
            Op::Put { key, .. } | Op::Delete { key, .. } | Op::Check { key, .. } => {
                self.objects.get(key).map(|v| Current { revision: v.revision, uid: v.object.index.uid.clone() })
            }
            Op::SysPut { key, .. } | Op::SysDelete { key, .. } => {
                self.system.get(key).map(|v| Current { revision: v.revision, uid: String::new() })
            }
            Op::SetFeatureLevel(_) => None,
        }
    }

    fn perform(&mut self, ops: Vec<Op>) -> Vec<u64> {
        let mut events = Vec::with_capacity(ops.len());
        let compacts = ops.iter().any(|op| matches!(op, Op::SysPut { key, .. } if key == COMPACT_SEALED_HISTORY));
        let revisions = ops
            .into_iter()
            .map(|op| match op {
                // Just checked: there is nothing to look for.
                Op::Put { key, when: When::Absent, object } => self.put_over(None, key, object, &mut events),
                Op::Put { key, object, .. } => {
                    let present = self.objects.get(&key).cloned();
                    self.put_over(present.as_deref(), key, object, &mut events)
                }
                Op::Delete { key, .. } => self.delete(&key, &mut events),
                Op::Check { key, .. } => self.objects.get(&key).map_or(0, |v| v.revision),
                Op::SysPut { key, value, .. } => self.sys_put(key, value),
                Op::SysDelete { key, .. } => {
                    self.system.remove(&key);
                    self.sys_revision += 1;
                    self.sys_revision
                }
                Op::SetFeatureLevel(level) => {
                    self.feature_level = level;
                    u64::from(level)
                }
            })
            .collect();
        for mut event in events {
            event.txn_end = self.revision;
            self.history.push(event);
        }
        self.history.trim();
        if compacts {
            let ids = self.system.get(SEALING_KEY_IDS);
            self.history.compact_through(|event| keys::needs_retired_key(ids, event));
        }
        revisions
    }

    fn put_over(&mut self, present: Option<&Versioned>, key: Key, object: Stored, events: &mut Vec<Event>) -> u64 {
        let mut create_revision = self.revision + 1;
        if let Some(present) = present {
            if present.object == object {
                return present.revision;
            }
            // Deleted and made anew in between two looks is told by the uid.
            create_revision = present.create_revision;
        }
        self.revision += 1;
        let new = Arc::new(Versioned { key, revision: self.revision, create_revision, object });
        let old = self.objects.put(new.clone());
        events.push(Event { revision: self.revision, txn_end: 0, old, new: Some(new) });
        self.revision
    }

    fn delete(&mut self, key: &Key, events: &mut Vec<Event>) -> u64 {
        self.revision += 1;
        let old = self.objects.remove(key);
        events.push(Event { revision: self.revision, txn_end: 0, old, new: None });
        self.revision
    }

    fn sys_put(&mut self, key: String, value: Bytes) -> u64 {
        self.sys_revision += 1;
        let entry = SysValue { value, revision: self.sys_revision };
        self.system.insert(key, entry);
        self.sys_revision
    }

    /// The present revision: always the end of a transaction.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The feature level agreed on.
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// The system revision of [`keys::KEY_STATE`]; 0 without one.
    pub(super) fn key_state_revision(&self) -> u64 {
        self.system.get(keys::KEY_STATE).map_or(0, |record| record.revision)
    }

    /// Newest time of any command, Unix milliseconds.
    pub fn logged_millis(&self) -> u64 {
        self.logged_millis
    }

    pub(super) fn objects(&self) -> &Objects {
        &self.objects
    }

    pub(super) fn history(&self) -> &History {
        &self.history
    }
}

/// The first operation that names what one before it names. Nearly all transactions have one or two: they are compared
/// one by one, which needs no memory.
fn first_repeated(ops: &[Op]) -> Option<usize> {
    const FEW: usize = 8;
    if ops.len() <= FEW {
        return (1..ops.len()).find(|i| {
            let name = named(&ops[*i]);
            name.is_some() && ops[..*i].iter().any(|before| named(before) == name)
        });
    }
    let mut seen = BTreeSet::new();
    ops.iter().position(|op| named(op).is_some_and(|name| !seen.insert(name)))
}

/// What an operation names: an object or an entry of the system keyspace.
fn named(op: &Op) -> Option<Result<&Key, &str>> {
    match op {
        Op::Put { key, .. } | Op::Delete { key, .. } | Op::Check { key, .. } => Some(Ok(key)),
        Op::SysPut { key, .. } | Op::SysDelete { key, .. } => Some(Err(key)),
        Op::SetFeatureLevel(_) => None,
    }
}

fn holds(found: Option<&Arc<Versioned>>, when: &When) -> Result<(), OpError> {
    match (when, found) {
        (When::Always, _) | (When::Absent, None) => Ok(()),
        (When::Absent, Some(_)) => Err(OpError::AlreadyExists),
        (_, None) => Err(OpError::NotFound),
        // The uid first: another object of the name is the more telling answer.
        (When::Uid(uid) | When::RevisionAndUid(_, uid), Some(found)) if found.object.index.uid != *uid => {
            Err(OpError::UidMismatch)
        }
        (When::Revision(revision) | When::RevisionAndUid(revision, _), Some(found)) if found.revision != *revision => {
            Err(OpError::RevisionMismatch)
        }
        (When::Exists | When::Uid(_) | When::Revision(_) | When::RevisionAndUid(..), Some(_)) => Ok(()),
    }
}

fn sys_holds(found: Option<&SysValue>, when: SysWhen) -> Result<(), OpError> {
    match (when, found) {
        (SysWhen::Always, _) | (SysWhen::Absent, None) | (SysWhen::Exists, Some(_)) => Ok(()),
        (SysWhen::Absent, Some(_)) => Err(OpError::AlreadyExists),
        (SysWhen::Exists | SysWhen::Revision(_), None) => Err(OpError::NotFound),
        (SysWhen::Revision(r), Some(v)) if v.revision == r => Ok(()),
        (SysWhen::Revision(_), Some(_)) => Err(OpError::RevisionMismatch),
    }
}
