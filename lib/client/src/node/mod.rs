//! The calls that the node agent's crates share with the benchmarks' simulated nodes. Not for other programs.
mod event_batches;
mod events;
mod pod;

use futures::StreamExt;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use trellis_model::k8s_openapi::Resource;

use crate::{Api, Connection, Error, Event, ObjectKey, Retry};
pub use events::Recorder;
pub use pod::{request_token, token_request, write_status};

/// Like [`Api::namespaced`], which would link the decoders of all kinds into the agent. `namespace` is empty for a
/// cluster-scoped kind.
pub fn objects<K: Resource + DeserializeOwned>(conn: &Connection, namespace: &str) -> Api<K> {
    one_object(conn, namespace, "")
}

/// Like [`objects`], for a watch of one name. A node may watch only the objects that its Pods refer to.
pub fn one_object<K: Resource + DeserializeOwned>(conn: &Connection, namespace: &str, name: &str) -> Api<K> {
    let key =
        ObjectKey { group: K::GROUP.into(), kind: K::KIND.into(), namespace: namespace.into(), name: name.into() };
    Api::dynamic(conn, key)
}

/// Sends on the events of a watch, until the receiver is dropped or the watch is refused.
pub async fn follow<K: Send + 'static>(api: Api<K>, tx: mpsc::Sender<Event<K>>) -> Result<(), Error> {
    let mut events = std::pin::pin!(api.watch(Retry::Forever).take_until(tx.closed()));
    while let Some(event) = events.next().await {
        match event {
            Err(error @ Error::Json(_)) => tracing::error!(%error, "cannot decode an object"),
            event => drop(tx.send(event?).await),
        }
    }
    Ok(())
}
