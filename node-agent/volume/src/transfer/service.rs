//! The NodeVolumes gRPC service.

mod captures;
mod moves;
mod restores;
mod trash;

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};
use trellis_model::storage;
use trellis_proto::api::node_volumes_server::NodeVolumes;
use trellis_proto::api::{
    DiscardVolumeReply, DiscardVolumeRequest, MeasureVolumeRequest, ReadVolumesRequest, VolumeChunk, VolumeSummary,
    VolumeUsage, WriteVolumeRequest,
};
use trellis_proto::trash::{Attachment as _, LiveCopy};

use super::archive::{self, ArchiveError, Summary};
use super::context::Context;
use super::disk::{self, Recall};
use super::error::{TransferError, blocking};
use super::fence::Fence;
use super::read::{self, Users};
use super::trash::room::{self, Replaced};
use super::volume::Volume;
use super::{capture, space, write};
use crate::csi::Access;
use crate::store::StoreError;

/// Each holds a blocking thread and a few MB.
const MAX_OPERATIONS: usize = 16;

/// Serves NodeVolumes, NodeCaptures, NodeMoves, NodeRestores and NodeTrash.
#[derive(Clone)]
pub struct Service {
    ctx: Arc<Context>,
    slots: Arc<Semaphore>,
}

impl Service {
    /// Its clones share one limit on concurrent operations.
    pub fn new(ctx: Arc<Context>) -> Self {
        Self { ctx, slots: Arc::new(Semaphore::new(MAX_OPERATIONS)) }
    }

    fn slot(&self) -> Result<OwnedSemaphorePermit, Status> {
        Arc::clone(&self.slots).try_acquire_owned().map_err(|_| {
            let node = &self.ctx.node_name;
            Status::resource_exhausted(format!("node {node} is at its limit of {MAX_OPERATIONS} volume operations"))
        })
    }

    fn decode(&self, json: &[u8]) -> Result<Volume, Status> {
        Volume::decode(&self.ctx, json).map_err(|error| Status::invalid_argument(error.to_string()))
    }

    /// Like [`Self::decode`], and mounts a CSI volume. ABORTED means that its attachment is not finished.
    async fn open(&self, json: &[u8], access: Access) -> Result<Volume, Status> {
        Volume::open(&self.ctx, json, access).await.map_err(|error| {
            let TransferError::Csi(cause) = &error else { return Status::invalid_argument(error.to_string()) };
            let code = if cause.is_attaching() { Code::Aborted } else { Code::FailedPrecondition };
            let message = format!("cannot mount the volume on node {}: {cause}", self.ctx.node_name);
            trellis_proto::status::with_details(code, message, "Conflict", Vec::new())
        })
    }

    async fn open_for_reading(&self, volumes: &[Bytes]) -> Result<Vec<Volume>, Status> {
        let mut opened = Vec::new();
        for json in volumes {
            opened.push(self.open(json, Access::Read).await?);
        }
        Ok(opened)
    }

    /// Starts an operation that runs to its end even if the caller goes away.
    fn start<T, F>(&self, what: String, work: F) -> Result<impl Future<Output = Result<T, Status>> + use<T, F>, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, TransferError>> + Send + 'static,
    {
        let slot = self.slot()?;
        let prefix = format!("cannot {what} on node {}", self.ctx.node_name);
        let task = tokio::spawn(async move {
            let result = work.await;
            drop(slot);
            result
        });
        Ok(async move { task.await.unwrap_or(Err(TransferError::Stopping)).map_err(|error| status(&prefix, &error)) })
    }
}

#[tonic::async_trait]
impl NodeVolumes for Service {
    type ReadStream = BoxStream<'static, Result<VolumeChunk, Status>>;

    async fn read(&self, request: Request<ReadVolumesRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let request = request.into_inner();
        let volumes = self.open_for_reading(&request.volumes).await?;
        let what = format!("read volume {}", volumes.iter().map(Volume::name).collect::<Vec<_>>().join(", "));
        let policy = if request.require_unused { Users::Refuse } else { Users::Freeze };
        let (out, chunks) = mpsc::channel(2);
        let recall = Recall::of(&volumes);
        let work = read::read(Arc::clone(&self.ctx), volumes, policy, out);
        let result = self.start(what, disk::unless_recalled(recall, work))?;
        let trailers = stream::once(async { Err(result.await?.to_trailers()) });
        Ok(Response::new(ReceiverStream::new(chunks).map(Ok).chain(trailers).boxed()))
    }

    async fn write(&self, request: Request<Streaming<WriteVolumeRequest>>) -> Result<Response<VolumeSummary>, Status> {
        let live = LiveCopy::from_metadata(request.metadata());
        let mut messages = request.into_inner();
        let first = messages.message().await?.unwrap_or_default();
        let volume = self.open(&first.volume, Access::Write).await?;
        let what = format!("write volume {}", volume.name());
        if let Some(lent) = volume.disk.clone() {
            let archive = stream::iter([Ok(first.data)]).chain(messages.map_ok(|message| message.data));
            let work = disk::import(Arc::clone(&self.ctx), volume, lent, first.replace, archive);
            return Ok(Response::new(self.start(what, work)?.await?.into()));
        }
        let work = write::write(Arc::clone(&self.ctx), volume, live, write::Format::Archive, first, messages);
        let summary = self.start(what, work)?.await?;
        Ok(Response::new(summary.into()))
    }

