//! Writes scheduled backups while this member leads. Key derivation, encryption and I/O run on a blocking thread.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use trellis_apiserver::audit::Auditor;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, Call, Target, WriteOptions, WriteRequest, now_millis};
use trellis_apiserver::settings;
use trellis_backup::destination::{Destination, is_lack_of_space, upload_file};
use trellis_backup::directory::Directory;
use trellis_backup::format::Cost;
use trellis_backup::retention::{Names, Retention};
use trellis_base::leader::while_leading;
use trellis_model::Resource;
use trellis_model::backup::NAMESPACE;
use trellis_model::s3::Url;
use trellis_model::settings::{
    BACKUP_DESTINATION, BACKUP_RETENTION, BACKUP_S3_COPY, BACKUP_S3_ENDPOINT, BACKUP_STALL_TIMEOUT, BACKUP_VOLUMES,
    BackupDestination, Settings,
};
use trellis_proto::api::CreateBackupRequest;
use trellis_restic::Verified;
use trellis_s3::Bucket;
use trellis_store::raft::Consensus;
use trellis_store::{Command, Op, SysWhen};

use super::job::{Input, Job, Written, unavailable};
use super::schedule::{self, Active, Omitted, Record, Run, Step};
use super::watchdog::Watchdog;
use super::{BackupError, Requester, Source, secrets};
use crate::volumes::restore;

const POLL: Duration = Duration::from_secs(1);
const DEFAULT_DIRECTORY: &str = "backups";
const RESTIC_CACHE: &str = "restic-cache";
/// In the cache, where restic leaves it alone.
const RESTIC_STATE: &str = "trellis";
const COMPONENT: &str = "scheduled-backup";
const MAX_ERROR_BYTES: usize = 1024;

/// The destination failed, and not the cluster.
#[derive(Debug, thiserror::Error)]
#[error("cannot write to {destination}: {error}{}", advice(.error))]
struct WriteError {
    destination: String,
    error: trellis_backup::format::Error,
}

impl WriteError {
    fn io_cause(failure: &anyhow::Error) -> Option<&io::Error> {
        match failure.downcast_ref() {
            Some(Self { error: trellis_backup::format::Error::Io(cause), .. }) => Some(cause),
            _ => None,
        }
    }
}

/// This member's scheduled backups.
#[derive(Clone)]
pub struct Scheduler {
    pub source: Source,
    pub auditor: Option<Auditor>,
    pub consensus: Consensus,
    pub member: String,
    pub data_dir: PathBuf,
}

impl Scheduler {
    /// Runs until Raft stops. Losing the leadership cancels a backup and removes its partial file or upload.
    pub async fn run(self) {
        let task = |fenced| {
            let mut scheduler = self.clone();
            scheduler.source.ops = fenced;
            scheduler.lead()
        };
        tokio::select! {
            () = while_leading(&self.source.ops, self.consensus.leadership(), task) => {}
            never = self.keep_two_copies() => match never {},
        }
    }

    /// Asks the leader for a run. Returns the ticket for [`Record::result_of`].
    pub async fn trigger(&self) -> Result<u64, ApiError> {
        let backend = self.source.ops.backend();
        backend.read_barrier().await?;
        let put =
            Op::SysPut { key: schedule::TRIGGER_KEY.to_owned(), when: SysWhen::Always, value: bytes::Bytes::new() };
        let outcome = backend.propose(Command::new(now_millis(), vec![put])).await?;
        let ticket = outcome.done().and_then(|revisions| revisions.first().copied());
        ticket.ok_or_else(|| ApiError::Internal(format!("cannot record the request: {outcome:?}")))
    }

