//! A restore whose data comes from the trash. The member that serves the undelete takes the part of the client.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trellis_apiserver::auth::Caller;
use trellis_base::agents::AgentError;
use trellis_model::storage;
use trellis_proto::api::TrashEntry;
use trellis_proto::patience::stretched;
use trellis_proto::trash::{Attachment as _, TrashSpace};

use super::record::{Decision, Delay, Record, State};
use super::requests::new_entry;
use super::{nodes, plan};
use crate::volumes::admission::annotate;
use crate::volumes::{Refusal, Volume, VolumeError, VolumeOps, claim_of, node_of};

const POLL_PERIOD: Duration = Duration::from_millis(100);
/// How long a step may keep failing before the caller is told.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(5);
const DESCRIPTION_PREFIX: &str = "trash ";
/// As many as fit into the description of a restore.
const MAX_DESCRIBED_ENTRIES: usize = 16;

/// An entry of the trash, and the volume that gets its data.
pub(in crate::volumes) struct TrashSource {
    pub entry: TrashEntry,
    pub volume: Volume,
    /// It must be copied.
    pub needs_space: bool,
}

impl VolumeOps {
    /// Fails if a restore with this description could not begin now.
    pub(in crate::volumes) fn check_no_other_restore(&self, description: &str) -> Result<(), VolumeError> {
        Ok(plan::begin(&mut Record::read(self.ops().store())?, new_record(description.to_owned()))?)
    }

    /// Returns when the restore is complete. After a failure it is cancelled, unless it has begun to replace data.
    pub(in crate::volumes) async fn restore_from_trash(
        &self,
        caller: &Caller,
        description: String,
        sources: &[TrashSource],
    ) -> Result<(), VolumeError> {
        let mut requested = Record { requested_by: caller.user_name(), ..new_record(description) };
        for TrashSource { entry, volume, needs_space } in sources {
            let bytes = if *needs_space { entry.size_bytes } else { 0 };
            requested.volumes.insert(volume.name().to_owned(), new_entry(volume, bytes));
        }
        let id = self.edit_restore(|record| Ok(plan::begin(record, requested.clone())?)).await?.record.id;
        annotate("restore", &id);
        let Err(error) = self.follow_restore(&id, sources).await else { return Ok(()) };
        let cancel = |record: &mut Record| if record.id == id { Ok(plan::cancel(record, true)?) } else { Ok(()) };
        match self.edit_restore(cancel).await {
            Err(VolumeError::Refused(Refusal::RestoreCommitted)) if matches!(error, VolumeError::Refused(_)) => {
                Err(Refusal::UndeleteContinues(error.to_string()).into())
            }
            _ => Err(error),
        }
    }

    async fn follow_restore(&self, id: &str, sources: &[TrashSource]) -> Result<(), VolumeError> {
        let mut failing_since = None;
        let mut is_swapped = false;
        loop {
            self.ops().backend().read_barrier().await?;
            let fence = self.ops().store().revision();
            let record = Record::read(self.ops().store())?;
            if record.id != id && is_swapped {
                return Ok(());
            }
            if record.id != id || record.is_cancelled() {
                return Err(Refusal::UndeleteFailed("its restore was cancelled".to_owned()).into());
            }
            is_swapped = record.slowest() >= State::Swapped;
            if let Some(skipped) = record.volumes.values().find(|entry| entry.state == State::Skipped) {
                return Err(Refusal::UndeleteFailed(format!("claim {}: {}", skipped.claim, skipped.message)).into());
            }
            if !record.is_in_progress() {
                return Ok(());
            }
            match record.volumes.values().find(|entry| entry.delay.is_some_and(|delay| delay != Delay::Waiting)) {
                Some(failing)
                    if failing_since.get_or_insert_with(Instant::now).elapsed() > stretched(FAILURE_TIMEOUT) =>
                {
                    return Err(Refusal::UndeleteFailed(format!("claim {}: {}", failing.claim, failing.message)).into());
                }
                Some(_) => {}
                None => failing_since = None,
            }
            if record.slowest() == State::AwaitingData {
                for source in sources {
                    if awaits_data(&record, id, source) {
                        self.stage_from_trash(id, source, fence)
                            .await
                            .map_err(|error| spare_sources(error, sources))?;
                    }
                }
            }
            sleep(POLL_PERIOD).await;
        }
    }

    async fn stage_from_trash(&self, id: &str, source: &TrashSource, fence: u64) -> Result<(), VolumeError> {
        let TrashSource { entry, volume, needs_space } = source;
        let target = nodes::staged(id, volume, fence)?;
        if *needs_space || !self.stage_by_renaming(entry, target.clone()).await? {
            let copied = self.read_trash(entry, |archive| self.stage_on(node_of(volume), target, archive)).await;
            copied.map_err(|error| explain_size_limit(error, &entry.id, volume))?;
        }
        let mark_staged = |record: &mut Record| {
            if awaits_data(record, id, source) {
                record.volumes.entry(volume.name().to_owned()).and_modify(|own| *own = own.entering(State::Staged));
            }
            Ok(())
        };
        self.edit_restore(mark_staged).await.map(drop)
    }
}

