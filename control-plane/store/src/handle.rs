//! The handle that readers and the applier share.
//!
//! One `RwLock` around the state: apply holds it for one batch of entries (microseconds an
//! entry), readers only to copy `Arc`s out. Nothing is cloned but pointers.

use std::sync::{Arc, PoisonError, RwLock};

use tokio::sync::watch;

use super::change_log::ChangeLogs;
use super::history::HistoryLimits;
use super::page::{self, ListQuery, Page, RevisionError};
use super::requests::{Requests, Revisions};
use super::state::State;
use super::{Command, CommandDecodeError, FEATURE_LEVEL, GroupKind, Key, Op, Outcome, SysValue, Versioned};

/// The store of one member; cheap to clone.
#[derive(Debug, Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    state: RwLock<State>,
    change_logs: ChangeLogs,
    /// Each watcher holds a clone.
    watchers: Arc<()>,
    feature_level: watch::Sender<u32>,
    key_state: watch::Sender<u64>,
    system: watch::Sender<u64>,
}

/// Read under the lock, and published after it is released.
#[derive(Clone, Copy)]
struct Watched {
    level: u32,
    key_state: u64,
    system: u64,
}

impl Watched {
    fn of(state: &State) -> Self {
        Self { level: state.feature_level(), key_state: state.key_state_revision(), system: state.sys_revision }
    }
}

/// Why this release cannot apply a command or a snapshot. Skipping it would make the replica diverge.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// A newer release wrote the command, or it is corrupt.
    #[error(transparent)]
    Decode(#[from] CommandDecodeError),
    /// The cluster has moved to a level that this release does not implement.
    #[error("the cluster is at feature level {0}, but this member only supports level {FEATURE_LEVEL}")]
    FeatureLevel(u32),
}

impl ApplyError {
    /// Refuses a feature level above [`FEATURE_LEVEL`].
    pub fn check_feature_level(level: u32) -> Result<(), Self> {
        if level > FEATURE_LEVEL { Err(Self::FeatureLevel(level)) } else { Ok(()) }
    }
}

/// Sizes, for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// The present revision.
    pub revision: u64,
    /// Live objects.
    pub objects: usize,
    /// What they take, roughly.
    pub object_bytes: usize,
    /// Events in the history.
    pub events: usize,
    /// What only the history keeps alive, roughly.
    pub history_bytes: usize,
    /// Remembered request ids.
    pub requests: usize,
    /// Entries of the system keyspace.
    pub system: usize,
}

impl Default for Store {
    fn default() -> Self {
        Self::new(HistoryLimits::default())
    }
}

impl Store {
    /// An empty store.
    pub fn new(limits: HistoryLimits) -> Self {
        let state = State::new(limits);
        let feature_level = watch::Sender::new(state.feature_level());
        let (change_logs, watchers, key_state, system) = Default::default();
        let state = RwLock::new(state);
        Self { inner: Arc::new(Inner { state, change_logs, watchers, feature_level, key_state, system }) }
    }

    pub(super) fn change_logs(&self) -> &ChangeLogs {
        &self.inner.change_logs
    }

    pub(super) fn count_watcher(&self) -> Arc<()> {
        Arc::clone(&self.inner.watchers)
    }

    /// The number of open watchers.
    pub fn watchers(&self) -> usize {
        Arc::strong_count(&self.inner.watchers) - 1
    }