    /// Why no old backup may be deleted now. A restore does not record which file it reads.
    pub(super) fn retention_pause(&self) -> Option<&'static str> {
        let store = self.source.ops.store();
        (restore::needs_its_backup(store) || super::namespace::pause::any_unfinished(store))
            .then_some("a restore is unfinished and may need one of the backups; see `trellis cluster restore-status`")
    }

    pub(super) fn names(&self) -> Names {
        Names::of_cluster(&self.source.first_ca())
    }

    async fn lead(self) {
        // Only this task writes the record during its term. What it cannot store yet, it keeps here.
        let store = self.source.ops.store();
        let mut record = Record::read(store);
        loop {
            tokio::time::sleep(POLL).await;
            let mut changes = store.watch_system();
            // Read first, so that the run sees every change of the settings that preceded the request.
            let ticket = schedule::last_ticket(store);
            let settings = settings::read(store);
            let active = Active::of(&settings);
            record.drop_ended_exemption(store);
            match record.next_step(active.as_ref(), ticket, Timestamp::now().as_second()) {
                // Settings and requests are system keys. Only a schedule depends on the clock.
                Step::Wait if active.is_none() && Record::read(store) == record => {
                    let _ = changes.changed().await;
                }
                Step::Wait => {}
                Step::Restart => record.restart(active.as_ref(), Timestamp::now().as_second()),
                Step::Abandon(run) => {
                    let error = "the member stopped or lost the leadership during the backup".to_owned();
                    self.finish(&mut record, Run { error, ..*run }).await;
                }
                Step::Start => {
                    let started = Timestamp::now();
                    let member = self.member.clone();
                    let run = Run { member, started: started.as_second(), ticket, ..Run::default() };
                    record.running = Some(run.clone());
                    self.save(&record).await;
                    let run = tokio::select! {
                        run = self.back_up(run.clone(), &record, &settings, started) => run,
                        name = self.destination_changed(&settings) => {
                            Run { error: format!("it was cancelled, because {name} has changed"), ..run }
                        }
                    };
                    self.finish(&mut record, run).await;
                }
            }
            self.save(&record).await;
        }
    }

    /// Returns the setting's name. A run that is stuck on the old destination must not hold up the new one.
    async fn destination_changed(&self, before: &Settings) -> &'static str {
        let store = self.source.ops.store();
        let mut changes = store.watch_system();
        loop {
            let now = settings::read(store);
            if now.get(&BACKUP_DESTINATION) != before.get(&BACKUP_DESTINATION) {
                return BACKUP_DESTINATION.name;
            }
            if now.get(&BACKUP_S3_ENDPOINT) != before.get(&BACKUP_S3_ENDPOINT) {
                return BACKUP_S3_ENDPOINT.name;
            }
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    async fn save(&self, record: &Record) {
        if Record::read(self.source.ops.store()) == *record {
            return;
        }
        let Ok(op) = record.to_op() else { return };
        let command = Command::new(now_millis(), vec![op]);
        if let Err(error) = self.source.ops.backend().propose(command).await {
            tracing::debug!(%error, "cannot store the state of scheduled backups; will retry");
        }
    }

    async fn finish(&self, record: &mut Record, mut run: Run) {
        run.error.truncate(run.error.floor_char_boundary(MAX_ERROR_BYTES));
        if run.error.is_empty() {
            tracing::info!(path = run.path, bytes = run.bytes, volumes = run.volumes, "wrote a scheduled backup");
            for namespace in run.report.iter().flat_map(|report| &report.unsynchronized_namespaces) {
                let message = format!(
                    "The volumes of Namespace {namespace} were copied at different instants; upgrade their nodes"
                );
                self.record_warning("BackupNotSynchronized", &message).await;
            }
        } else {
            tracing::error!(member = run.member, error = run.error, "a scheduled backup failed");
            let message = format!("The scheduled backup on member {} failed: {}", run.member, run.error);
            self.record_warning("BackupFailed", &message).await;
        }
        record.finish(run, Timestamp::now().as_second());
    }

    pub(super) async fn record_warning(&self, reason: &str, message: &str) {
        let time = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let event = json!({
            "apiVersion": "v1", "kind": "Event",
            "metadata": {"generateName": format!("{COMPONENT}-"), "namespace": NAMESPACE},
            "involvedObject": {"apiVersion": "v1", "kind": "Namespace", "namespace": NAMESPACE, "name": NAMESPACE},
            "type": "Warning", "reason": reason, "message": message,
            "source": {"component": COMPONENT}, "count": 1, "firstTimestamp": time, "lastTimestamp": time,
        });
        let (caller, target) = (Caller::System(COMPONENT), Target::new(Resource::Event, NAMESPACE, ""));
        let (json, options) = (event.to_string(), WriteOptions::default());
        if let Err(error) =
            self.source.ops.write(Call::new(&caller, &target, &options), WriteRequest::create(json.as_bytes())).await
        {
            tracing::warn!(%error, reason, "cannot record the Event of a backup");
        }
    }

    /// With a copy in S3, a failure of either destination still leaves a backup in the other.
    async fn back_up(&self, run: Run, record: &Record, settings: &Settings, started: Timestamp) -> Run {
        let primary = self.write(settings.get(&BACKUP_DESTINATION), record, settings, started).await;
        match (primary, settings.get(&BACKUP_S3_COPY)) {
            (Ok(written), _) => self.distribute(run, written, record, settings).await,
            (Err(error), Some(prefix)) if error.is::<WriteError>() => {
                let mut run = conclude(run, self.write(BackupDestination::S3(prefix), record, settings, started).await);
                add_error(&mut run, &error.to_string());
                run
            }
            (failed, _) => conclude(run, failed),
        }
    }

    /// Makes the copies of a file. A run that lacks one of them fails.
    async fn distribute(&self, mut run: Run, written: Written, record: &Record, settings: &Settings) -> Run {
        let mut errors = Vec::new();
        if settings.get(&BACKUP_DESTINATION) == BackupDestination::Auto {
            match self.copy_to_member(&written, settings.get(&BACKUP_STALL_TIMEOUT)).await {
                Ok(copy) => run.member_copy = copy,
                Err(error) => errors.push(error.to_string()),
            }
        }
        if let BackupDestination::Directory(directory) = settings.get(&BACKUP_DESTINATION) {
            let comparing = self.is_on_data_disk(directory);
            run.shares_data_disk =
                tokio::time::timeout(settings.get(&BACKUP_STALL_TIMEOUT), comparing).await == Ok(true);
        }
        if let Some(prefix) = settings.get(&BACKUP_S3_COPY) {
            match self.copy(&written, &prefix, record, settings).await {
                Ok(url) => run.copy = Some(url),
                Err(error) => errors.push(format!("it is on disk, but not in {prefix}: {error:#}")),
            }
        }
        let mut run = conclude(run, Ok(written));
        for error in errors {
            add_error(&mut run, &error);
        }
        run
    }

    async fn is_on_data_disk(&self, directory: PathBuf) -> bool {
        match tokio::try_join!(tokio::fs::metadata(directory), tokio::fs::metadata(&self.data_dir)) {
            Ok((backups, data)) => backups.dev() == data.dev(),
            Err(_) => false,
        }
    }

    async fn write(
        &self,
        place: BackupDestination,
        record: &Record,
        settings: &Settings,
        started: Timestamp,
    ) -> anyhow::Result<Written> {
        let job = Job {
            passphrase: secrets::passphrase(&self.source.ops, settings)?,
            destination: self.open(place, settings).await?,
            names: self.names(),
            cost: Cost::DEFAULT,
            started,
            keep: settings.get(&BACKUP_RETENTION),
            expiry: self.active_retention(record),
            watchdog: Watchdog::default(),
            with_volumes: settings.get(&BACKUP_VOLUMES),
            // One dead node must not stop the backups of everything else.
            skip_unavailable: true,
            room_bytes: None,
        };
        let _cancel = job.destination.cancel_on_drop();
        let stall_timeout = settings.get(&BACKUP_STALL_TIMEOUT);
        match self.write_and_prune(job.clone(), record, stall_timeout).await {
            // The volumes were larger than estimated, or the destination's room is unknown. The objects may still fit.
            Err(error) if job.with_volumes && WriteError::io_cause(&error).is_some_and(is_lack_of_space) => {
                tracing::warn!(%error, "the volumes do not fit; saving the objects");
                // A repository may still hold snapshots under the first name.
                let started = started + SignedDuration::from_secs(1);
                self.write_and_prune(Job { started, room_bytes: Some(0), ..job }, record, stall_timeout).await
            }
            result => result,
        }
    }

    async fn write_and_prune(&self, job: Job, record: &Record, stall_timeout: Duration) -> anyhow::Result<Written> {
        let destination = job.destination.clone();
        let started = job.started;
        match self.write_job(job, stall_timeout).await {
            Ok(mut written) => {
                self.prune(destination, &written.name, written.verified.take(), record).await;
                Ok(written)
            }
            Err(error) => Err(self.clean_up(destination, started, error, record).await?),
        }
    }

    async fn write_job(&self, job: Job, stall_timeout: Duration) -> anyhow::Result<Written> {
        // S3 cannot rename an object that turns out to be incomplete. A dead node fails this attempt before any freeze.
        if matches!(job.destination, Destination::S3 { .. }) {
            match self.attempt(Job { skip_unavailable: false, ..job.clone() }, stall_timeout).await {
                Err(error) if matches!(error.downcast_ref(), Some(BackupError::VolumesUnavailable(_))) => {}
                result => return result,
            }
        }
        self.attempt(job, stall_timeout).await
    }

    /// Uploads a file, and returns its URL. No Pod is frozen meanwhile.
    async fn copy(&self, file: &Written, prefix: &Url, record: &Record, settings: &Settings) -> anyhow::Result<String> {
        let bucket = self.bucket(prefix, settings).await?;
        let _cancel = bucket.cancel_on_drop();
        let destination = Destination::S3 { bucket: bucket.clone(), prefix: prefix.clone() };
        let (path, url) = (PathBuf::from(&file.path), prefix.join(&file.name));
        tokio::task::spawn_blocking(move || upload_file(&path, &bucket, &url)).await??;
        let url = destination.path_of(&file.name);
        self.prune(destination, &file.name, None, record).await;
        Ok(url)
    }

    /// The setting may have been raised during the run.
    fn current_retention(&self, record: &Record) -> Retention {
        let store = self.source.ops.store();
        record.retention(store, &settings::read(store))
    }

    /// `None` while no backup may be deleted.
    pub(super) fn active_retention(&self, record: &Record) -> Option<Retention> {
        let retention = self.current_retention(record);
        if retention.is_off() || self.retention_pause().is_some() { None } else { Some(retention) }
    }

    /// Otherwise a backup that did not fit would block those that do. Returns `failure`.
    async fn clean_up(
        &self,
        destination: Destination,
        started: Timestamp,
        failure: anyhow::Error,
        record: &Record,
    ) -> anyhow::Result<anyhow::Error> {
        let Some(retention) = self.active_retention(record) else { return Ok(failure) };
        let names = self.names();
        let cleaning = tokio::task::spawn_blocking(move || {
            let cause = WriteError::io_cause(&failure);
            if let Err(error) = destination.clean_up(&names, started, cause, retention) {
                tracing::warn!(%error, "cannot delete the data of a failed backup");
            }
            failure
        });
        Ok(cleaning.await?)
    }

    pub(super) async fn prune(
        &self,
        destination: Destination,
        written: &str,
        verified: Option<Verified>,
        record: &Record,
    ) {
        let retention = self.current_retention(record);
        if retention.is_off() {
            return;
        }
        if let Some(why) = self.retention_pause() {
            return self.record_warning("BackupRetentionPaused", &format!("Keeping old backups: {why}")).await;
        }
        let names = self.names();
        let written = written.to_owned();
        let prune = move || destination.prune(&names, &written, verified.as_ref(), retention);
        let pruned = tokio::task::spawn_blocking(prune).await;
        if let Err(error) = pruned.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(%error, "cannot delete old backups");
            self.record_warning("BackupRetentionFailed", &format!("Cannot delete old backups: {error}")).await;
        }
    }

    pub(super) async fn open(&self, place: BackupDestination, settings: &Settings) -> anyhow::Result<Destination> {
        Ok(match place {
            BackupDestination::S3(prefix) => Destination::S3 { bucket: self.bucket(&prefix, settings).await?, prefix },
            BackupDestination::Restic(location) => {
                let mut repository = secrets::repository(&self.source.ops, settings, &location)?;
                let cache = self.data_dir.join(RESTIC_CACHE);
                repository.set_variable("RESTIC_CACHE_DIR", &cache.to_string_lossy());
                repository.set_state_directory(cache.join(RESTIC_STATE));
                repository.set_stall_timeout(settings.get(&BACKUP_STALL_TIMEOUT));
                Destination::Restic { repository, location }
            }
            BackupDestination::Directory(path) => Destination::Directory(Directory { path, is_default: false }),
            _ => Destination::Directory(self.default_directory()),
        })
    }

    pub(super) fn default_directory(&self) -> Directory {
        Directory { path: self.data_dir.join(DEFAULT_DIRECTORY), is_default: true }
    }

    async fn bucket(&self, prefix: &Url, settings: &Settings) -> anyhow::Result<Bucket> {
        let (config, name) = (secrets::s3_config(&self.source.ops, settings)?, prefix.bucket().to_owned());
        // It reads the system's certificates.
        Ok(tokio::task::spawn_blocking(move || Bucket::new(&config, &name)).await??)
    }

    async fn attempt(&self, job: Job, stall_timeout: Duration) -> anyhow::Result<Written> {
        let destination = job.destination.to_string();
        let watchdog = job.watchdog.clone();
        tokio::select! {
            written = self.stream(job) => written,
            error = watchdog.expired(stall_timeout) => Err(WriteError { destination, error: error.into() }.into()),
        }
    }

    async fn stream(&self, job: Job) -> anyhow::Result<Written> {
        let destination = job.destination.to_string();
        let mut request = CreateBackupRequest {
            stale: false,
            volumes: job.with_volumes,
            skip_unavailable: job.skip_unavailable,
            room_bytes: job.room_bytes,
            // A snapshot in a repository must stay an archive that tar can unpack.
            passes: !matches!(job.destination, Destination::Restic { .. }),
        };
        let (sender, parts) = mpsc::channel(2);
        let (ready, is_ready) = oneshot::channel();
        let writing = tokio::task::spawn_blocking(move || job.write(Input { ready, parts }));
        let produced = async {
            let measured = is_ready.await?;
            request.room_bytes = request.room_bytes.or(measured);
            let snapshot = self.source.snapshot(request).await?;
            let requester = Requester::internal(COMPONENT, self.auditor.clone());
            self.source.send(snapshot, request, requester, sender).await.map_err(anyhow::Error::from)
        };
        let produced = produced.await;
        match writing.await? {
            Ok(written) => Ok(Written { report: produced.ok(), ..written }),
            Err(error @ trellis_backup::format::Error::Incomplete) => Err(produced.err().unwrap_or(error.into())),
            Err(error) => Err(WriteError { destination, error }.into()),
        }
    }
}

fn conclude(mut run: Run, result: anyhow::Result<Written>) -> Run {
    match result {
        Ok(written) => {
            run.volumes = written.volumes();
            let Written { path, bytes, contents, report, .. } = written;
            run.report = report;
            if let Some(report) = &mut run.report {
                report.check_instants(
                    contents.volumes.iter().flatten().filter_map(trellis_backup::format::Volume::separate_claim),
                );
            }
            run.path = path;
            run.bytes = bytes;
            run.omitted = contents.volumes.as_deref().and_then(Omitted::of);
            run.error = unavailable(&contents).map(|why| format!("it is incomplete: {why}")).unwrap_or_default();
        }
        Err(error) => run.error = format!("{error:#}"),
    }
    run
}

fn add_error(run: &mut Run, error: &str) {
    if !run.error.is_empty() {
        run.error.push_str("; also, ");
    }
    run.error.push_str(error);
}

fn advice(error: &trellis_backup::format::Error) -> &'static str {
    let trellis_backup::format::Error::Io(error) = error else { return "" };
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => {
            "; the directory must be writable for the user trellis, and listed in ReadWritePaths= of \
             trellis-control-plane.service"
        }
        _ => "",
    }
}
