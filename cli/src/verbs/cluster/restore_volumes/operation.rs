//! The client's part of a recorded restore: it sends the archives that the control plane asks for, and reports.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Code;
use trellis_proto::api::restore_status::Phase;
use trellis_proto::api::restore_volume::{Delay, State};
use trellis_proto::api::restores_client::RestoresClient;
use trellis_proto::api::{BackupVolume, BeginRestoreRequest, RestoreStatus, RestoreVolume, StageRestoreRequest};

use super::verification::{self, Verification};
use super::{Archives, Args, RETRY_PAUSE, Target, is_refusal, message, not_restored};
use crate::error::CliError;
use crate::output::escaped;
use crate::session::Session;
use crate::verbs::cluster::left_out::{count, label};
use crate::verbs::cluster::restore_status::{self, POLL_PERIOD};
use crate::verbs::volume::progress::{Progress, size};
use crate::verbs::volume::send_archive;

/// Admission may call webhooks for every volume.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(300);
/// After progress, the next step is usually quick.
const FIRST_POLL_PERIOD: Duration = Duration::from_millis(10);
/// The least time to wait for an unreachable control plane.
const CONTROL_PLANE_TIMEOUT: Duration = Duration::from_secs(60);
/// The least time to wait without progress while nothing fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Staged,
    Restored,
}

pub(super) struct Operation<'a> {
    pub session: &'a Session,
    pub archives: &'a Archives<'a>,
    pub targets: &'a [Target],
    pub args: &'a Args,
    /// The command that continues it.
    pub resume: &'a str,
    /// The restore to resume. If that has ended meanwhile, no new one begins.
    pub id: Option<String>,
    /// Unless it is done, an archive that cannot be read cancels the restore.
    pub verification: Verification,
}

impl Operation<'_> {
    pub(crate) async fn run(&self, goal: Goal) -> Result<(), CliError> {
        let mut status = self.begin(goal).await?;
        let node_timeout = Duration::from_secs(self.args.node_timeout);
        let (mut previous, mut progress_at, mut failing_since) = (RestoreStatus::default(), Instant::now(), None);
        let mut poll_period = FIRST_POLL_PERIOD;
        loop {
            report(&previous, &status);
            if !previous.volumes.iter().map(RestoreVolume::state).eq(status.volumes.iter().map(RestoreVolume::state)) {
                (progress_at, failing_since) = (Instant::now(), None);
                poll_period = FIRST_POLL_PERIOD;
            }
            if has_reached(&status, goal) {
                return Ok(());
            }
            if let Some(volume) = status.volumes.iter().find(|volume| volume.delay() == Delay::Unsupported) {
                return Err(CliError::Local(format!(
                    "node {} runs an earlier release; upgrade it and run `{}`, or run `trellis cluster restore-cancel`",
                    escaped(&volume.node),
                    self.resume
                )));
            }
            let errors = self.send_archives(&status).await?;
            let is_failing = !errors.is_empty() || status.volumes.iter().any(fails_in_cluster);
            failing_since = is_failing.then(|| failing_since.unwrap_or_else(Instant::now));
            let has_timed_out = match failing_since {
                Some(since) => since.elapsed() >= node_timeout,
                None => awaited(&status).is_empty() && progress_at.elapsed() >= node_timeout.max(STALL_TIMEOUT),
            };
            if has_timed_out || !restore_status::is_in_progress(&status) || is_out_of_reach(&status, goal) {
                return Err(CliError::Local(describe_remaining(&status, &errors, self.resume)));
            }
            sleep(if errors.is_empty() { poll_period } else { RETRY_PAUSE }).await;
            poll_period = (poll_period * 3 / 2).min(POLL_PERIOD);
            let mut next = self.poll(&status.id, node_timeout.max(CONTROL_PLANE_TIMEOUT)).await?;
            add_errors(&mut next, &errors);
            previous = std::mem::replace(&mut status, next);
        }
    }

    async fn begin(&self, goal: Goal) -> Result<RestoreStatus, CliError> {
        let sized = |target: &Target| (target.volume.clone(), self.archives.volumes[target.archive].bytes);
        let prefix = if goal == Goal::Staged { restore_status::NAMESPACE_ID_PREFIX } else { "" };
        let request = &BeginRestoreRequest {
            id: self.id.clone().unwrap_or_else(|| format!("{prefix}{}", trellis_proto::client::request_id())),
            backup: self.archives.identity(),
            volumes: self.targets.iter().map(sized).collect(),
            node_map: self.args.map_node.iter().cloned().collect(),
            stage_only: goal == Goal::Staged,
        };
        let call = |chan| async move { RestoresClient::new(chan).begin(request.clone()).await };
        Ok(self.session.conn()?.for_bulk().call_within(BEGIN_TIMEOUT, call).await?.into_inner())
    }

    async fn poll(&self, id: &str, timeout: Duration) -> Result<RestoreStatus, CliError> {
        let started = Instant::now();
        let why = loop {
            match restore_status::get(self.session).await {
                Ok(status) if status.id == id => return Ok(status),
                Ok(_) => break "another restore has followed it".to_owned(),
                Err(error) if is_refusal(&error) || started.elapsed() >= timeout => break message(&error),
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        };
        let next = format!("See `trellis cluster restore-status`, and continue with `{}`.", self.resume);
        Err(CliError::Local(format!("the outcome of the restore is unknown: {why}. {next}")))
    }

    /// Returns why an archive could not be sent, by volume.
    async fn send_archives(&self, status: &RestoreStatus) -> Result<BTreeMap<String, String>, CliError> {
        let archive_of = |volume: &RestoreVolume| {
            let target = self.targets.iter().find(|target| target.volume == volume.name);
            target.map(|target| target.archive).or_else(|| self.archives.index_of(volume))
        };
        let mut due: Vec<_> = awaited(status).into_iter().map(|volume| (archive_of(volume), volume)).collect();
        due.sort_by_key(|(archive, _)| *archive);
        let mut errors = BTreeMap::new();
        for (archive, volume) in due {
            let sent = match archive {
                Some(archive) => self.send(&status.id, archive, volume).await,
                None => Err(CliError::local("the backup has no data for it")),
            };
            match sent {
                Ok(()) => eprintln!("Staged {}: {}.", escaped(&name_without_node(volume)), size(volume.bytes)),
                Err(error) if is_refusal(&error) => return Err(error),
                Err(error) if self.verification == Verification::WhileStaging && is_bad_archive(&error) => {
                    return Err(verification::cancel(self.session, &status.id, &error).await);
                }
                Err(error) => {
                    errors.insert(volume.name.clone(), message(&error));
                    // The member may be gone, and the next poll finds another.
                    break;
                }
            }
        }
        Ok(errors)
    }

    async fn send(&self, id: &str, archive: usize, volume: &RestoreVolume) -> Result<(), CliError> {
        let progress = Progress::new(&name_without_node(volume), volume.bytes);
        let first = StageRestoreRequest { id: id.to_owned(), volume: volume.name.clone(), ..Default::default() };
        let chunk = |data: Vec<u8>| StageRestoreRequest { data: data.into(), ..Default::default() };
        let mut client = RestoresClient::new(self.session.conn()?.for_bulk().chan());
        let call = |messages| async move { client.stage(messages).await };
        let sent = send_archive(first, chunk, self.archives.open(archive)?, &progress, call).await;
        progress.clear();
        sent.map(drop)
    }
}

