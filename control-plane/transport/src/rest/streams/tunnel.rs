//! A TCP connection to a Pod, made by the agent of its node.

use futures::{StreamExt as _, stream};
use tokio::io::{AsyncWriteExt as _, DuplexStream};
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use super::agent::{self, Port};
use super::channel::Input;
use super::spdy::frame::MAX_DATA_BYTES;
use crate::grpc::agents::Agents;
use crate::rest::Result;

/// The connection keeps `held` until it is dropped, the Pod closes it, or `stop` is cancelled.
pub(crate) async fn open(
    agents: &Agents,
    port: Port,
    stop: &CancellationToken,
    held: impl Send + 'static,
) -> Result<DuplexStream> {
    let (near, far) = tokio::io::duplex(MAX_DATA_BYTES);
    let (from_client, mut to_client) = tokio::io::split(far);
    let dropped = stop.child_token();
    let guard = dropped.clone().drop_guard();
    let reader = ReaderStream::with_capacity(from_client, MAX_DATA_BYTES);
    let input = tokio_stream::StreamExt::map_while(reader, |data| data.ok().map(Input::Data));
    let end = stream::once(async move {
        drop(guard);
        Input::End
    });
    let mut call = agent::connect(agents, port, input.chain(end)).await?;
    tokio::spawn(dropped.run_until_cancelled_owned(async move {
        while let Ok(Some(message)) = call.message().await {
            if to_client.write_all(&message.data).await.is_err() || message.eof {
                break;
            }
        }
        drop((to_client.shutdown().await, held));
    }));
    Ok(near)
}
