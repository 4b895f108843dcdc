//! Watches that resume on another member.
//!
//! | The member is | A watch learns it from |
//! |---|---|
//! | Killed | The closed socket, or unacknowledged data |
//! | Paused | An unanswered HTTP/2 ping |
//! | Without quorum | UNAVAILABLE in place of its next bookmark, or earlier from another call that left the member |
//!
//! All watches of a connection fail together. Each leaves only the member that it was opened on: if each advanced the
//! connection by one, they could take it around the whole list and back to the failed member.

use std::time::Duration;

use futures::stream::{self, Stream, StreamExt};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::{Chan, Connection};
use crate::api::{EventType, RowEvent, WatchEvent};
use crate::patience::stretched;
use crate::status::{retryable, throttled};

/// A message that tells how far its watch has come.
pub trait WatchMessage {
    /// The revision of the change or bookmark.
    fn revision(&self) -> u64;
    /// Whether it only confirms that everything up to its revision was sent.
    fn is_bookmark(&self) -> bool;
}

impl WatchMessage for WatchEvent {
    fn revision(&self) -> u64 {
        self.revision
    }

    fn is_bookmark(&self) -> bool {
        self.r#type() == EventType::Bookmark
    }
}

impl WatchMessage for RowEvent {
    fn revision(&self) -> u64 {
        self.revision
    }

    fn is_bookmark(&self) -> bool {
        self.r#type() == EventType::Bookmark
    }
}

/// An item of [`Connection::watch`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Delivery<M> {
    /// A change or a bookmark.
    pub message: M,
    /// The watch was reopened since its last bookmark, so the change may have happened long before it arrived.
    pub catching_up: bool,
}

#[derive(Clone, Copy)]
struct Timing {
    /// Members send a bookmark every 5 s.
    silence: Duration,
    /// How long a stream may be quiet on a member that the connection has left.
    linger: Duration,
    /// A stream that lasted this long was not a failed attempt, even without a message.
    established: Duration,
    retry_delay: Duration,
    give_up: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            silence: stretched(Duration::from_secs(15)),
            linger: Duration::from_millis(500),
            established: Duration::from_secs(1),
            retry_delay: Duration::from_millis(100),
            give_up: stretched(Duration::from_secs(30)),
        }
    }
}

impl Connection {
    /// Delivers each change after `revision` once and in order, across failures of members. `open` starts one stream
    /// from the revision that it is given. From revision 0, an initial list that is interrupted starts again.
    ///
    /// The stream ends only after an error: one that no other member would avoid, such as a compacted revision, or the
    /// last one after 30 s of failed attempts.
    pub fn watch<M, S, F, Fut>(
        &self,
        revision: u64,
        open: F,
    ) -> impl Stream<Item = Result<Delivery<M>, Status>> + use<M, S, F, Fut>
    where
        M: WatchMessage,
        F: FnMut(Chan, u64) -> Fut,
        Fut: Future<Output = Result<S, Status>>,
        S: Stream<Item = Result<M, Status>> + Unpin,
    {
        let watch = Watch::new(self.clone(), revision, open, Timing::default());
        stream::try_unfold(watch, |mut watch| async move { Ok(Some((watch.next().await?, watch))) })
    }
}

struct Opened<S> {
    messages: S,
    /// For [`Connection::leave`].
    member: u64,
    at: Instant,
}

struct Watch<S, F> {
    connection: Connection,
    open: F,
    timing: Timing,
    revision: u64,
    current: Option<Opened<S>>,
    catching_up: bool,
    failing_since: Option<Instant>,
}

impl<M, S, F, Fut> Watch<S, F>
where
    M: WatchMessage,
    F: FnMut(Chan, u64) -> Fut,
    Fut: Future<Output = Result<S, Status>>,
    S: Stream<Item = Result<M, Status>> + Unpin,
{
    fn new(connection: Connection, revision: u64, open: F, timing: Timing) -> Self {
        Self { connection, open, timing, revision, current: None, catching_up: false, failing_since: None }
    }

    async fn next(&mut self) -> Result<Delivery<M>, Status> {
        loop {
            let status = match self.receive().await {
                Ok(message) => return Ok(self.deliver(message)),
                Err(status) => status,
            };
            let failing_for = self.failing_since.get_or_insert_with(Instant::now).elapsed();
            let is_transient = retryable(&status) || throttled(&status);
            if !is_transient || failing_for >= self.timing.give_up {
                return Err(status);
            }
            self.catching_up = true;
            sleep(self.timing.retry_delay).await;
        }
    }

    fn deliver(&mut self, message: M) -> Delivery<M> {
        self.failing_since = None;
        // The initial list is not in the order of revisions, and ends with a bookmark.
        if self.revision != 0 || message.is_bookmark() {
            self.revision = self.revision.max(message.revision());
        }
        if message.is_bookmark() {
            self.catching_up = false;
        }
        Delivery { message, catching_up: self.catching_up }
    }

    async fn receive(&mut self) -> Result<M, Status> {
        let mut stream = match self.current.take() {
            Some(stream) => stream,
            None => self.open().await?,
        };
        let received = loop {
            // The old stream is read until the new one is open, because the next member may be the failed one.
            stream = tokio::select! {
                biased;
                received = timeout(self.timing.silence, stream.messages.next()) => break received,
                replacement = self.reopen_after_leaving(stream.member) => replacement,
            };
            self.catching_up = true;
        };
        let status = match received {
            Ok(Some(Ok(message))) => {
                self.current = Some(stream);
                return Ok(message);
            }
            Ok(Some(Err(status))) => status,
            Ok(None) => Status::unavailable("the watch ended"),
            Err(_) => Status::unavailable("the watch timed out"),
        };
        if retryable(&status) {
            self.connection.leave(stream.member);
        }
        if stream.at.elapsed() >= self.timing.established {
            self.failing_since = None;
        }
        Err(status)
    }

    async fn open(&mut self) -> Result<Opened<S>, Status> {
        let mut member = 0;
        let attempt = |chan| {
            member = self.connection.in_use();
            (self.open)(chan, self.revision)
        };
        let messages = self.connection.call(attempt).await?;
        Ok(Opened { messages, member, at: Instant::now() })
    }

    async fn reopen_after_leaving(&mut self, member: u64) -> Opened<S> {
        self.connection.left(member).await;
        sleep(self.timing.linger).await;
        match self.open().await {
            Ok(stream) => stream,
            // The old stream may still work. If it does not, it fails by itself.
            Err(_) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests;