/// The description of the restore that undeletes these entries.
pub(in crate::volumes) fn describe_undelete(ids: &[&str]) -> String {
    format!("{DESCRIPTION_PREFIX}{}", ids[..ids.len().min(MAX_DESCRIBED_ENTRIES)].join(" "))
}

/// Whether the restore may need this entry of the trash, in which case errors must not suggest purging it.
pub(super) fn may_undelete(record: &Record, entry_id: &str) -> bool {
    let Some(ids) = record.backup.strip_prefix(DESCRIPTION_PREFIX) else { return false };
    record.volumes.len() > MAX_DESCRIBED_ENTRIES || ids.split(' ').any(|id| id == entry_id)
}

/// A node that runs out of space suggests entries to purge, and does not know which ones the undelete needs.
fn spare_sources(error: VolumeError, sources: &[TrashSource]) -> VolumeError {
    let VolumeError::Agent(AgentError::Replied(status)) = &error else { return error };
    let Some(mut trash) = TrashSpace::from_metadata(status.metadata()) else { return error };
    let given = trash.advice();
    trash.spare(|id| sources.iter().any(|source| source.entry.id == id));
    Refusal::UndeleteFailed(status.message().replace(&given, &trash.advice())).into()
}

/// A node reports a full size-limited volume like a full disk. An entry's size does not tell beforehand whether it
/// fits, because that of an image includes deleted files.
fn explain_size_limit(error: VolumeError, entry_id: &str, volume: &Volume) -> VolumeError {
    let limit = volume.object.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage"));
    match (claim_of(volume), limit) {
        (Some((_, claim)), Some(limit)) if error.is_disk_full() && storage::is_size_limited(&volume.object) => {
            let why = format!(
                "entry {entry_id} does not fit into claim {claim}, which is limited to {}, or onto the disk of node {}; \
                 expand the claim, or choose a new name with --as",
                limit.0,
                node_of(volume)
            );
            Refusal::UndeleteFailed(why).into()
        }
        _ => error,
    }
}

fn new_record(description: String) -> Record {
    let id = trellis_proto::client::request_id();
    Record { id, backup: description, decision: Decision::Prepare, ..Record::default() }
}

fn awaits_data(record: &Record, id: &str, source: &TrashSource) -> bool {
    let entry = record.volumes.get(source.volume.name());
    record.id == id && !record.is_cancelled() && entry.is_some_and(|entry| entry.state == State::AwaitingData)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn an_undelete_does_not_suggest_purging_its_own_entries() {
        let record = new_record(describe_undelete(&["e1", "e3"]));
        assert_eq!(["e1", "e2", "e3"].map(|id| may_undelete(&record, id)), [true, false, true]);

        let mut trash = TrashSpace::default();
        trash.entries = 2;
        ["e1", "e2"].iter().for_each(|id| trash.suggest(id, 1));
        let mut status = tonic::Status::failed_precondition(format!("no space: {}", trash.advice()));
        trash.attach(status.metadata_mut());
        let entry = TrashEntry { id: "e1".into(), ..TrashEntry::default() };
        let source = TrashSource { entry, volume: Volume { revision: 0, object: <_>::default() }, needs_space: true };
        let why = spare_sources(AgentError::Replied(status).into(), &[source]).to_string();
        assert!(why.contains("e2 (1 MiB)") && !why.contains("e1"), "{why}");
    }

    #[test]
    fn a_full_volume_is_explained_by_its_limit() {
        use trellis_proto::api::Subreason::{DiskFull, Unspecified};
        for (subreason, is_limited, names_limit) in
            [(DiskFull, true, true), (DiskFull, false, false), (Unspecified, true, false)]
        {
            let mut annotations =
                json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, storage::SELECTED_NODE: "n1"});
            if is_limited {
                annotations[storage::ENFORCE_SIZE] = "true".into();
            }
            let object = json!({"metadata": {"name": "pv", "annotations": annotations},
                "spec": {"capacity": {"storage": "8Mi"}, "claimRef": {"namespace": "shop", "name": "db"}}});
            let volume = Volume { revision: 0, object: serde_json::from_value(object).unwrap() };
            let status = trellis_proto::status::with_subreason(&tonic::Status::internal("cannot write"), subreason);
            let text = explain_size_limit(AgentError::Replied(status).into(), "e1", &volume).to_string();
            assert_eq!(text.contains("claim db, which is limited to 8Mi"), names_limit, "{text}");
        }
    }
}