    async fn measure(&self, request: Request<MeasureVolumeRequest>) -> Result<Response<VolumeUsage>, Status> {
        let request = request.into_inner();
        let (ctx, volume) = (Arc::clone(&self.ctx), self.open(&request.volume, Access::Read).await?);
        let what = format!("measure volume {}", volume.name());
        let work = async move { blocking(move || measure(&ctx, &volume, request.skip_size)).await };
        self.start(what, work)?.await
    }

    async fn discard(&self, request: Request<DiscardVolumeRequest>) -> Result<Response<DiscardVolumeReply>, Status> {
        let live = LiveCopy::from_metadata(request.metadata());
        let request = request.into_inner();
        let volume = self.decode(&request.volume)?;
        let what = format!("delete the copy of volume {}", volume.name());
        self.start(what, write::discard(Arc::clone(&self.ctx), volume, live, request.fence))?.await?;
        Ok(Response::new(DiscardVolumeReply {}))
    }
}

pub(super) fn measure(ctx: &Context, volume: &Volume, skip_size: bool) -> Result<Response<VolumeUsage>, TransferError> {
    let exists = volume.location.exists();
    let is_new_here = storage::provisioned_on(&volume.object) == Some(&ctx.node_name)
        && storage::directory_state(&volume.object).is_empty();
    // Whoever only asks for existence may be giving up a broken disk.
    if !skip_size && !is_new_here {
        volume.location.check_disk()?;
    }
    let contents = (exists && !skip_size).then(|| volume.location.contents()).transpose()?;
    let size = contents.as_ref().map(|contents| archive::measure(&contents.root)).transpose()?.unwrap_or_default();
    let file_system = if volume.disk.is_some() { volume.location.path() } else { volume.location.file_system() };
    let space = space::available(ctx, file_system)?;
    let mut reply = Response::new(VolumeUsage {
        node: ctx.node_name.clone(),
        exists,
        used_bytes: size.allocated_bytes,
        entries: size.entries,
        available_bytes: space.bytes,
        pods: volume.users(ctx)?.into_iter().map(|pod| pod.name).collect(),
    });
    if let Some(inodes) = space.inodes {
        reply.metadata_mut().insert(trellis_proto::AVAILABLE_INODES_METADATA, inodes.into());
    }
    reply.metadata_mut().insert(trellis_proto::DEVICE_METADATA, space.device.into());
    // The member knows whether the trash is on.
    if room::needs_margin(ctx, &volume.location, Replaced::Kept) {
        room::describe(ctx, volume.location.file_system())?.attach(reply.metadata_mut());
    }
    if exists && let Ok(revision) = Fence::new(&ctx.data_dir, &volume.object).installed_at() {
        LiveCopy::installed_at(revision).attach(reply.metadata_mut());
    }
    capture::report_mounts(ctx, contents.iter()).attach(reply.metadata_mut());
    Ok(reply)
}

impl From<Summary> for VolumeSummary {
    fn from(Summary { archive_bytes, entries, tree_digest }: Summary) -> Self {
        Self { archive_bytes, entries, tree_digest }
    }
}

fn status(prefix: &str, error: &TransferError) -> Status {
    let (code, reason) = match error {
        TransferError::Store(StoreError::Missing(_)) | TransferError::NotStaged | TransferError::NotInTrash => {
            (Code::NotFound, "NotFound")
        }
        TransferError::Archive(ArchiveError::File { .. } | ArchiveError::Spool(_))
        | TransferError::Store(_)
        | TransferError::MoveDoesNotFit(_)
        | TransferError::Kernel(_)
        | TransferError::Freeze { .. }
        | TransferError::File(_) => (Code::Internal, "InternalError"),
        TransferError::Stalled(_)
        | TransferError::StalledWhileFrozen(_)
        | TransferError::Disconnected
        | TransferError::Stopping
        | TransferError::TrashUnseen(_)
        | TransferError::TrashPolicy(_) => (Code::FailedPrecondition, "ServiceUnavailable"),
        TransferError::BadRequest(_) | TransferError::Archive(_) => (Code::InvalidArgument, "BadRequest"),
        _ => (Code::FailedPrecondition, "Conflict"),
    };
    let message = format!("{prefix}: {error}");
    tracing::warn!("{message}");
    let mut status = trellis_proto::status::with_details(code, message, reason, Vec::new());
    if error.is_disk_full() {
        status = trellis_proto::status::with_subreason(&status, trellis_proto::api::Subreason::DiskFull);
    }
    if let TransferError::TrashNeedsRoom { trash, .. } = error {
        trash.attach(status.metadata_mut());
    }
    status
}
