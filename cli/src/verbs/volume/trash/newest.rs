//! Refuses to undelete by a claim's name where its newest entry may not be the data that the user means.

use tonic::Code;
use trellis_proto::api::restore_volume::State;
use trellis_proto::api::trash_entry::Reason;
use trellis_proto::api::{ListTrashReply, RestoreStatus, TrashEntry};
use trellis_proto::status::with_details;

use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::Session;
use crate::verbs::cluster::restore_status;

/// The entry with the newest data, out of a claim's entries in the order of the list. A node can give up its stale copy
/// of a volume after the volume itself has been deleted.
pub(super) fn of<'a>(entries: &[&'a TrashEntry]) -> &'a TrashEntry {
    let is_deleted =
        |volume: &str| entries.iter().any(|entry| entry.volume == volume && entry.reason() == Reason::Deleted);
    let newest = entries.iter().find(|entry| entry.reason() != Reason::Superseded || !is_deleted(&entry.volume));
    newest.unwrap_or(&entries[0])
}

/// A node that has not answered may have a newer entry.
pub(super) fn check_listed_fully(trash: &ListTrashReply, newest: &TrashEntry) -> Result<(), CliError> {
    let nodes: Vec<_> = trash.unreachable.iter().map(|node| node.node.as_str()).collect();
    if nodes.is_empty() {
        return Ok(());
    }
    let (TrashEntry { id, claim, .. }, nodes) = (newest, nodes.join(" or "));
    let message = format!(
        "claim {claim} may have a newer entry than {id} on node {nodes}; wait for the node, or name an entry by its ID"
    );
    Err(with_details(Code::Unavailable, message, "ServiceUnavailable", Vec::new()).into())
}

/// Running `undelete CLAIM --replace` a second time would replace what the first run has brought back to `target`.
pub(super) async fn check_not_repeated(session: &Session, newest: &TrashEntry, target: &str) -> Result<(), CliError> {
    let Some(object) = session.get_opt(Kind::CLAIM, &session.namespace, target).await? else { return Ok(()) };
    let volume = object["spec"]["volumeName"].as_str().unwrap_or_default();
    let last_restore = restore_status::get(session).await?;
    if !may_be_repeated(newest, volume, &last_restore) {
        return Ok(());
    }
    let TrashEntry { id, claim, .. } = newest;
    let message = format!(
        "claim {target} may have been undeleted already, and the newest entry of {claim}, {id}, would replace that \
         data; if you mean it, name the entry by its ID (see `trellis volume trash {claim}`)"
    );
    Err(with_details(Code::FailedPrecondition, message, "Conflict", Vec::new()).into())
}

/// An entry does not say whether a restore or an undelete has replaced it, and only the last of those is recorded.
fn may_be_repeated(newest: &TrashEntry, target_volume: &str, last_restore: &RestoreStatus) -> bool {
    let was_written = last_restore.volumes.iter().any(|volume| {
        volume.name == target_volume && matches!(volume.state(), State::Swapped | State::Releasing | State::Restored)
    });
    let is_undelete = restore_status::is_undelete(last_restore);
    match newest.reason() {
        Reason::Restore if newest.volume == target_volume => is_undelete || !was_written,
        Reason::Import if newest.volume == target_volume => false,
        // An undelete that replaces no file leaves no entry, so this is an older one.
        _ => is_undelete && was_written,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_proto::api::{RestoreVolume, UnreachableTrash};

    use super::*;
    use crate::error::UNAVAILABLE;

    #[test]
    fn a_late_stale_copy_is_older_than_its_deleted_volume() {
        let entry = |reason: Reason, volume: &str| TrashEntry {
            reason: reason.into(),
            volume: volume.into(),
            ..TrashEntry::default()
        };
        let (stale, deleted) = (entry(Reason::Superseded, "pv"), entry(Reason::Deleted, "pv"));
        assert_eq!(of(&[&stale, &deleted]), &deleted);
        assert_eq!(of(&[&stale, &entry(Reason::Deleted, "earlier")]), &stale);
    }

    #[test]
    fn the_newest_entry_is_unknown_while_a_node_does_not_answer() {
        let mut trash = super::super::tests::trash();
        check_listed_fully(&trash, &trash.entries[0]).unwrap();
        trash.unreachable.push(UnreachableTrash { node: "n3".into(), error: String::new() });
        let error = check_listed_fully(&trash, &trash.entries[0]).unwrap_err();
        assert!(error.exit_code() == UNAVAILABLE && error.to_string().contains("than e1 on node n3"), "{error}");
    }

    #[test]
    fn only_what_may_repeat_an_undelete_is_refused() {
        const UNDELETE: &str = "trash e0";
        for (reason, entry_volume, source, written, state, is_refused) in [
            (Reason::Restore, "pv", UNDELETE, "pv", State::Restored, true),
            (Reason::Restore, "pv", UNDELETE, "pv", State::Swapped, true),
            (Reason::Restore, "pv", "monday", "other", State::Restored, true),
            (Reason::Restore, "pv", "monday", "pv", State::Skipped, true),
            (Reason::Restore, "pv", "monday", "pv", State::Restored, false),
            (Reason::Restore, "old", "monday", "other", State::Restored, false),
            (Reason::Import, "pv", UNDELETE, "pv", State::Restored, false),
            (Reason::Deleted, "old", UNDELETE, "pv", State::Restored, true),
            (Reason::Deleted, "old", UNDELETE, "pv", State::Staged, false),
            (Reason::Deleted, "old", UNDELETE, "pv", State::Skipped, false),
            (Reason::Deleted, "old", UNDELETE, "old", State::Restored, false),
        ] {
            let entry = TrashEntry { reason: reason.into(), volume: entry_volume.into(), ..TrashEntry::default() };
            let volumes = vec![RestoreVolume { name: written.into(), state: state.into(), ..Default::default() }];
            let last = RestoreStatus { backup: source.into(), volumes, ..RestoreStatus::default() };
            assert_eq!(may_be_repeated(&entry, "pv", &last), is_refused, "{entry:?} {last:?}");
        }
    }
}