    /// Runs `f` on a consistent state. Keep it short: it holds up apply.
    pub(crate) fn read<T>(&self, f: impl FnOnce(&State) -> T) -> T {
        // A panic inside apply would leave a half-applied state; the raft layer stops the
        // member on it, so readers need not.
        f(&self.inner.state.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Decodes a command and checks that this release can apply it.
    pub fn decode(bytes: &[u8]) -> Result<Command, ApplyError> {
        let command = Command::decode(bytes)?;
        for op in &command.ops {
            if let Op::SetFeatureLevel(level) = op {
                ApplyError::check_feature_level(*level)?;
            }
        }
        Ok(command)
    }

    /// Applies encoded commands to a store that is not replicated. The outcomes end with [`Outcome::Refused`] at the
    /// first command that cannot be applied.
    pub fn apply<'a>(&self, batch: impl IntoIterator<Item = (u64, &'a [u8])>) -> Vec<Outcome> {
        let mut refused = None;
        let decoded = batch.into_iter().map_while(|(term, bytes)| {
            let command = Self::decode(bytes).map_err(|error| refused = Some(Outcome::Refused(error.to_string())));
            Some((term, command.ok()?))
        });
        let mut outcomes = self.apply_commands(decoded.collect());
        outcomes.extend(refused);
        outcomes
    }

    /// Applies commands in order, each with the term of its log entry.
    pub fn apply_commands(&self, commands: Vec<(u64, Command)>) -> Vec<Outcome> {
        let mut state = self.inner.state.write().unwrap_or_else(PoisonError::into_inner);
        let before = state.revision();
        let outcomes = commands.into_iter().map(|(term, command)| state.apply(term, command)).collect();
        let watched = Watched::of(&state);
        let changed = self.inner.change_logs.record(state.history(), before);
        drop(state);
        self.publish(watched);
        changed.iter().for_each(|log| log.changed.notify_waiters());
        outcomes
    }

    /// Replaces everything by a restored state. Watchers go on where they are, when the new
    /// history reaches back to there.
    pub fn replace(&self, state: State) {
        let watched = Watched::of(&state);
        let (old, logs) = {
            let mut guard = self.inner.state.write().unwrap_or_else(PoisonError::into_inner);
            let old = std::mem::replace(&mut *guard, state);
            (old, self.inner.change_logs.rebuild(guard.history()))
        };
        // Freed outside the lock: it may be hundreds of megabytes.
        drop(old);
        self.publish(watched);
        logs.iter().for_each(|log| log.changed.notify_waiters());
    }

    fn publish(&self, Watched { level, key_state, system }: Watched) {
        self.inner.system.send_if_modified(|published| std::mem::replace(published, system) != system);
        self.inner.key_state.send_if_modified(|published| std::mem::replace(published, key_state) != key_state);
        self.inner.feature_level.send_if_modified(|published| std::mem::replace(published, level) != level);
    }

    /// Changes whenever the record [`KEY_STATE`](crate::keys::KEY_STATE) does.
    pub fn watch_key_state(&self) -> watch::Receiver<u64> {
        self.inner.key_state.subscribe()
    }

    /// Changes whenever an entry of the system keyspace is written or deleted. Subscribe before reading the entry.
    pub fn watch_system(&self) -> watch::Receiver<u64> {
        self.inner.system.subscribe()
    }

    /// How much history this store keeps.
    pub fn history_limits(&self) -> HistoryLimits {
        self.read(|s| s.history().limits())
    }

    /// One object.
    pub fn get(&self, key: &Key) -> Option<Arc<Versioned>> {
        self.read(|s| s.objects().get(key).cloned())
    }

    /// A page of a kind's objects in key order. `limit` 0: all. Later pages: `after` the last
    /// key, `at_revision` the first page's.
    pub fn list(
        &self,
        kind: impl Into<GroupKind>,
        namespace: Option<&str>,
        after: Option<&Key>,
        limit: usize,
        at_revision: Option<u64>,
    ) -> Result<Page, RevisionError> {
        let query = ListQuery { kind: kind.into(), namespace, after, limit, at_revision };
        self.read(|s| page::list(s, &query))
    }

    /// The current objects of a group and kind in one Namespace, in key order. Cluster-scoped ones are in `""`.
    /// Unlike [`Store::list`], it allocates nothing if there are none.
    pub fn in_namespace(&self, kind: (&str, &str), namespace: &str) -> Vec<Arc<Versioned>> {
        self.read(|s| s.objects().in_namespace(kind, namespace))
    }

