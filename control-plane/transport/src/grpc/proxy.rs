//! A call that is passed on to an agent, in both directions.
//!
//! The agent must be able to tell three ends of a caller's messages apart: that all came, that the
//! caller went away, and that it only has nothing more to say yet. The first is the stream's end. At
//! the second the caller's own stream breaks, and so does the one to the agent, by a reset: an end
//! would tell a program that reads from it that it has all. What breaks it is that nobody reads the
//! answers any more: they are dropped with the caller's connection.

use futures::{Stream, StreamExt as _, stream};
use tonic::Status;
pub use trellis_base::agents::breakable;

/// The first message, changed, and then the others as they come. Where the caller's connection
/// breaks, this stalls instead of ending.
pub fn messages<T: Send + 'static>(
    first: T,
    rest: impl Stream<Item = Result<T, Status>> + Send + Unpin + 'static,
) -> impl Stream<Item = T> + Send + 'static {
    let rest = stream::unfold(rest, |mut rest| async move {
        match rest.next().await {
            Some(Ok(message)) => Some((message, rest)),
            Some(Err(_)) => std::future::pending().await,
            None => None,
        }
    });
    stream::once(std::future::ready(first)).chain(rest)
}
