//! A TCP connection to a Pod, made by the agent of its node.

use futures::{StreamExt as _, stream};
use tokio::io::{AsyncWriteExt as _, DuplexStream};
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use super::streams::{self, Input, Port};
use super::{AgentError, Agents};

const BUFFER_BYTES: usize = 32 * 1024;

/// The connection keeps `held` until it is dropped, the Pod closes it, or `stop` is cancelled.
pub async fn open(
    agents: &Agents,
    port: Port,
    stop: &CancellationToken,
    held: impl Send + 'static,
) -> Result<DuplexStream, AgentError> {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    let (from_client, mut to_client) = tokio::io::split(far);
    let dropped = stop.child_token();
    let guard = dropped.clone().drop_guard();
    let reader = ReaderStream::with_capacity(from_client, BUFFER_BYTES);
    let input = tokio_stream::StreamExt::map_while(reader, |data| data.ok().map(Input::Data));
    let end = stream::once(async move {
        drop(guard);
        Input::End
    });
    let mut call = streams::connect(agents, port, input.chain(end)).await?;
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
