//! Calls to the NodeVolumes service of node agents.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, Stream, StreamExt as _};
use trellis_apiserver::ops::ApiError;
use trellis_base::agents::{AgentError, Breakable, breakable};
use trellis_proto::api::node_volumes_client::NodeVolumesClient;
use trellis_proto::api::{
    DiscardVolumeRequest, MeasureVolumeRequest, ReadVolumesRequest, VolumeChunk, VolumeSummary, VolumeUsage,
    WriteVolumeRequest,
};
use trellis_proto::export::ExportReport;
use trellis_proto::trash::{Attachment as _, LiveCopy, TrashSpace};

use super::{Volume, VolumeError, VolumeOps, placement};

/// What the agent does about Pods that use a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Users {
    Freeze,
    Refuse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    Existence,
    /// Walks the whole volume.
    Size,
}

/// A reply to Measure with its metadata, which older agents do not send.
pub(super) struct Measurement {
    pub usage: VolumeUsage,
    pub available_inodes: Option<u64>,
    pub device: Option<u64>,
    pub submounts: Vec<String>,
    /// `None` if the trash needs nothing of the disk.
    pub trash: Option<TrashSpace>,
    pub live: Option<LiveCopy>,
}

/// The archives that a node sends, one after another.
pub struct Archives {
    chunks: tonic::Streaming<VolumeChunk>,
    node: String,
    lost: BoxFuture<'static, AgentError>,
    _connection: Box<dyn Send>,
}

impl Archives {
    /// For a stream that has ended without an error.
    pub async fn report(mut self) -> ExportReport {
        ExportReport::from_trailers(&mut self.chunks).await
    }
}

impl Stream for Archives {
    type Item = Result<VolumeChunk, VolumeError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = self.chunks.poll_next_unpin(context);
        if next.is_pending() {
            return self.lost.poll_unpin(context).map(|error| Some(Err(error.into())));
        }
        next.map_err(|error| describe(&self.node, error))
    }
}

impl VolumeOps {
    /// A connection of its own. Dropping the guard resets what is being sent on it.
    async fn connect(&self, node: &str) -> Result<(NodeVolumesClient<Breakable>, impl Send + use<>), VolumeError> {
        placement::check_capable(node, self.node(node).as_ref())?;
        self.connect_to_any_release(node).await
    }

    async fn connect_to_any_release(
        &self,
        node: &str,
    ) -> Result<(NodeVolumesClient<Breakable>, impl Send + use<>), VolumeError> {
        let (channel, guard) = breakable(self.agents.of_node_for_bulk(node).await?);
        Ok((NodeVolumesClient::new(channel), guard))
    }

    pub(super) async fn read(&self, node: &str, volumes: &[Volume], users: Users) -> Result<Archives, VolumeError> {
        let volumes = volumes.iter().map(json).collect::<Result<_, _>>()?;
        let request = ReadVolumesRequest { volumes, require_unused: users == Users::Refuse };
        let (mut client, guard) = self.connect(node).await?;
        let reply = self.unless_lost(node, client.read(request)).await?;
        let chunks = reply.map_err(|error| describe(node, error))?.into_inner();
        let lost = self.clone().until_lost(node.to_owned()).fuse().boxed();
        Ok(Archives { chunks, node: node.to_owned(), lost, _connection: Box::new(guard) })
    }

    pub(super) async fn write(
        &self,
        node: &str,
        volume: &Volume,
        live: Option<LiveCopy>,
        header: WriteVolumeRequest,
        rest: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<VolumeSummary, VolumeError> {
        let first = WriteVolumeRequest { volume: json(volume)?, ..header };
        let rest = rest.map(|data| WriteVolumeRequest { data, ..WriteVolumeRequest::default() });
        let messages = stream::once(std::future::ready(first)).chain(rest);
        let (mut client, _guard) = self.connect(node).await?;
        let reply = self.unless_lost(node, client.write(with_proof(messages, live))).await?;
        Ok(reply.map_err(|error| describe(node, error))?.into_inner())
    }

    pub(super) async fn measure(
        &self,
        node: &str,
        volume: &Volume,
        detail: Detail,
    ) -> Result<VolumeUsage, VolumeError> {
        Ok(self.measure_fully(node, volume, detail).await?.usage)
    }

    /// Whether an agent of any release answers a question about the volume, if only with an error.
    pub(super) async fn agent_answers(&self, node: &str, volume: &Volume) -> Result<bool, VolumeError> {
        let request = MeasureVolumeRequest { volume: json(volume)?, skip_size: true };
        let (mut client, _guard) = match self.connect_to_any_release(node).await {
            Err(VolumeError::Api(ApiError::Unreachable(_))) => return Ok(false),
            connected => connected?,
        };
        match client.measure(request).await {
            Ok(_) => Ok(true),
            Err(status) => Ok(!describe(node, status).is_unreachable()),
        }
    }

    pub(super) async fn measure_fully(
        &self,
        node: &str,
        volume: &Volume,
        detail: Detail,
    ) -> Result<Measurement, VolumeError> {
        let request = MeasureVolumeRequest { volume: json(volume)?, skip_size: detail == Detail::Existence };
        let (mut client, _guard) = self.connect(node).await?;
        let reply = self.unless_lost(node, client.measure(request)).await?.map_err(|error| describe(node, error))?;
        let number = |key: &str| reply.metadata().get(key)?.to_str().ok()?.parse::<u64>().ok();
        let trash = TrashSpace::from_metadata(reply.metadata());
        Ok(Measurement {
            trash: trash.filter(|trash| trash.entries > 0 || self.local_trash_policy().enabled),
            live: LiveCopy::from_metadata(reply.metadata()),
            available_inodes: number(trellis_proto::AVAILABLE_INODES_METADATA),
            device: number(trellis_proto::DEVICE_METADATA),
            submounts: ExportReport::from_metadata(reply.metadata()).unwrap_or_default().skipped_mount_points,
            usage: reply.into_inner(),
        })
    }

    /// Removes the copy on `node`, unless it was installed after this version of the volume.
    pub(super) async fn discard(&self, node: &str, volume: &Volume, live: Option<LiveCopy>) -> Result<(), VolumeError> {
        let request = DiscardVolumeRequest { volume: json(volume)?, fence: volume.revision };
        let (mut client, _guard) = self.connect(node).await?;
        let reply = self.unless_lost(node, client.discard(with_proof(request, live))).await?;
        reply.map(drop).map_err(|error| describe(node, error))
    }
}

/// Without `live`, the node moves its stale copy to the trash.
pub(super) fn with_proof<T>(message: T, live: Option<LiveCopy>) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(live) = live {
        live.attach(request.metadata_mut());
    }
    request
}

pub(super) fn json(volume: &Volume) -> Result<Bytes, VolumeError> {
    let mut object = volume.object.clone();
    object.metadata.managed_fields = None;
    // The source of a move records it, to recognize the target's copy by its fence.
    object.metadata.resource_version = Some(volume.revision.to_string());
    serde_json::to_vec(&object).map(Bytes::from).map_err(|error| ApiError::Internal(error.to_string()).into())
}

pub(super) fn describe(node: &str, error: tonic::Status) -> VolumeError {
    AgentError::of_transfer(node, error).into()
}
