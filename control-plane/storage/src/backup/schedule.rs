//! The replicated record of scheduled backups, and the decision when to run the next one.
//!
//! The record is in the system keyspace, so every member reports the same results and a new leader continues where the
//! last one stopped.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use trellis_backup::format::Volume;
use trellis_backup::retention::Retention;
use trellis_model::batch::Schedule;
use trellis_model::settings::{
    BACKUP_DESTINATION, BACKUP_RETENTION, BACKUP_S3_COPY, BACKUP_SCHEDULE, BackupDestination, Settings,
};
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::{BackupVolume, BackupVolumeEnd, OmittedVolume};
use trellis_proto::export::ExportReport;
use trellis_store::{Op, Store, SysWhen};

const KEY: &str = "backups/scheduled";
/// Written to ask for a run. It has no value: its revision is the ticket.
pub(super) const TRIGGER_KEY: &str = "backups/trigger";
const RETENTION_KEY: &str = "settings/backup-retention";
/// Each attempt may freeze Pods, so a failure that lasts waits for the next scheduled time.
const MAX_RETRIES: u32 = 2;
const RETRY_SECONDS: i64 = 60;
/// How many omitted volumes a run names.
pub(crate) const MAX_OMITTED: usize = 20;
const MAX_DETAIL_BYTES: usize = 256;

/// One attempt.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    pub member: String,
    pub started: i64,
    /// Empty if no file was written.
    pub path: String,
    pub bytes: u64,
    pub volumes: u64,
    /// Empty after a success.
    pub error: String,
    /// `None` if no file was written, or an earlier release wrote it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub report: Option<ExportReport>,
    /// The URL of its copy in S3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member_copy: Option<MemberCopy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub omitted: Option<Omitted>,
    /// Its `backup-directory` is on the same file system as the member's data.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub shares_data_disk: bool,
    /// The last ticket that was issued before it started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ticket: Option<u64>,
}

/// Where another member has a run's file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCopy {
    pub member: String,
    pub path: String,
}

/// The volumes that hold data which a backup is not meant to have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Omitted {
    pub count: u64,
    first: Vec<OmittedEntry>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct OmittedEntry {
    name: String,
    claim: String,
    node: String,
    /// A [`State`], by its number.
    state: i32,
    detail: String,
}

impl Omitted {
    pub(super) fn of(volumes: &[Volume]) -> Option<Self> {
        let is_omitted =
            |volume: &&Volume| matches!(volume.end.state(), State::NotRequested | State::Static | State::Excluded);
        let omitted: Vec<&Volume> = volumes.iter().filter(is_omitted).collect();
        if omitted.is_empty() {
            return None;
        }
        let entry = |volume: &&Volume| {
            let BackupVolume { name, claim, node } = volume.id.clone();
            let detail = &volume.end.detail;
            let detail = detail[..detail.floor_char_boundary(MAX_DETAIL_BYTES)].to_owned();
            OmittedEntry { name, claim, node, state: volume.end.state, detail }
        };
        Some(Self { count: omitted.len() as u64, first: omitted.iter().take(MAX_OMITTED).map(entry).collect() })
    }

    /// At most [`MAX_OMITTED`] of them.
    pub fn first(self) -> Vec<OmittedVolume> {
        let volume = |OmittedEntry { name, claim, node, state, detail }| OmittedVolume {
            volume: Some(BackupVolume { name, claim, node }),
            end: Some(BackupVolumeEnd { state, detail, size: None }),
        };
        self.first.into_iter().map(volume).collect()
    }
}

/// A restore may bring back a lower retention than the one under which the existing backups were kept. They are
/// therefore exempt until an administrator sets the retention again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Exemption {
    restored_at: i64,
    setting_revision: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The text of the schedule that `since` belongs to; empty while it is off.
    schedule: String,
    /// The next run is the first scheduled time after this one.
    since: i64,
    /// Failed attempts since the last scheduled time, while a retry is planned.
    failed_attempts: u32,
    pub running: Option<Run>,
    pub last_success: Option<Run>,
    /// The last run, if it failed.
    pub failure: Option<Run>,
    #[serde(skip_serializing_if = "Option::is_none")]
    exemption: Option<Exemption>,
}

fn revision_of(store: &Store, key: &str) -> Option<u64> {
    store.sys_get(key).map(|entry| entry.revision)
}

pub(super) fn last_ticket(store: &Store) -> Option<u64> {
    revision_of(store, TRIGGER_KEY)
}

/// The schedule as it is set.
pub struct Active {
    pub text: String,
    schedule: Schedule,
}

impl Active {
    pub fn of(settings: &Settings) -> Option<Self> {
        let schedule = settings.get(&BACKUP_SCHEDULE)?;
        Some(Self { text: settings.text(BACKUP_SCHEDULE.name)?.to_owned(), schedule })
    }

    fn next_after(&self, seconds: i64) -> Option<i64> {
        let previous = Timestamp::from_second(seconds).ok()?;
        Some(self.schedule.next_after(previous, &TimeZone::UTC)?.as_second())
    }
}