    /// All of a kind's objects, present ones, whose field of
    /// [`INDEXED_FIELDS`](super::INDEXED_FIELDS) has a value other than "", in key order. Costs
    /// O(answers); `None`: not an indexed field.
    pub fn list_by_field(
        &self,
        kind: impl Into<GroupKind>,
        namespace: Option<&str>,
        field: &str,
        value: &str,
    ) -> Option<Page> {
        let kind = kind.into();
        let (mut items, revision) =
            self.read(|s| s.objects().by_field(&kind, field, value).map(|found| (found, s.revision())))?;
        items.retain(|o| namespace.is_none_or(|ns| o.key.namespace == ns));
        Some(Page { items, revision, more: false })
    }

    /// The groups and kinds that have objects, if the group is a domain. That includes all custom kinds.
    pub fn domain_kinds(&self) -> Vec<(String, String)> {
        self.read(|s| s.objects().domain_kinds().cloned().collect())
    }

    /// All objects of several kinds at one revision, which is answered.
    pub fn list_kinds<K: Into<GroupKind> + Clone>(&self, kinds: &[K]) -> (Vec<Vec<Arc<Versioned>>>, u64) {
        let kinds: Vec<GroupKind> = kinds.iter().cloned().map(Into::into).collect();
        self.read(|s| (kinds.iter().map(|kind| s.objects().of_kind(kind)).collect(), s.revision()))
    }

    /// Objects of a kind whose field has a value. Fields of [`INDEXED_FIELDS`](super::INDEXED_FIELDS)
    /// are looked up, others are searched for.
    pub fn by_field(&self, kind: impl Into<GroupKind>, field: &str, value: &str) -> Vec<Arc<Versioned>> {
        let kind = kind.into();
        if let Some(found) = self.read(|s| s.objects().by_field(&kind, field, value)) {
            return found;
        }
        let mut all = self.read(|s| s.objects().of_kind(&kind));
        all.retain(|o| o.object.index.field(field).unwrap_or("") == value);
        all
    }

    /// Objects of any kind with this uid among their owners.
    pub fn by_owner(&self, uid: &str) -> Vec<Arc<Versioned>> {
        self.read(|s| s.objects().by_owner(uid))
    }

    /// The present revision: always the end of a transaction.
    pub fn revision(&self) -> u64 {
        self.read(State::revision)
    }

    /// The feature level agreed on.
    pub fn feature_level(&self) -> u32 {
        self.read(State::feature_level)
    }

    /// Follows [`Store::feature_level`], which only rises.
    pub fn watch_feature_level(&self) -> watch::Receiver<u32> {
        self.inner.feature_level.subscribe()
    }

    /// Newest time of any applied command, Unix milliseconds.
    pub fn logged_millis(&self) -> u64 {
        self.read(State::logged_millis)
    }

    /// The revisions that a request id was answered with, while it is remembered here.
    pub fn remembered(&self, request_id: &str) -> Option<Revisions> {
        let key = Requests::key(request_id);
        self.read(|s| s.requests.get(key).cloned())
    }

    /// An entry of the system keyspace.
    pub fn sys_get(&self, key: &str) -> Option<SysValue> {
        self.read(|s| s.system.get(key).cloned())
    }

    /// Entries of the system keyspace whose keys begin with `prefix`, in key order.
    pub fn sys_list(&self, prefix: &str) -> Vec<(String, SysValue)> {
        self.read(|s| {
            s.system
                .range::<str, _>((std::ops::Bound::Included(prefix), std::ops::Bound::Unbounded))
                .take_while(|(k, _)| k.starts_with(prefix))
                .map(|(k, v)| (k.clone(), v.clone()))
                .collect()
        })
    }

    /// Sizes, for metrics.
    pub fn stats(&self) -> StoreStats {
        self.read(|s| StoreStats {
            revision: s.revision(),
            objects: s.objects().len(),
            object_bytes: s.objects().bytes(),
            events: s.history().len(),
            history_bytes: s.history().bytes(),
            requests: s.requests.len(),
            system: s.system.len(),
        })
    }
}