/// Whether [`Operation::send`] could not read its archive, or the node has refused that.
fn is_bad_archive(error: &CliError) -> bool {
    match error {
        CliError::Server(status) => status.code() == Code::InvalidArgument,
        other => matches!(other, CliError::Local(_)),
    }
}

/// The failure of a volume that awaits its data is that of an earlier attempt to send it.
fn fails_in_cluster(volume: &RestoreVolume) -> bool {
    volume.delay() == Delay::Failing && volume.state() != State::AwaitingData
}

/// The control plane cannot record the failure of an attempt that did not reach it.
fn add_errors(status: &mut RestoreStatus, errors: &BTreeMap<String, String>) {
    for volume in status.volumes.iter_mut().filter(|volume| volume.state() == State::AwaitingData) {
        if let Some(error) = errors.get(&volume.name) {
            volume.set_delay(Delay::Failing);
            volume.message.clone_from(error);
        }
    }
}

/// Nothing is sent before every volume has passed its check.
fn awaited(status: &RestoreStatus) -> Vec<&RestoreVolume> {
    if matches!(status.phase(), Phase::Checking | Phase::Cancelling) {
        return Vec::new();
    }
    status.volumes.iter().filter(|volume| volume.state() == State::AwaitingData).collect()
}

fn has_reached(status: &RestoreStatus, goal: Goal) -> bool {
    let least = if goal == Goal::Staged { State::Staged } else { State::Restored };
    let is_live = !matches!(status.phase(), Phase::Cancelling | Phase::Cancelled) && !status.volumes.is_empty();
    is_live && status.volumes.iter().all(|volume| (least..=State::Restored).contains(&volume.state()))
}