/// What a leader that is not writing a backup does next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    /// Count from now, because the schedule has changed or the clock was set back.
    Restart,
    /// Record that the run of an earlier term did not finish.
    Abandon(Box<Run>),
    Start,
}

impl Record {
    /// A record that cannot be parsed counts as empty.
    pub fn read(store: &Store) -> Self {
        store.sys_get(KEY).and_then(|entry| serde_json::from_slice(&entry.value).ok()).unwrap_or_default()
    }

    pub(crate) fn to_op(&self) -> serde_json::Result<Op> {
        Ok(Op::SysPut { key: KEY.to_owned(), when: SysWhen::Always, value: serde_json::to_vec(self)?.into() })
    }

    /// When the next attempt is due. However many scheduled times were missed, that is one run.
    pub fn next_run(&self, active: &Active) -> Option<i64> {
        if self.schedule != active.text {
            return None;
        }
        let retry = (self.failed_attempts > 0).then_some(self.since + RETRY_SECONDS);
        active.next_after(self.since).into_iter().chain(retry).min()
    }

    /// The last run, if it started after `ticket` was issued.
    pub fn result_of(&self, ticket: u64) -> Option<&Run> {
        let last = self.failure.as_ref().or(self.last_success.as_ref())?;
        (last.ticket >= Some(ticket)).then_some(last)
    }

    /// Whether backups are in use, and none of them leaves the disk that has its member's data.
    pub fn is_only_on_data_disk(&self, settings: &Settings, voters: usize) -> bool {
        let is_in_use = Active::of(settings).is_some() || self.last_success.is_some();
        let stays_on_disk = match settings.get(&BACKUP_DESTINATION) {
            BackupDestination::Auto => voters <= 1,
            BackupDestination::Directory(directory) => {
                let last = self.last_success.as_ref();
                last.is_some_and(|run| run.shares_data_disk && std::path::Path::new(&run.path).starts_with(directory))
            }
            _ => false,
        };
        is_in_use && stays_on_disk && settings.get(&BACKUP_S3_COPY).is_none()
    }

    pub(super) fn retention(&self, store: &Store, settings: &Settings) -> Retention {
        let exemption = self.current_exemption(store);
        Retention { keep: settings.get(&BACKUP_RETENTION), exempt_until: exemption.map(|all| all.restored_at) }
    }

    /// Otherwise resetting the setting would bring the exemption back.
    pub(super) fn drop_ended_exemption(&mut self, store: &Store) {
        self.exemption = self.current_exemption(store);
    }

    fn current_exemption(&self, store: &Store) -> Option<Exemption> {
        self.exemption.filter(|exemption| exemption.setting_revision == revision_of(store, RETENTION_KEY))
    }

    pub(super) fn next_step(&self, active: Option<&Active>, ticket: Option<u64>, now: i64) -> Step {
        if let Some(run) = &self.running {
            return Step::Abandon(Box::new(run.clone()));
        }
        // Members' clocks may differ a little.
        let clock_went_back = self.since > now + RETRY_SECONDS;
        if self.schedule != active.map_or("", |active| &active.text) || clock_went_back {
            return Step::Restart;
        }
        if ticket.is_some_and(|ticket| self.result_of(ticket).is_none()) {
            return Step::Start;
        }
        match active.and_then(|active| self.next_run(active)) {
            Some(due) if due <= now => Step::Start,
            _ => Step::Wait,
        }
    }

    pub(super) fn restart(&mut self, active: Option<&Active>, now: i64) {
        self.schedule = active.map(|active| active.text.clone()).unwrap_or_default();
        self.since = now;
        self.failed_attempts = 0;
    }

    /// Scheduled times that passed during the run are skipped. A run that wrote a file is not retried.
    pub(super) fn finish(&mut self, run: Run, now: i64) {
        let retry = run.path.is_empty() && self.failed_attempts < MAX_RETRIES;
        self.failed_attempts = if retry { self.failed_attempts + 1 } else { 0 };
        self.since = now;
        self.running = None;
        if run.error.is_empty() {
            self.last_success = Some(run);
            self.failure = None;
        } else {
            self.failure = Some(run);
        }
    }

