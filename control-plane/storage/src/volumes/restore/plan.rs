//! The decisions of a restore, without I/O. No volume takes a step before every other one has taken the previous step.

use k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::backup::{RESTORE, RESTORE_PENDING, awaits_restore, restore_of};
use trellis_model::storage;

use super::record::{Decision, Entry, Record, State};
use crate::volumes::Refusal;
use crate::volumes::abandon::{self, Contents};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Done,
    AwaitClient,
    Decide(Decision),
    /// For each volume in the slowest state.
    Call(Call),
    /// Move all volumes to [`State::Releasing`], once no stray Pod runs.
    Open,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    Check,
    Hold,
    Swap,
    Release,
    Discard,
}

pub(super) fn next_step(record: &Record) -> Step {
    match (record.slowest(), record.decision) {
        (State::Restored | State::Skipped, _) => Step::Done,
        (_, Decision::Cancel { .. }) => Step::Call(Call::Discard),
        (State::Unchecked, _) => Step::Call(Call::Check),
        (State::AwaitingData, _) | (_, Decision::StageOnly) => Step::AwaitClient,
        (_, Decision::Prepare) => Step::Decide(Decision::Stop),
        (State::Staged, _) => Step::Call(Call::Hold),
        (_, Decision::Stop) => Step::Decide(Decision::Commit),
        (State::Stopped, Decision::Commit) => Step::Call(Call::Swap),
        (State::Swapped, Decision::Commit) => Step::Open,
        (State::Releasing, Decision::Commit) => Step::Call(Call::Release),
    }
}

/// Starts `requested`, or continues `current` with its options.
pub(super) fn begin(current: &mut Record, requested: Record) -> Result<(), Refusal> {
    let is_same = current.backup == requested.backup
        && requested.volumes.keys().all(|name| current.volumes.contains_key(name))
        && !current.is_cancelled();
    if is_same && current.is_in_progress() {
        resume(current, requested);
        return Ok(());
    }
    if current.id == requested.id {
        return Ok(());
    }
    // A node that has missed only its release catches up by itself.
    let is_settled =
        |entry: &Entry| entry.state > State::Releasing || (entry.state == State::Releasing && entry.delay.is_some());
    if !current.volumes.values().all(is_settled) {
        return Err(Refusal::OtherRestore);
    }
    *current = Record { earlier_commits: current.commits(), ..requested };
    Ok(())
}

fn resume(current: &mut Record, requested: Record) {
    if current.decision == Decision::StageOnly {
        current.decision = requested.decision;
    }
    for entry in current.volumes.values_mut().filter(|entry| entry.state < State::Releasing) {
        let is_remapped = requested.node_map.contains_key(&entry.node);
        *entry = entry.entering(if is_remapped { State::Unchecked } else { entry.state });
    }
    current.expects_strays |= !requested.node_map.is_empty();
    current.node_map = requested.node_map;
}

/// Cancelling would leave the backup's objects with the current data.
pub(super) fn check_harmless_to_cancel(record: &Record) -> Result<(), Refusal> {
    let is_open = record.is_in_progress() && !record.is_cancelled() && record.decision != Decision::Commit;
    if is_open && record.objects_replaced { Err(Refusal::ObjectsReplaced) } else { Ok(()) }
}

pub(super) fn cancel(record: &mut Record, keep_pending: bool) -> Result<(), Refusal> {
    match record.decision {
        _ if !record.is_in_progress() => {}
        Decision::Cancel { .. } => {}
        Decision::Commit => return Err(Refusal::RestoreCommitted),
        _ => record.decision = Decision::Cancel { keep_pending },
    }
    Ok(())
}

/// Ends a committed restore that cannot finish. Swapped volumes are released, and the others stay closed to Pods.
pub(super) fn abort(record: &mut Record) {
    for entry in record.volumes.values_mut() {
        *entry = match entry.state {
            State::Swapped => entry.entering(State::Releasing),
            State::Releasing if entry.delay.is_some() => entry.skipped("its node did not confirm the release"),
            State::Releasing | State::Restored | State::Skipped => continue,
            _ => Entry { stays_closed: true, ..entry.skipped("the restore was cancelled during the swap") },
        };
    }
}

/// Why the restore goes on without a volume.
pub(super) fn reason_to_skip(
    decision: Decision,
    entry: &Entry,
    volume: Option<&PersistentVolume>,
) -> Option<&'static str> {
    if entry.state >= State::Restored || matches!(decision, Decision::Cancel { .. }) {
        return None;
    }
    let Some(volume) = volume.filter(|volume| is_volume_of(entry, volume)) else {
        return Some("its PersistentVolume was deleted");
    };
    if storage::awaits_deletion(volume) || storage::deletion::has_begun(volume) {
        return Some("its claim was deleted");
    }
    let is_given_up = entry.was_pending && !awaits_restore(volume) && decision != Decision::Commit;
    is_given_up.then_some("its annotation trellis.dev/restore-pending was removed")
}

fn is_volume_of(entry: &Entry, volume: &PersistentVolume) -> bool {
    volume.metadata.uid.as_deref().unwrap_or_default() == entry.uid
}

/// Gives a volume the annotations and the node that follow from the record.
pub(super) fn apply_to(record: &Record, volume: &mut PersistentVolume) {
    let entry = volume.metadata.name.as_ref().and_then(|name| record.volumes.get(name));
    let Some(entry) = entry.filter(|entry| is_volume_of(entry, volume)) else { return unmark(volume, RESTORE) };
    let is_marked = restore_of(volume) == Some(record.id.as_str());
    if is_marked && matches!(entry.state, State::Swapped | State::Releasing) {
        abandon::assign(volume, &entry.node, Contents::Imported);
    }
    if entry.state < State::Releasing && !record.is_cancelled() {
        let annotations = volume.metadata.annotations.get_or_insert_default();
        annotations.insert(RESTORE.to_owned(), record.id.clone());
        if matches!(record.decision, Decision::Stop | Decision::Commit) {
            annotations.insert(RESTORE_PENDING.to_owned(), "true".to_owned());
        }
        return;
    }
    unmark(volume, RESTORE);
    if entry.stays_closed {
        return;
    }
    match (is_marked, entry.was_pending, record.decision) {
        (false, ..) | (true, true, Decision::Cancel { keep_pending: true }) => {}
        (true, true, _) => stop_waiting(volume),
        (true, false, _) => unmark(volume, RESTORE_PENDING),
    }
}

/// Opens a pending volume. If it has no data, that is then an error and not an empty directory.
pub(super) fn stop_waiting(volume: &mut PersistentVolume) {
    unmark(volume, RESTORE_PENDING);
    abandon::require_directory(volume);
}

pub(super) fn unmark(volume: &mut PersistentVolume, annotation: &str) {
    if let Some(annotations) = &mut volume.metadata.annotations {
        annotations.remove(annotation);
    }
}

#[cfg(test)]
mod tests;
