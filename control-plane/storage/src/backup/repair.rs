//! Copies the newest backups in the default directory again when only one member still has them.
//!
//! Every member looks after its own files, because the leader may have none. It asks the others what their directories
//! hold, so it also notices a deleted file, and a machine that was replaced under the same name.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use trellis_apiserver::settings;
use trellis_model::settings::{BACKUP_DESTINATION, BACKUP_STALL_TIMEOUT, BackupDestination};
use trellis_proto::api::{BackupCopyHead, StoredBackup};
use trellis_proto::thread::tick;

use super::schedule::Record;
use super::scheduled::Scheduler;

const CHECK_PERIOD: Duration = Duration::from_secs(15);

impl Scheduler {
    pub(super) async fn keep_two_copies(&self) -> Infallible {
        // The files whose failure already has an Event.
        let mut reported = BTreeSet::new();
        loop {
            tick(CHECK_PERIOD).await;
            tokio::select! {
                biased;
                // A run must not wait for a receiver's directory.
                () = self.until_a_run_is_in_progress() => {}
                () = self.copy_sole_backups(&mut reported) => {}
            }
        }
    }

    async fn until_a_run_is_in_progress(&self) {
        let store = self.source.ops.store();
        let mut changes = store.watch_system();
        while Record::read(store).running.is_none() && changes.changed().await.is_ok() {}
    }

    async fn copy_sole_backups(&self, reported: &mut BTreeSet<String>) {
        let settings = settings::read(self.source.ops.store());
        let voters = self.other_voters();
        if voters.is_empty() || settings.get(&BACKUP_DESTINATION) != BackupDestination::Auto {
            return;
        }
        let own = match self.list_place(&BackupDestination::Auto, &settings).await.map(until_now) {
            Ok(own) if own.is_empty() => return,
            Ok(own) => own,
            Err(error) => return tracing::warn!(%error, "cannot list this member's backups"),
        };
        let answers = join_all(voters.iter().map(|member| self.ask(member))).await;
        let (mut receivers, mut elsewhere) = (Vec::new(), Vec::new());
        for (member, answer) in voters.into_iter().zip(answers) {
            if let Ok(answer) = answer {
                receivers.push(member);
                elsewhere.extend(until_now(answer.backups));
            }
        }
        let sole = sole_backups(&own, &elsewhere);
        reported.retain(|path| sole.iter().any(|backup| backup.location == *path));
        for backup in sole {
            let path = &backup.location;
            let head = head_of(backup, &Record::read(self.source.ops.store()));
            match self.copy_to_one_of(&receivers, path, head, settings.get(&BACKUP_STALL_TIMEOUT)).await {
                Ok(Some(copy)) => {
                    tracing::info!(path, member = copy.member, "copied a backup that only this member had")
                }
                Err(error) if reported.insert(path.clone()) => {
                    let message = format!("Member {} cannot copy {path}, and {error}", self.member);
                    self.record_warning("BackupCopyFailed", &message).await;
                }
                // No member answers, or the failure is known.
                Ok(None) | Err(_) => {}
            }
        }
    }
}

/// A file from the future, which a wrong clock has named, would hide the newest.
fn until_now(mut backups: Vec<StoredBackup>) -> Vec<StoredBackup> {
    let now = Timestamp::now().as_second();
    backups.retain(|backup| backup.started_unix_seconds <= now);
    backups
}

/// The newest complete backup, and an incomplete one after it, if they are among `own` and nowhere else. While a node is
/// dead, only the first has its volumes, and the second has the other nodes' latest data.
fn sole_backups<'a>(own: &'a [StoredBackup], elsewhere: &[StoredBackup]) -> Vec<&'a StoredBackup> {
    let newest = |incomplete| {
        own.iter().filter(|backup| backup.incomplete == incomplete).max_by_key(|backup| backup.started_unix_seconds)
    };
    let replaces = |other: &StoredBackup, backup: &StoredBackup| {
        other.started_unix_seconds >= backup.started_unix_seconds && (backup.incomplete || !other.incomplete)
    };
    let complete = newest(false);
    let incomplete = newest(true).filter(|backup| !complete.is_some_and(|other| replaces(other, backup)));
    let candidates = complete.into_iter().chain(incomplete);
    candidates.filter(|backup| !elsewhere.iter().any(|other| replaces(other, backup))).collect()
}

/// A file that the record no longer knows is taken to have volume data, which needs more room.
fn head_of(backup: &StoredBackup, record: &Record) -> BackupCopyHead {
    let name = Path::new(&backup.location).file_name().unwrap_or_default().to_string_lossy().into_owned();
    let run = record.failure.iter().chain(&record.last_success).find(|run| run.path.ends_with(&name));
    BackupCopyHead { has_volume_data: run.is_none_or(|run| run.volumes > 0), name, bytes: backup.bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A negative number stands for an incomplete backup of that time.
    fn backups(times: &[i64]) -> Vec<StoredBackup> {
        let backup =
            |time: &i64| StoredBackup { started_unix_seconds: time.abs(), incomplete: *time < 0, ..Default::default() };
        times.iter().map(backup).collect()
    }

    #[test]
    fn the_newest_backups_are_copied_unless_another_member_has_them_or_better_ones() {
        let cases: [(&[i64], &[i64], &[i64]); 9] = [
            (&[1, 2], &[], &[2]),
            (&[1, 2], &[1], &[2]),
            (&[1, 2], &[2], &[]),
            (&[1, 2], &[3], &[]),
            (&[1, 2], &[-3], &[2]),
            (&[1, -2, -3], &[-2], &[1, -3]),
            (&[1, -3], &[1, -3], &[]),
            (&[1, -2], &[3], &[]),
            (&[-1, 2], &[], &[2]),
        ];
        for (own, elsewhere, expected) in cases {
            let listed = backups(own);
            let sole: Vec<StoredBackup> = sole_backups(&listed, &backups(elsewhere)).into_iter().cloned().collect();
            assert_eq!(sole, backups(expected), "{own:?} beside {elsewhere:?}");
        }
    }

    #[test]
    fn a_backup_from_the_future_does_not_hide_the_newest() {
        assert_eq!(until_now(backups(&[1, i64::MAX])), backups(&[1]));
    }
}
