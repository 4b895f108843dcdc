//! The NodeTrash gRPC service.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::mpsc::{self, Sender};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use trellis_proto::api::node_trash_server::NodeTrash;
use trellis_proto::api::trash_entry::Reason;
use trellis_proto::api::{
    self, ListNodeTrashReply, ListNodeTrashRequest, NodeTrashRequest, PurgeTrashReply, StageTrashReply,
    StageTrashRequest, TrashedVolumeSpec, VolumeChunk,
};
use trellis_proto::trash::{Attachment as _, TrashGaps};

use super::Service;
use crate::store::{Removal, Store, StoreError, TrashEntry, TrashReason};
use crate::transfer::chunks::{self, ChunkWriter};
use crate::transfer::context::Context;
use crate::transfer::error::{TransferError, blocking};
use crate::transfer::gate::Key;
use crate::transfer::restore::Job;
use crate::transfer::write::STALL_TIMEOUT;
use crate::transfer::{archive, trash};

/// A purge replies after this time even if files are left. Its entry is out of the trash from the start.
const PURGE_WAIT: Duration = Duration::from_secs(10);
/// Keeps a node's list below gRPC's limit on messages.
const MAX_LISTED: usize = 2048;

#[tonic::async_trait]
impl NodeTrash for Service {
    type ReadStream = BoxStream<'static, Result<VolumeChunk, Status>>;

    async fn list(&self, request: Request<ListNodeTrashRequest>) -> Result<Response<ListNodeTrashReply>, Status> {
        let (ctx, namespace) = (Arc::clone(&self.ctx), request.into_inner().namespace);
        let work = async { blocking(move || Ok(list(&ctx, &namespace))).await };
        self.start("list the trash".to_owned(), work)?.await
    }

    async fn stage(&self, request: Request<StageTrashRequest>) -> Result<Response<StageTrashReply>, Status> {
        let StageTrashRequest { id, target } = request.into_inner();
        let (what, job) = self.job("undelete into", &target.unwrap_or_default()).await?;
        Ok(Response::new(StageTrashReply { staged: self.start(what, stage(job, id))?.await? }))
    }

    async fn read(&self, request: Request<NodeTrashRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let (ctx, id) = (Arc::clone(&self.ctx), request.into_inner().id);
        let (out, chunks) = mpsc::channel(2);
        let what = format!("read trash entry {id:?}");
        let produce = move |chunks: &Sender<VolumeChunk>| pack(&ctx, &id, chunks);
        let work = async move { chunks::relay(produce, &out, STALL_TIMEOUT, std::future::pending()).await };
        let failure = stream::once(self.start(what, work)?).filter_map(|result| async { result.err().map(Err) });
        Ok(Response::new(ReceiverStream::new(chunks).map(Ok).chain(failure).boxed()))
    }

    async fn purge(&self, request: Request<NodeTrashRequest>) -> Result<Response<PurgeTrashReply>, Status> {
        let (ctx, id) = (Arc::clone(&self.ctx), request.into_inner().id);
        self.start(format!("purge trash entry {id:?}"), purge(ctx, id))?.await?;
        Ok(Response::new(PurgeTrashReply {}))
    }
}

fn list(ctx: &Context, namespace: &str) -> Response<ListNodeTrashReply> {
    let (mut entries, mut gaps) = all_entries(ctx);
    entries.retain(|entry| namespace.is_empty() || entry.record.namespace == namespace);
    entries.sort_by_key(|entry| Reverse(entry.record.deleted_at_millis));
    gaps.omitted = entries.len().saturating_sub(MAX_LISTED) as u64;
    let entries = entries.iter().take(MAX_LISTED).map(|entry| describe(ctx, entry)).collect();
    let mut reply = Response::new(ListNodeTrashReply { entries });
    gaps.attach(reply.metadata_mut());
    reply
}

