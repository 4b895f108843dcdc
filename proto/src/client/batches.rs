//! A watch in batches, on a member of any release.

use prost::Message as _;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{Connection, MESSAGE_LIMIT_BYTES};
use crate::api::watches_client::WatchesClient;
use crate::api::{WatchBatch, WatchEvent, WatchRequest};

/// The stream of [`Connection::watch_batches`].
#[derive(Debug)]
pub struct WatchBatches(Source);

#[derive(Debug)]
enum Source {
    Batches(Streaming<WatchBatch>),
    Events(Streaming<WatchEvent>),
}

impl Connection {
    /// Opens `Watches.WatchBatches`, or `Resources.Watch` on a member that predates it. The caller resumes a broken watch.
    pub async fn watch_batches(&self, request: Request<WatchRequest>) -> Result<Response<WatchBatches>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        let request = || Request::from_parts(metadata.clone(), extensions.clone(), message.clone());
        let mut client = WatchesClient::new(self.chan()).max_decoding_message_size(MESSAGE_LIMIT_BYTES);
        let response = match client.watch_batches(request()).await {
            Ok(response) => response.map(Source::Batches),
            Err(status) if status.code() == Code::Unimplemented => {
                self.resources().watch(request()).await?.map(Source::Events)
            }
            Err(status) => return Err(status),
        };
        Ok(response.map(WatchBatches))
    }
}

impl WatchBatches {
    /// The events of the next message, or `None` at the end of the stream. Safe to cancel.
    pub async fn message(&mut self) -> Result<Option<Vec<WatchEvent>>, Status> {
        match &mut self.0 {
            Source::Batches(stream) => stream.message().await?.map(decode).transpose(),
            Source::Events(stream) => Ok(stream.message().await?.map(|event| vec![event])),
        }
    }
}

fn decode(batch: WatchBatch) -> Result<Vec<WatchEvent>, Status> {
    let events: Result<_, _> = batch.events.into_iter().map(WatchEvent::decode).collect();
    events.map_err(|error| Status::internal(format!("cannot decode a watch event: {error}")))
}
