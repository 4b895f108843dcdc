//! Writes scheduled backups while this member leads. Key derivation, encryption and I/O run on a blocking thread.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use jiff::Timestamp;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use trellis_apiserver::audit::Auditor;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{Target, WriteOptions, now_millis};
use trellis_apiserver::settings;
use trellis_model::Resource;
use trellis_model::backup::NAMESPACE;
use trellis_model::settings::{BACKUP_DESTINATION, BACKUP_RETENTION, BACKUP_VOLUMES, BackupDestination, Settings};
use trellis_proto::api::CreateBackupRequest;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::backup::Contents;
use trellis_s3::Bucket;
use trellis_store::Command;
use trellis_store::raft::Consensus;

use super::destination::{Destination, Input, Job, Written};
use super::directory::Directory;
use super::inventory::explain_unavailable;
use super::retention::Names;
use super::schedule::{Active, Record, Run, Step};
use super::{BackupError, FEATURE_LEVEL, Requester, Source, secrets};
use crate::leader::while_leading;

const POLL: Duration = Duration::from_secs(1);
const DEFAULT_DIRECTORY: &str = "backups";
const COMPONENT: &str = "scheduled-backup";
const MAX_ERROR_BYTES: usize = 1024;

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
        while_leading(&self.source.ops, self.consensus.leadership(), task).await;
    }

    async fn lead(self) {
        // Only this task writes the record during its term. What it cannot store yet, it keeps here.
        let store = self.source.ops.store();
        let mut record = Record::read(store);
        loop {
            tokio::time::sleep(POLL).await;
            if store.feature_level() < FEATURE_LEVEL {
                continue;
            }
            let settings = settings::read(store);
            let active = Active::of(&settings);
            match record.next_step(active.as_ref(), now().as_second()) {
                Step::Wait => {}
                Step::Restart => record.restart(active.as_ref(), now().as_second()),
                Step::Abandon(run) => {
                    let error = "the member stopped or lost the leadership during the backup".to_owned();
                    self.finish(&mut record, Run { error, ..*run }).await;
                }
                Step::Start => {
                    let started = now();
                    let run = Run { member: self.member.clone(), started: started.as_second(), ..Run::default() };
                    record.running = Some(run.clone());
                    self.save(&record).await;
                    let result = self.back_up(&settings, started).await;
                    if let Ok(Written { pruned: Err(error), .. }) = &result {
                        tracing::warn!(%error, "cannot delete old backups");
                        let message = format!("Cannot delete old backups: {error}");
                        self.record_warning("BackupRetentionFailed", &message).await;
                    }
                    self.finish(&mut record, conclude(run, result)).await;
                }
            }
            self.save(&record).await;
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

    async fn finish(&self, record: &mut Record, run: Run) {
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
        record.finish(run, now().as_second());
    }

    async fn record_warning(&self, reason: &str, message: &str) {
        let time = now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let event = json!({
            "apiVersion": "v1", "kind": "Event",
            "metadata": {"generateName": format!("{COMPONENT}-"), "namespace": NAMESPACE},
            "involvedObject": {"apiVersion": "v1", "kind": "Namespace", "namespace": NAMESPACE, "name": NAMESPACE},
            "type": "Warning", "reason": reason, "message": message,
            "source": {"component": COMPONENT}, "count": 1, "firstTimestamp": time, "lastTimestamp": time,
        });
        let (caller, target) = (Caller::System(COMPONENT), Target::new(Resource::Event, NAMESPACE, ""));
        let (json, options) = (event.to_string(), WriteOptions::default());
        if let Err(error) = self.source.ops.create(&caller, &target, json.as_bytes(), &options).await {
            tracing::warn!(%error, reason, "cannot record the Event of a backup");
        }
    }

    async fn back_up(&self, settings: &Settings, started: Timestamp) -> anyhow::Result<Written> {
        let job = Job {
            passphrase: secrets::passphrase(&self.source.ops, settings)?,
            destination: self.destination(settings).await?,
            names: Names::of_cluster(&self.source.first_ca()),
            started,
            with_volumes: settings.get(&BACKUP_VOLUMES),
            // One dead node must not stop the backups of everything else.
            skip_unavailable: true,
            retention: settings.get(&BACKUP_RETENTION),
        };
        let _cancel = job.destination.cancel_on_drop();
        // S3 cannot rename an object that turns out to be incomplete. A dead node fails this attempt before any freeze.
        if matches!(job.destination, Destination::S3 { .. }) {
            match self.attempt(Job { skip_unavailable: false, ..job.clone() }).await {
                Err(error) if matches!(error.downcast_ref(), Some(BackupError::VolumesUnavailable(_))) => {}
                result => return result,
            }
        }
        self.attempt(job).await
    }

    async fn destination(&self, settings: &Settings) -> anyhow::Result<Destination> {
        match settings.get(&BACKUP_DESTINATION) {
            BackupDestination::S3(prefix) => {
                let (config, name) = (secrets::s3_config(&self.source.ops, settings)?, prefix.bucket().to_owned());
                // It reads the system's certificates.
                let bucket = tokio::task::spawn_blocking(move || Bucket::new(&config, &name)).await??;
                Ok(Destination::S3 { bucket, prefix })
            }
            BackupDestination::Directory(path) => Ok(Destination::Directory(Directory { path })),
            _ => Ok(Destination::Directory(Directory { path: self.data_dir.join(DEFAULT_DIRECTORY) })),
        }
    }

    async fn attempt(&self, job: Job) -> anyhow::Result<Written> {
        let destination = job.destination.to_string();
        let request =
            CreateBackupRequest { stale: false, volumes: job.with_volumes, skip_unavailable: job.skip_unavailable };
        let (sender, parts) = mpsc::channel(2);
        let (ready, is_ready) = oneshot::channel();
        let writing = tokio::task::spawn_blocking(move || job.write(Input { ready, parts }));
        let produced = async {
            is_ready.await?;
            let snapshot = self.source.snapshot(request).await?;
            let requester = Requester::internal(COMPONENT, self.auditor.clone());
            self.source.send(snapshot, request, requester, sender).await.map_err(anyhow::Error::from)
        };
        let produced = produced.await;
        match writing.await? {
            Ok(written) => Ok(Written { report: produced.ok(), ..written }),
            Err(error @ trellis_proto::backup::Error::Incomplete) => Err(produced.err().unwrap_or(error.into())),
            Err(error) => Err(anyhow!("cannot write to {destination}: {error}{}", advice(&error))),
        }
    }
}

/// Names the volumes that could not be read, if there are any.
fn unavailable(contents: &Contents) -> Option<String> {
    let volumes = contents.volumes.iter().flatten().filter(|volume| volume.end.state() == State::Unavailable);
    let volumes: Vec<_> = volumes.map(|volume| (&volume.id, &volume.end)).collect();
    (!volumes.is_empty()).then(|| explain_unavailable(&volumes))
}

fn conclude(mut run: Run, result: anyhow::Result<Written>) -> Run {
    match result {
        Ok(Written { path, bytes, contents, report, .. }) => {
            run.report = report;
            if let Some(report) = &mut run.report {
                report.check_instants(contents.volumes.iter().flatten());
            }
            run.path = path;
            run.bytes = bytes;
            run.volumes = contents.volumes.iter().flatten().filter(|volume| volume.is_included()).count() as u64;
            run.error = unavailable(&contents).map(|why| format!("it is incomplete: {why}")).unwrap_or_default();
        }
        Err(error) => run.error = format!("{error:#}"),
    }
    run.error.truncate(run.error.floor_char_boundary(MAX_ERROR_BYTES));
    run
}

fn advice(error: &trellis_proto::backup::Error) -> &'static str {
    let trellis_proto::backup::Error::Io(error) = error else { return "" };
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => {
            "; the directory must be writable for the user trellis, and listed in ReadWritePaths= of \
             trellis-control-plane.service"
        }
        _ => "",
    }
}

fn now() -> Timestamp {
    Timestamp::from_millisecond(i64::try_from(now_millis()).unwrap_or_default()).unwrap_or_default()
}
