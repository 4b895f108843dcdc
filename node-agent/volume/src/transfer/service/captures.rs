//! The NodeCaptures gRPC service.

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use trellis_proto::api::capture_step::Step;
use trellis_proto::api::node_captures_server::NodeCaptures;
use trellis_proto::api::{CaptureReply, CaptureStep};
use trellis_proto::export::{MAX_VOLUMES_PER_CAPTURE, PRECOPY_METADATA};

use super::Service;
use crate::transfer::disk::{self, Recall};
use crate::transfer::read::{self, Form};

#[tonic::async_trait]
impl NodeCaptures for Service {
    type CaptureStream = BoxStream<'static, Result<CaptureReply, Status>>;

    async fn capture(&self, request: Request<Streaming<CaptureStep>>) -> Result<Response<Self::CaptureStream>, Status> {
        let mut steps = request.into_inner();
        let Some(Step::Hold(hold)) = steps.message().await?.and_then(|message| message.step) else {
            return Err(Status::invalid_argument("a capture must begin with the step hold"));
        };
        if hold.volumes.len() > MAX_VOLUMES_PER_CAPTURE {
            return Err(Status::invalid_argument(format!("a capture takes at most {MAX_VOLUMES_PER_CAPTURE} volumes")));
        }
        let volumes = self.open_for_reading(&hold.volumes).await?;
        let recall = Recall::of(&volumes);
        let (out, replies) = mpsc::channel(2);
        let form = if hold.passes { Form::Passes } else { Form::Archives };
        let work = read::read_in_steps(Arc::clone(&self.ctx), volumes, form, steps, out);
        let result = self.start("read the volumes of a backup".to_owned(), disk::unless_recalled(recall, work))?;
        let trailers = stream::once(async { Err(result.await?.to_trailers()) });
        let mut response = Response::new(ReceiverStream::new(replies).map(Ok).chain(trailers).boxed());
        // Without it, a member of release 0.9 sends only one `prepare`.
        response.metadata_mut().insert(PRECOPY_METADATA, 1_u32.into());
        Ok(response)
    }
}