async fn stage(job: Job, id: String) -> Result<bool, TransferError> {
    let _lock = job.ctx.gate.lock([Key::volume(&job.volume.object)].into()).await?;
    blocking(move || match job.volume.location.replacement()? {
        Some(earlier) if earlier.owner == job.owner => Ok(true),
        // That of a cancelled restore is released within seconds.
        Some(_) => Err(TransferError::Busy),
        None => {
            let entry = find(&job.ctx, &id)?.ok_or(TransferError::NotInTrash)?;
            Ok(entry.stage_for(&job.volume.location, &job.owner)?)
        }
    })
    .await
}

fn pack(ctx: &Context, id: &str, chunks: &Sender<VolumeChunk>) -> Result<(), TransferError> {
    let entry = find(ctx, id)?.ok_or(TransferError::NotInTrash)?;
    let contents = entry.open()?;
    let mut writer = ChunkWriter::new(&entry.record.volume, chunks);
    let summary = archive::pack(&contents.root(), contents.layout(), &mut writer)?;
    drop(contents);
    chunks.blocking_send(writer.finish(summary)?).map_err(|_| TransferError::Disconnected)
}

/// Succeeds if the entry is gone already.
async fn purge(ctx: Arc<Context>, id: String) -> Result<(), TransferError> {
    let data = blocking(move || {
        let Some(entry) = find(&ctx, &id)? else { return Ok(None) };
        match entry.take(Removal::Purged)? {
            None if entry.is_in_use() => Err(TransferError::BeingUndeleted),
            data => Ok(data),
        }
    });
    let Some(data) = data.await? else { return Ok(()) };
    tokio::time::timeout(PURGE_WAIT, blocking(move || Ok(data.dispose()?))).await.unwrap_or(Ok(()))
}

/// Includes those that an undelete has staged, so that it can be repeated.
fn all_entries(ctx: &Context) -> (Vec<TrashEntry>, TrashGaps) {
    let read = |disk: Store| Ok::<_, StoreError>([disk.trash_entries()?, disk.staged_trash_entries()?]);
    let (mut entries, mut gaps) = (Vec::new(), TrashGaps::default());
    for disk in Store::new(&ctx.data_dir).all_disks() {
        match disk.and_then(read) {
            Ok(found) => entries.extend(found.into_iter().flatten()),
            Err(error) => gaps.add_disk(&error.to_string()),
        }
    }
    (entries, gaps)
}

/// `None` only if every disk could be read.
fn find(ctx: &Context, id: &str) -> Result<Option<TrashEntry>, TransferError> {
    let (entries, gaps) = all_entries(ctx);
    match (entries.into_iter().find(|entry| entry.id == id), gaps.unseen_disks()) {
        (None, Some(disks)) => Err(TransferError::TrashUnseen(disks)),
        (entry, _) => Ok(entry),
    }
}

fn describe(ctx: &Context, entry: &TrashEntry) -> api::TrashEntry {
    let record = entry.record.clone();
    let reason = match record.reason {
        TrashReason::Deleted => Reason::Deleted,
        TrashReason::Import => Reason::Import,
        TrashReason::Restore => Reason::Restore,
        TrashReason::Superseded => Reason::Superseded,
    };
    let spec = TrashedVolumeSpec {
        storage_class: record.storage_class,
        access_modes: record.access_modes,
        capacity: record.capacity,
        reclaim_policy: record.reclaim_policy,
        size_limited: entry.image_file().is_some(),
        node_path: entry.node_path().map(|path| path.to_string_lossy().into_owned()).unwrap_or_default(),
    };
    api::TrashEntry {
        id: entry.id.clone(),
        node: ctx.node_name.clone(),
        namespace: record.namespace,
        namespace_uid: record.namespace_uid,
        claim: record.claim,
        claim_uid: record.claim_uid,
        volume: record.volume,
        reason: reason.into(),
        deleted_at_millis: record.deleted_at_millis,
        size_bytes: trash::size_of(entry).bytes,
        spec: Some(spec),
    }
}
