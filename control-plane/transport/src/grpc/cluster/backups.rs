//! The Backups, ScheduledBackups and BackupCopies services.

use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::ApiError;
use trellis_apiserver::settings;
use trellis_proto::api::backup_copies_server::BackupCopies;
use trellis_proto::api::scheduled_backups_server::ScheduledBackups;
use trellis_proto::api::{self, backups_server::Backups};
use trellis_proto::identity::Identity;
use trellis_storage::backup::Requester;
use trellis_storage::backup::copies::StoreError;
use trellis_storage::backup::schedule::{Active, Omitted, Record, Run};
use trellis_storage::backup::scheduled::Scheduler;

use super::{ClusterService, backup_source};
use crate::grpc::status::{backup_status, status};
use crate::limits::forbidden;

#[trellis_grpc_service::implement]
impl Backups for ClusterService {
    type CreateStream = BoxStream<'static, Result<api::BackupPart, Status>>;

    async fn create(&self, request: Request<api::CreateBackupRequest>) -> Result<Response<Self::CreateStream>, Status> {
        let call = self.admin_call(&request, "making a backup")?;
        let slot = self.backup_slot()?;
        let (request, source) = (request.into_inner(), backup_source(&self.cluster));
        let snapshot = source.snapshot(request).await.map_err(status)?;
        tracing::info!(caller = call.name, revision = snapshot.manifest.revision, request.volumes, "sending a backup");
        let requester = Requester::client(Caller::Peer(Identity::Admin(call.name.clone())));
        let (sender, parts) = mpsc::channel(2);
        let sending = tokio::spawn(async move {
            let _held = (call, slot);
            let client = sender.clone();
            let sent = tokio::select! {
                sent = source.send(snapshot, request, requester, sender) => sent.map_err(backup_status),
                () = client.closed() => Err(Status::cancelled("the client disconnected")),
            };
            sent.inspect_err(|error| tracing::warn!(error = error.message(), "a backup was not completed"))
        });
        let parts = ReceiverStream::new(parts).map(|part| Ok(api::BackupPart { part: Some(part) }));
        let trailers = futures::stream::once(async {
            let report = sending.await.map_err(|error| Status::internal(error.to_string()))??;
            Err(report.to_trailers())
        });
        Ok(Response::new(parts.chain(trailers).boxed()))
    }

    async fn get_status(
        &self,
        request: Request<api::GetBackupStatusRequest>,
    ) -> Result<Response<api::BackupStatus>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "reading the status of backups")?;
        self.cluster.ops().backend().read_barrier().await.map_err(status)?;
        let record = Record::read(self.cluster.ops().store());
        let settings = settings::read(self.cluster.ops().store());
        let active = Active::of(&settings);
        let report = record.failure.iter().chain(&record.last_success).find_map(|run| run.report.clone());
        let mut reply = Response::new(api::BackupStatus {
            only_on_data_disk: record.is_only_on_data_disk(&settings, self.cluster.voter_count()),
            next_unix_seconds: active.as_ref().and_then(|active| record.next_run(active)).unwrap_or_default(),
            schedule: active.map(|active| active.text).unwrap_or_default(),
            running: record.running.map(describe),
            last_success: record.last_success.map(describe),
            failure: record.failure.map(describe),
        });
        if let Some(report) = report {
            report.attach(reply.metadata_mut());
        }
        Ok(reply)
    }
}

/// The ScheduledBackups and BackupCopies services.
#[derive(Clone)]
pub struct ScheduledBackupsService {
    cluster: ClusterService,
    scheduler: Scheduler,
}

impl ScheduledBackupsService {
    /// On this member.
    pub fn new(cluster: ClusterService, scheduler: Scheduler) -> Self {
        Self { cluster, scheduler }
    }
}

#[trellis_grpc_service::implement]
impl ScheduledBackups for ScheduledBackupsService {
    async fn trigger(
        &self,
        request: Request<api::TriggerBackupRequest>,
    ) -> Result<Response<api::BackupTicket>, Status> {
        let call = self.cluster.admin_call(&request, "starting a scheduled backup")?;
        let number = self.scheduler.trigger().await.map_err(status)?;
        tracing::info!(caller = call.name, "requested a scheduled backup");
        Ok(Response::new(api::BackupTicket { number }))
    }

    async fn get_result(&self, request: Request<api::BackupTicket>) -> Result<Response<api::BackupResult>, Status> {
        let (_, _permit) = self.cluster.limits.trusted(&request, "reading the status of backups")?;
        let backend = self.scheduler.source.ops.backend();
        backend.read_barrier().await.map_err(status)?;
        let run = Record::read(backend.store()).result_of(request.get_ref().number).cloned();
        let copy = run.as_ref().and_then(|run| run.copy.clone()).unwrap_or_default();
        Ok(Response::new(api::BackupResult { run: run.map(describe), copy }))
    }

    async fn list(&self, request: Request<api::ListBackupsRequest>) -> Result<Response<api::ListBackupsReply>, Status> {
        let (_, _permit) = self.cluster.limits.trusted(&request, "listing backups")?;
        Ok(Response::new(self.scheduler.list(request.into_inner()).await))
    }
}

#[trellis_grpc_service::implement]
impl BackupCopies for ScheduledBackupsService {
    async fn store(
        &self,
        request: Request<Streaming<api::BackupCopyPart>>,
    ) -> Result<Response<api::StoreBackupCopyReply>, Status> {
        let (caller, _permit) = self.cluster.limits.call(&request)?;
        // A copy makes older backups expire.
        if !matches!(caller, Caller::Peer(Identity::Member(_))) {
            return Err(forbidden(&caller, "storing the copy of a backup"));
        }
        let path = self.scheduler.store_copy(request.into_inner()).await.map_err(|error| match error {
            StoreError::Api(error) => status(error),
            StoreError::Name | StoreError::Length(_) => status(ApiError::BadRequest(error.to_string())),
            StoreError::Io(_) => status(ApiError::Precondition(error.to_string())),
        })?;
        tracing::info!(%caller, path, "stored the copy of a scheduled backup");
        Ok(Response::new(api::StoreBackupCopyReply { path }))
    }
}

fn describe(run: Run) -> api::BackupRun {
    let (copy_member, copy_path) = run.member_copy.map(|copy| (copy.member, copy.path)).unwrap_or_default();
    api::BackupRun {
        member: run.member,
        started_unix_seconds: run.started,
        path: run.path,
        bytes: run.bytes,
        volumes: run.volumes,
        error: run.error,
        copy_member,
        copy_path,
        omitted_count: run.omitted.as_ref().map_or(0, |omitted| omitted.count),
        omitted: run.omitted.map(Omitted::first).unwrap_or_default(),
    }
}
