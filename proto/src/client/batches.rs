//! A watch in batches.

use prost::Message as _;
use tonic::{Request, Response, Status, Streaming};

use super::{Connection, MESSAGE_LIMIT_BYTES};
use crate::api::watches_client::WatchesClient;
use crate::api::{WatchBatch, WatchEvent, WatchRequest};

/// The stream of [`Connection::watch_batches`].
#[derive(Debug)]
pub struct WatchBatches(Streaming<WatchBatch>);

impl Connection {
    /// Opens `Watches.WatchBatches`. The caller resumes a broken watch.
    pub async fn watch_batches(&self, request: Request<WatchRequest>) -> Result<Response<WatchBatches>, Status> {
        let mut client = WatchesClient::new(self.chan()).max_decoding_message_size(MESSAGE_LIMIT_BYTES);
        Ok(client.watch_batches(request).await?.map(WatchBatches))
    }
}

impl WatchBatches {
    /// The events of the next message, or `None` at the end of the stream. Safe to cancel.
    pub async fn message(&mut self) -> Result<Option<Vec<WatchEvent>>, Status> {
        self.0.message().await?.map(decode).transpose()
    }
}

fn decode(batch: WatchBatch) -> Result<Vec<WatchEvent>, Status> {
    let events: Result<_, _> = batch.events.into_iter().map(WatchEvent::decode).collect();
    events.map_err(|error| Status::internal(format!("cannot decode a watch event: {error}")))
}
