//! The NodeMoves gRPC service.

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use trellis_proto::api::node_moves_server::NodeMoves;
use trellis_proto::api::{SendPassRequest, VolumeChunk, VolumeSummary, WriteVolumeRequest};
use trellis_proto::trash::{Attachment as _, LiveCopy};

use super::Service;
use crate::transfer::passes;
use crate::transfer::write::{self, Format};

#[tonic::async_trait]
impl NodeMoves for Service {
    type SendPassesStream = BoxStream<'static, Result<VolumeChunk, Status>>;
    type ReceivePassesStream = BoxStream<'static, Result<VolumeSummary, Status>>;

    async fn send_passes(
        &self,
        request: Request<Streaming<SendPassRequest>>,
    ) -> Result<Response<Self::SendPassesStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap_or_default();
        let volume = self.decode(&first.volume)?;
        let what = format!("read volume {}", volume.name());
        let (out, chunks) = mpsc::channel(2);
        let result = self.start(what, passes::send(Arc::clone(&self.ctx), volume, first.last, requests, out))?;
        let failure = stream::once(result).filter_map(|result| std::future::ready(result.err().map(Err)));
        Ok(Response::new(ReceiverStream::new(chunks).map(Ok).chain(failure).boxed()))
    }

    async fn receive_passes(
        &self,
        request: Request<Streaming<WriteVolumeRequest>>,
    ) -> Result<Response<Self::ReceivePassesStream>, Status> {
        let live = LiveCopy::from_metadata(request.metadata());
        let mut messages = request.into_inner();
        let first = messages.message().await?.unwrap_or_default();
        let volume = self.decode(&first.volume)?;
        let what = format!("write volume {}", volume.name());
        let (synced, passes) = mpsc::channel(1);
        let work = write::write(Arc::clone(&self.ctx), volume, live, Format::Passes { synced }, first, messages);
        let installed = stream::once(self.start(what, work)?).map(|result| result.map(VolumeSummary::from));
        Ok(Response::new(ReceiverStream::new(passes).map(Ok).chain(installed).boxed()))
    }
}
