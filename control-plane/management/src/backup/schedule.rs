//! The replicated record of scheduled backups, and the decision when to run the next one.
//!
//! The record is in the system keyspace, so every member reports the same results and a new leader continues where the
//! last one stopped.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use trellis_model::batch::Schedule;
use trellis_model::settings::{BACKUP_SCHEDULE, Settings};
use trellis_proto::export::ExportReport;
use trellis_store::{Op, Store, SysWhen};

const KEY: &str = "backups/scheduled";
/// Each attempt may freeze Pods, so a failure that lasts waits for the next scheduled time.
const MAX_RETRIES: u32 = 2;
const RETRY_SECONDS: i64 = 60;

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

    pub fn to_op(&self) -> serde_json::Result<Op> {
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

    pub(super) fn next_step(&self, active: Option<&Active>, now: i64) -> Step {
        if let Some(run) = &self.running {
            return Step::Abandon(Box::new(run.clone()));
        }
        // Members' clocks may differ a little.
        let clock_went_back = self.since > now + RETRY_SECONDS;
        if self.schedule != active.map_or("", |active| &active.text) || clock_went_back {
            return Step::Restart;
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
    pub(super) fn after_restore(self) -> Self {
        Self { last_success: self.last_success, ..Self::default() }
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
        assert_eq!(record.next_step(schedule, now), Step::Restart);
        record.restart(schedule, now);
        record
    }

    fn run(path: &str, error: &str) -> Run {
        Run { path: path.into(), error: error.into(), ..Run::default() }
    }

    #[test]
    fn runs_start_at_the_scheduled_time_and_missed_ones_are_made_up_once() {
        assert_eq!(Record::default().next_step(active("off").as_ref(), HOUR), Step::Wait);
        let hourly = active("@hourly");
        let hourly = hourly.as_ref();
        let mut record = started(hourly, 10 * HOUR + 5);
        assert_eq!(record.next_step(hourly, 11 * HOUR - 1), Step::Wait);
        assert_eq!(record.next_step(hourly, 11 * HOUR), Step::Start);
        assert_eq!(record.next_step(hourly, 50 * HOUR), Step::Start);
        record.finish(run("/a", ""), 50 * HOUR + 9);
        assert_eq!(record.next_run(hourly.unwrap()), Some(51 * HOUR));

        for (schedule, now) in [(active("@daily").as_ref(), 99 * HOUR), (None, 99 * HOUR), (hourly, HOUR)] {
            assert_eq!(record.next_step(schedule, now), Step::Restart);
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
        assert_eq!(record.next_step(hourly.as_ref(), 9 * HOUR), Step::Abandon(Box::default()));
        assert_eq!(record.after_restore().next_step(hourly.as_ref(), 9 * HOUR), Step::Restart);
    }
}
