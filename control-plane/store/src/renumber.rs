//! Gives a restored state revisions that no client has seen.
//!
//! After a restore, or a recovery from a member that lagged, clients know revisions that the cluster has lost. If those
//! were reused, a watch would resume in the middle of a different history and a stale `resourceVersion` could match.

use std::sync::Arc;

use super::history::History;
use super::{State, Store, Versioned};

/// The least distance from the old revisions, in case the clock is wrong.
const MIN_JUMP: u64 = 1_000_000_000;

impl Store {
    /// A copy in which every object has a new revision, and all earlier revisions count as compacted.
    ///
    /// Numbering continues from the time in microseconds. No cluster writes that fast, so restoring the same backup
    /// again does not reuse revisions either.
    pub fn renumbered(&self, unix_micros: u64) -> Store {
        let state = self.read(|old| {
            let limits = old.history().limits();
            let mut new = State::new(limits);
            new.revision = unix_micros.max(old.revision + MIN_JUMP);
            let mut objects: Vec<&Arc<Versioned>> = old.objects().iter().collect();
            objects.sort_unstable_by_key(|object| object.revision);
            for object in objects {
                new.revision += 1;
                new.objects.put(Arc::new(Versioned { revision: new.revision, ..Versioned::clone(object) }));
            }
            new.history = History::beginning_at(limits, new.revision);
            new.system.clone_from(&old.system);
            (new.sys_revision, new.logged_millis) = (old.sys_revision, old.logged_millis);
            new.feature_level = old.feature_level;
            new
        });
        let store = Store::new(state.history().limits());
        store.replace(state);
        store
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::snapshot::read_from;
    use crate::{Command, HistoryLimits, Index, Key, Op, Outcome, Stored, WatchFilter, When};

    fn put(store: &Store, when: When, text: &'static str) -> Outcome {
        let object = Stored { json: text.into(), splice_at: 0, index: Index::default(), sealed: false };
        let op = Op::Put { key: Key::new("", "ConfigMap", "default", "a"), when, object };
        store.apply_commands(vec![(1, Command::new(1, vec![op]))]).remove(0)
    }

    #[test]
    fn no_lost_revision_is_accepted_after_renumbering() {
        let backup = Store::default();
        put(&backup, When::Always, "one");
        // Through a snapshot, as other members get it.
        let mut bytes = Vec::new();
        backup.renumbered(0).capture().write_to(&mut bytes).unwrap();
        let store = Store::default();
        store.replace(read_from(&mut &bytes[..], HistoryLimits::default()).unwrap());
        let now = store.revision();
        assert_eq!(now, MIN_JUMP + 2);
        // Also for a kind that has no objects: those created after the backup are gone.
        for kind in ["ConfigMap", "Pod"] {
            let filter = || WatchFilter::kind(kind);
            for lost in [1, 500, now - 1] {
                assert_eq!(store.watch(filter(), lost).unwrap_err().oldest, now);
            }
            store.watch(filter(), now).unwrap();
        }
        assert!(matches!(put(&store, When::Revision(1), "two"), Outcome::Failed { .. }));
        assert_eq!(put(&store, When::Revision(now), "two").done(), Some(&[now + 1][..]));
        assert_eq!(backup.renumbered(5 * MIN_JUMP).revision(), 5 * MIN_JUMP + 1);
    }
}
