//! Recovers what it can from a member's damaged files, and accounts for the rest.
//!
//! The result is a state that the member once had: the snapshot and the unbroken run of entries after it. Entries
//! after a gap are never applied, because they may depend on the missing ones.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use openraft::EntryPayload;
use trellis_proto::recovery::{Loss, VERSION};

use super::config::{Entry, LogId};
use super::disk::Disk;
use super::log::Scan;
use super::snapshots::{Snapshots, read_state};
use crate::{ApplyError, Command, Op, Store};

/// Bounds [`Loss::damage`].
const MAX_LISTED_DAMAGE: usize = 100;
/// Bounds [`Loss::writes`].
const MAX_LISTED_WRITES: usize = 10_000;

/// The result of [`read`].
#[derive(Debug)]
pub struct Salvaged {
    /// The state before the first entry that cannot be read.
    pub store: Store,
    /// The highest term that the files mention.
    pub term: u64,
    /// What came after that state.
    pub loss: Loss,
}

/// Reads a member's directory while Raft is not running. Leaves the log and the snapshot as they are. Blocks.
///
/// # Errors
/// `InvalidData` if nothing precedes the damage, `Unsupported` if a newer release wrote the files.
pub fn read(disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<Salvaged> {
    let _lock = disk.lock(dir)?;
    let scan = Scan::of(&**disk, &dir.join("log"))?;
    let mut loss = Loss::default();
    loss.version = VERSION;
    let store = Store::default();
    let snapshot = match load_snapshot(disk, dir, &store) {
        Ok(last) => last,
        // The log may still reach back to its first entry.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            loss.damage.push(error.to_string());
            None
        }
        Err(error) => return Err(error),
    };
    loss.damage.extend(scan.damage.iter().take(MAX_LISTED_DAMAGE).cloned());

    let mut applied = snapshot;
    while let Some(next) = scan.entries.get(&applied.map_or(0, |id| id.index + 1)) {
        let continues = applied == snapshot || next.follows_predecessor;
        if !continues || Some(next.id) < applied {
            break;
        }
        if let Some(command) = command_of(&scan.load(&**disk, next)?)? {
            store.apply_commands(vec![(next.id.committed_leader_id().term, command)]);
        }
        applied = Some(next.id);
    }
    let Some(applied) = applied else {
        let cause = loss.damage.first().map_or("the snapshot is missing", String::as_str);
        let text = format!("nothing can be salvaged without the snapshot or the log's first entries: {cause}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    };
    loss.kept_until_unix_millis = store.read(|state| state.logged_millis());
    account(&**disk, &scan, applied.index, &mut loss)?;
    Ok(Salvaged { store, term: scan.term.max(applied.committed_leader_id().term), loss })
}

/// Returns the last entry that the snapshot includes.
fn load_snapshot(disk: &Arc<dyn Disk>, dir: &Path, store: &Store) -> io::Result<Option<LogId>> {
    let Some((_, file)) = Snapshots::open(disk.clone(), &dir.join("snapshots"))?.current()? else { return Ok(None) };
    let (meta, state) = read_state(file, store.history_limits())?;
    store.replace(state);
    ApplyError::check_feature_level(store.feature_level()).map_err(unsupported)?;
    Ok(meta.last_log_id)
}

fn command_of(entry: &Entry) -> io::Result<Option<Command>> {
    let EntryPayload::Normal(payload) = &entry.payload else { return Ok(None) };
    Store::decode(&payload.0).map(Some).map_err(unsupported)
}

fn unsupported(error: ApplyError) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, error)
}

/// Describes the entries after `kept`.
fn account(disk: &dyn Disk, scan: &Scan, kept: u64, loss: &mut Loss) -> io::Result<()> {
    let mut verbs: BTreeMap<String, &str> = BTreeMap::new();
    for (_, entry) in scan.entries.range(kept + 1..) {
        loss.readable_entries += 1;
        let ops = command_of(&scan.load(disk, entry)?)?.map(|command| command.ops).unwrap_or_default();
        for (verb, object) in ops.iter().filter_map(describe) {
            if verbs.len() < MAX_LISTED_WRITES || verbs.contains_key(&object) {
                verbs.insert(object, verb);
            } else {
                loss.unlisted_writes += 1;
            }
        }
    }
    let last_index = scan.entries.keys().next_back().copied().max(scan.committed).unwrap_or(kept);
    loss.unreadable_entries = last_index.saturating_sub(kept) - loss.readable_entries;
    loss.ends_in_damage = scan.ends_in_damage();
    loss.writes = verbs.into_iter().map(|(object, verb)| format!("{verb} {object}")).collect();
    Ok(())
}

fn describe(op: &Op) -> Option<(&'static str, String)> {
    match op {
        Op::Put { key, .. } => Some(("write", key.to_string())),
        Op::Delete { key, .. } => Some(("delete", key.to_string())),
        Op::SysPut { key, .. } => Some(("write", format!("cluster record {key}"))),
        Op::SysDelete { key, .. } => Some(("delete", format!("cluster record {key}"))),
        Op::Check { .. } | Op::SetFeatureLevel(_) => None,
    }
}
