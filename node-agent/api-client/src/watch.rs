//! A watch that feeds a channel.
use futures::StreamExt;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use trellis_client::{Api, Connection, Retry};
pub use trellis_client::{Error as WatchError, Event as Item};
use trellis_proto::api::ObjectKey;

/// Sends on what `key` and `field_selector` select, until the receiver is dropped or the watch is refused.
pub async fn follow<T: DeserializeOwned + Send + 'static>(
    conn: Connection,
    key: ObjectKey,
    field_selector: String,
    tx: mpsc::Sender<Item<T>>,
) -> Result<(), WatchError> {
    let items = Api::dynamic(&conn, key).fields(&field_selector).watch(Retry::Forever);
    let mut items = std::pin::pin!(items.take_until(tx.closed()));
    while let Some(item) = items.next().await {
        match item {
            Err(error @ WatchError::Json(_)) => tracing::error!(%error, "cannot decode an object"),
            item => drop(tx.send(item?).await),
        }
    }
    Ok(())
}