    /// A scheduled backup contains its own run as unfinished, and its schedule as overdue.
    pub(super) fn after_restore(self, store: &Store, now: i64) -> Self {
        let exemption = Exemption { restored_at: now, setting_revision: revision_of(store, RETENTION_KEY) };
        Self { last_success: self.last_success, exemption: Some(exemption), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const HOUR: i64 = 3600;

    fn active(text: &str) -> Option<Active> {
        Active::of(&Settings::from_iter([(BACKUP_SCHEDULE.name.to_owned(), text.to_owned())]))
    }

    fn started(schedule: Option<&Active>, now: i64) -> Record {
        let mut record = Record::default();
        assert_eq!(record.next_step(schedule, None, now), Step::Restart);
        record.restart(schedule, now);
        record
    }

    fn run(path: &str, error: &str) -> Run {
        Run { path: path.into(), error: error.into(), ..Run::default() }
    }

    #[test]
    fn runs_start_at_the_scheduled_time_and_missed_ones_are_made_up_once() {
        assert_eq!(Record::default().next_step(active("off").as_ref(), None, HOUR), Step::Wait);
        let hourly = active("@hourly");
        let hourly = hourly.as_ref();
        let mut record = started(hourly, 10 * HOUR + 5);
        assert_eq!(record.next_step(hourly, None, 11 * HOUR - 1), Step::Wait);
        assert_eq!(record.next_step(hourly, None, 11 * HOUR), Step::Start);
        assert_eq!(record.next_step(hourly, None, 50 * HOUR), Step::Start);
        record.finish(run("/a", ""), 50 * HOUR + 9);
        assert_eq!(record.next_run(hourly.unwrap()), Some(51 * HOUR));

        for (schedule, now) in [(active("@daily").as_ref(), 99 * HOUR), (None, 99 * HOUR), (hourly, HOUR)] {
            assert_eq!(record.next_step(schedule, None, now), Step::Restart);
        }
    }

    #[test]
    fn a_failure_is_retried_twice_and_keeps_the_last_success() {
        let hourly = active("@hourly").unwrap();
        let mut record = started(Some(&hourly), 0);
        record.finish(run("/a", ""), HOUR);
        let mut now = 2 * HOUR;
        let mut attempts = Vec::new();
        for _ in 0..4 {
            record.finish(run("", "disk full"), now);
            now = record.next_run(&hourly).unwrap();
            attempts.push(now - 2 * HOUR);
        }
        assert_eq!(attempts, [60, 120, HOUR, HOUR + 60]);
        assert_eq!(record.last_success, Some(run("/a", "")));

        record.finish(run("/incomplete", "node down"), now);
        assert_eq!(record.next_run(&hourly), Some(4 * HOUR));
        assert_eq!(record.last_success, Some(run("/a", "")));
        record.finish(run("/b", ""), 4 * HOUR);
        assert_eq!((record.last_success, record.failure), (Some(run("/b", "")), None));
    }

    #[test]
    fn a_new_leader_reports_an_unfinished_run_and_a_restored_cluster_does_not() {
        let hourly = active("@hourly");
        let record = Record { running: Some(Run::default()), ..started(hourly.as_ref(), 0) };
        assert_eq!(record.next_step(hourly.as_ref(), None, 9 * HOUR), Step::Abandon(Box::default()));
        let restored = record.after_restore(&Store::default(), 9 * HOUR);
        assert_eq!(restored.next_step(hourly.as_ref(), None, 9 * HOUR), Step::Restart);
    }

    #[test]
    fn a_ticket_is_served_once_by_a_run_that_started_after_it() {
        let mut record = Record::default();
        record.finish(Run { ticket: Some(4), ..run("/earlier", "") }, 0);
        assert_eq!((record.result_of(5), record.next_step(None, Some(5), 1)), (None, Step::Start));
        let failed = Run { ticket: Some(5), ..run("", "disk full") };
        record.finish(failed.clone(), 2);
        assert_eq!((record.result_of(5), record.next_step(None, Some(5), HOUR)), (Some(&failed), Step::Wait));
    }

    #[test]
    fn backups_are_only_on_the_data_disk_while_no_other_place_gets_them() {
        let daily = ("backup-schedule", "@daily");
        for (set, voters, expected) in [
            (&[][..], 1, false),
            (&[daily], 1, true),
            (&[daily], 3, false),
            (&[daily, ("backup-directory", "/mnt/backups")], 1, false),
            (&[daily, ("backup-s3-copy", "s3://backups/home")], 1, false),
        ] {
            let settings = set.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            assert_eq!(Record::default().is_only_on_data_disk(&settings, voters), expected, "{set:?}");
        }
        let last = Run { shares_data_disk: true, ..run("/srv/backups/a.backup", "") };
        let record = Record { last_success: Some(last), ..Record::default() };
        for (directory, expected) in [("/srv/backups", true), ("/mnt/backups", false)] {
            let settings = [("backup-directory".to_owned(), directory.to_owned())].into_iter().collect();
            assert_eq!(record.is_only_on_data_disk(&settings, 3), expected, "{directory}");
        }
    }

    #[test]
    fn setting_the_retention_ends_the_exemption_of_a_restore() {
        let store = Store::default();
        let change = |value| {
            let ops = trellis_apiserver::settings::update([(BACKUP_RETENTION.name, value)]).unwrap();
            assert!(store.apply_commands(vec![(1, trellis_store::Command::new(0, ops))])[0].done().is_some());
        };
        let exempt_until = |record: &Record| record.retention(&store, &Settings::default()).exempt_until;
        let mut record = Record::default().after_restore(&store, HOUR);
        assert_eq!(exempt_until(&record), Some(HOUR));
        change(Some("7"));
        assert_eq!(exempt_until(&record), None);
        record.drop_ended_exemption(&store);
        change(None);
        assert_eq!(exempt_until(&record), None);
    }
}
