//! Calls to the NodeVolumes service of node agents.

use bytes::Bytes;
use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use tonic::Status;
use trellis_apiserver::ops::ApiError;
use trellis_proto::api::node_volumes_client::NodeVolumesClient;
use trellis_proto::api::{
    DiscardVolumeRequest, MeasureVolumeRequest, ReadVolumesRequest, VolumeChunk, VolumeSummary, VolumeUsage,
    WriteVolumeRequest,
};

use super::{Volume, VolumeOps, placement};
use crate::grpc::agents::explain;
use crate::grpc::proxy::{self, Breakable};
use crate::grpc::status::status;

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

impl VolumeOps {
    /// A connection of its own. Dropping the guard resets what is being sent on it.
    async fn connect(&self, node: &str) -> Result<(NodeVolumesClient<Breakable>, impl Send + use<>), Status> {
        placement::check_capable(node, self.node(node).as_ref())?;
        let (channel, guard) = proxy::breakable(self.agents.of_node_for_bulk(node).await?);
        Ok((NodeVolumesClient::new(channel), guard))
    }

    pub(super) async fn read(
        &self,
        node: &str,
        volumes: &[Volume],
        users: Users,
    ) -> Result<BoxStream<'static, Result<VolumeChunk, Status>>, Status> {
        let volumes = volumes.iter().map(json).collect::<Result<_, _>>()?;
        let request = ReadVolumesRequest { volumes, require_unused: users == Users::Refuse };
        let (mut client, guard) = self.connect(node).await?;
        let chunks = client.read(request).await.map_err(|error| describe(node, error))?.into_inner();
        let node = node.to_owned();
        let chunks = chunks.map(move |chunk| {
            let _held = &guard;
            chunk.map_err(|error| describe(&node, error))
        });
        Ok(chunks.boxed())
    }

    pub(super) async fn write(
        &self,
        node: &str,
        volume: &Volume,
        header: WriteVolumeRequest,
        rest: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<VolumeSummary, Status> {
        let first = WriteVolumeRequest { volume: json(volume)?, ..header };
        let rest = rest.map(|data| WriteVolumeRequest { data, ..WriteVolumeRequest::default() });
        let messages = stream::once(std::future::ready(first)).chain(rest);
        let (mut client, _guard) = self.connect(node).await?;
        let reply = client.write(messages).await;
        Ok(reply.map_err(|error| describe(node, error))?.into_inner())
    }

    pub(super) async fn measure(&self, node: &str, volume: &Volume, detail: Detail) -> Result<VolumeUsage, Status> {
        let request = MeasureVolumeRequest { volume: json(volume)?, skip_size: detail == Detail::Existence };
        let (mut client, _guard) = self.connect(node).await?;
        Ok(client.measure(request).await.map_err(|error| describe(node, error))?.into_inner())
    }

    /// Deletes the copy on `node`, unless it was installed after this version of the volume.
    pub(super) async fn discard(&self, node: &str, volume: &Volume) -> Result<(), Status> {
        let request = DiscardVolumeRequest { volume: json(volume)?, fence: volume.revision };
        let (mut client, _guard) = self.connect(node).await?;
        client.discard(request).await.map(drop).map_err(|error| describe(node, error))
    }
}

fn json(volume: &Volume) -> Result<Bytes, Status> {
    let mut object = volume.object.clone();
    object.metadata.managed_fields = None;
    serde_json::to_vec(&object).map(Bytes::from).map_err(|error| status(ApiError::Internal(error.to_string())))
}

/// An agent's own errors have details. A connection that breaks in mid-stream gives one of several codes without.
fn describe(node: &str, error: Status) -> Status {
    let is_broken = matches!(error.code(), tonic::Code::Internal | tonic::Code::Cancelled)
        && trellis_proto::status::details(&error).is_none();
    explain(node, if is_broken { Status::unavailable(error.message()) } else { error })
}

/// Whether the agent, or the control plane, did not answer.
pub(super) fn is_unreachable(error: &Status) -> bool {
    trellis_proto::status::details(error).is_some_and(|details| details.reason == "ServiceUnavailable")
}