/// A restore that only stages never ends by itself.
fn is_out_of_reach(status: &RestoreStatus, goal: Goal) -> bool {
    goal == Goal::Staged && status.volumes.iter().any(|volume| volume.state() == State::Skipped)
}

fn name_of(volume: &RestoreVolume) -> String {
    label(&BackupVolume { name: volume.name.clone(), claim: volume.claim.clone(), node: volume.node.clone() })
}

/// A CSI volume may have left the node that the last status named.
fn name_without_node(volume: &RestoreVolume) -> String {
    label(&BackupVolume { name: volume.name.clone(), claim: volume.claim.clone(), node: String::new() })
}

fn report(previous: &RestoreStatus, status: &RestoreStatus) {
    let volumes = count(status.volumes.len());
    match status.phase() {
        phase if phase == previous.phase() => {}
        Phase::Checking => eprintln!("Checking the nodes of {volumes}."),
        Phase::Stopping => eprintln!("Stopping the Pods of {volumes}."),
        Phase::Swapping => eprintln!("Replacing the data of {volumes}."),
        _ => {}
    }
    for (index, volume) in status.volumes.iter().enumerate() {
        let before = previous.volumes.get(index).cloned().unwrap_or_default();
        if volume.state() == State::Restored && before.state() != State::Restored {
            eprintln!("Restored {}.", escaped(&name_of(volume)));
        } else if volume.delay() != Delay::None && volume.message != before.message {
            eprintln!("  {}", escaped(&format!("{}: {}", name_of(volume), volume.message)));
        }
    }
}

fn describe_remaining(status: &RestoreStatus, errors: &BTreeMap<String, String>, resume: &str) -> String {
    let remaining = status.volumes.iter().filter(|volume| volume.state() != State::Restored);
    let list =
        not_restored(remaining.map(|volume| match errors.get(&volume.name).unwrap_or(&volume.message).as_str() {
            "" => format!("{}: waiting for the other volumes", name_of(volume)),
            why => format!("{}: {why}", name_of(volume)),
        }));
    let remap = "For a node that will not return, add --map-node OLD=NEW.";
    let next = match status.phase() {
        Phase::Checking | Phase::Staging | Phase::Stopping if status.objects_replaced => {
            format!("The objects are replaced, but no data yet. To continue, run `{resume}`. {remap}")
        }
        Phase::Checking | Phase::Staging | Phase::Stopping => format!(
            "No data was replaced yet. To continue, run `{resume}`. {remap} To keep the current data, run `trellis \
             cluster restore-cancel`."
        ),
        Phase::Swapping => {
            let give_up = "To give up the remaining volumes, run `trellis cluster restore-cancel --force`.";
            format!("Their Pods stay stopped until all are replaced. To continue, run `{resume}`. {remap} {give_up}")
        }
        Phase::Releasing => format!("The data was replaced, but their Pods cannot start yet. To wait, run `{resume}`."),
        _ => {
            "To restore a claim that exists, run `trellis cluster restore FILE --volumes-only --claim NAMESPACE/NAME`."
                .to_owned()
        }
    };
    list + &next
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(phase: Phase, states: &[State]) -> RestoreStatus {
        let volume =
            |state: &State| RestoreVolume { name: format!("{state:?}"), state: (*state).into(), ..Default::default() };
        RestoreStatus { phase: phase.into(), volumes: states.iter().map(volume).collect(), ..Default::default() }
    }

    #[test]
    fn a_failure_to_stage_is_shown_but_does_not_count_against_the_next_attempt() {
        let mut status = status(Phase::Staging, &[State::AwaitingData]);
        add_errors(&mut status, &BTreeMap::from([("AwaitingData".to_owned(), "refused".to_owned())]));
        let volume = &status.volumes[0];
        assert_eq!((volume.delay(), volume.message.as_str()), (Delay::Failing, "refused"));
        assert!(!fails_in_cluster(volume));
    }

    #[test]
    fn success_needs_every_volume() {
        assert!(has_reached(&status(Phase::Completed, &[State::Restored; 2]), Goal::Restored));
        assert!(has_reached(&status(Phase::Staging, &[State::Staged; 2]), Goal::Staged));
        assert!(!has_reached(&status(Phase::Cancelling, &[State::Staged; 2]), Goal::Staged));
        for (phase, other) in [(Phase::Completed, State::Skipped), (Phase::Releasing, State::Releasing)] {
            let status = status(phase, &[State::Restored, other]);
            assert!(!has_reached(&status, Goal::Restored));
            let text = describe_remaining(&status, &BTreeMap::new(), "resume");
            assert!(
                text.starts_with(&format!("1 volume not restored:\n  {other:?}")) && text.contains("run `"),
                "{text}"
            );
        }
    }
}
