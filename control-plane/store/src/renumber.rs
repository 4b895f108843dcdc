//! Gives a restored state revisions that no client has seen.
//!
//! After a restore, or a recovery from a member that lagged, clients know revisions that the cluster has lost. If those
//! were reused, a watch would resume in the middle of a different history and a stale `resourceVersion` could match.

use std::sync::Arc;

use super::history::History;
use super::{State, Store, Versioned};

/// The least distance from the old revisions if the clock is behind them.
const MIN_JUMP: u64 = 1_000_000_000;
/// A clock that is less than this ahead of the old revisions counts as behind.
const MIN_LEAD_MICROS: u64 = 1_000_000;

/// Numbering continues from the time in microseconds. No cluster writes that fast, so this is above every revision of
/// an earlier restore, even one that nobody remembers. A jump is the last resort, because it puts the revisions ahead
/// of the clock.
fn first_revision(highest_known: u64, unix_micros: u64) -> u64 {
    if unix_micros >= (highest_known + MIN_LEAD_MICROS).max(MIN_JUMP) {
        return unix_micros;
    }
    // The remainder separates two restores of the same backup.
    highest_known + MIN_JUMP + unix_micros % MIN_JUMP
}

impl Store {
    /// A copy in which every object has a new revision, and all earlier revisions count as compacted.
    ///
    /// `replaced_revision` is that of the state which the copy replaces, or 0 if that is unknown.
    pub fn renumbered(&self, unix_micros: u64, replaced_revision: u64) -> Store {
        let state = self.read(|old| {
            let limits = old.history().limits();
            let mut new = State::new(limits);
            new.revision = first_revision(old.revision.max(replaced_revision), unix_micros);
            let mut objects: Vec<&Arc<Versioned>> = old.objects().iter().collect();
            objects.sort_unstable_by_key(|object| object.revision);
            for object in objects {
                new.revision += 1;
                new.objects.put(Arc::new(Versioned { revision: new.revision, ..Versioned::clone(object) }));
            }
            new.history = History::beginning_at(limits, new.revision);
            new.system.clone_from(&old.system);
            // System records keep their revisions, so a later change outranks them in every earlier state and backup.
            new.sys_revision = old.sys_revision.max(new.revision);
            new.logged_millis = old.logged_millis;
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
        backup.renumbered(0, 0).capture().write_to(&mut bytes).unwrap();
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
        assert_eq!(backup.renumbered(5 * MIN_JUMP, 0).revision(), 5 * MIN_JUMP + 1);
    }

    #[test]
    fn restoring_a_backup_twice_reuses_no_revision() {
        const SECOND: u64 = 1_000_000;
        const WRITES: u64 = 100_000;
        let now = 1_800_000_000 * SECOND;
        let cases = [("taken soon after a restore", now - 5 * SECOND), ("taken ahead of the clock", now + MIN_JUMP)];
        for (case, backup) in cases {
            let first = first_revision(backup, now);
            assert!(first > backup + WRITES, "{case}");
            assert!(first_revision(backup, now + 5 * SECOND) > first + WRITES, "{case}, on a new machine");
            assert!(first_revision(first + WRITES, 0) > first + WRITES, "{case}, on a member without a clock");
        }
        assert_eq!(Store::default().renumbered(now, 2 * now).revision(), 2 * now + MIN_JUMP);
    }
}
