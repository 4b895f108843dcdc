//! The requests of an append stream, which its maker can take back.
//!
//! gRPC reads a call's requests in a task of its own. When the call has ended for whoever made it, that task may not
//! know yet, and, when a reply came just as the call ran out of time, it never will. It would go on taking entries
//! that the next stream is to carry, and sending them: the follower would have them all, its answers would reach
//! nobody, and the leader would wait for it for ever.
//!
//! ```text
//! openraft ── entries ──► Requests ──► gRPC's task ──► follower
//!                            ▲
//!                 Lease, dropped with the call: from now on there are none
//! ```

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

use futures::{Stream, StreamExt};

#[derive(Debug)]
struct Shared<S> {
    /// `None`: ended, or taken back.
    input: Option<S>,
    reader: Option<Waker>,
}

/// What gRPC reads. Ends when its [`Lease`] is dropped.
#[derive(Debug)]
pub(super) struct Requests<S>(Arc<Mutex<Shared<S>>>);

/// Whoever holds it lets the requests flow. Dropping it drops them, before anything else can take one.
#[derive(Debug)]
pub(super) struct Lease<S>(Arc<Mutex<Shared<S>>>);

/// Lends `input` for as long as the lease is held.
pub(super) fn lend<S>(input: S) -> (Requests<S>, Lease<S>) {
    let shared = Arc::new(Mutex::new(Shared { input: Some(input), reader: None }));
    (Requests(shared.clone()), Lease(shared))
}

impl<S: Stream + Unpin> Stream for Requests<S> {
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let mut shared = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(input) = &mut shared.input else { return Poll::Ready(None) };
        let next = input.poll_next_unpin(cx);
        match next {
            Poll::Pending => shared.reader = Some(cx.waker().clone()),
            Poll::Ready(None) => shared.input = None,
            Poll::Ready(Some(_)) => {}
        }
        next
    }
}

impl<S> Drop for Lease<S> {
    fn drop(&mut self) {
        let mut shared = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (input, reader) = (shared.input.take(), shared.reader.take());
        drop(shared);
        drop(input);
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

#[cfg(test)]
#[path = "requests_tests.rs"]
mod tests;
