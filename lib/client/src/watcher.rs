//! Watches that outlast members and compactions.
//!
//! [`Connection::watch`] resumes a broken stream on another member, but never inside its first list. This adds a new
//! list after a compaction, and for daemons further attempts without end.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, ready};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use serde_json::Value;
use tonic::{Request, Response, Status};
use trellis_proto::api::{EventType, Object, ObjectKey, RowEvent, TableRow, WatchEvent, WatchRequest};
use trellis_proto::client::{Connection, WatchMessage};
use trellis_proto::status::throttled;

use crate::Error;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// What a watch tells.
#[derive(Debug)]
pub enum Event<K> {
    /// A list begins. What it does not have by [`Event::Synced`] is gone.
    Relist,
    /// The object exists, in this state.
    Present(K),
    /// The object was deleted, or no longer matches the selectors. This is its last state.
    Gone(K),
    /// The list is complete, and changes follow.
    Synced,
}

impl<K> Event<K> {
    pub(crate) fn try_map<T>(self, convert: impl FnOnce(K) -> Result<T, Error>) -> Result<Event<T>, Error> {
        match self {
            Self::Relist => Ok(Event::Relist),
            Self::Present(object) => convert(object).map(Event::Present),
            Self::Gone(object) => convert(object).map(Event::Gone),
            Self::Synced => Ok(Event::Synced),
        }
    }
}

/// How long a watch keeps trying while no member serves it. A refusal ends it in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// For 30 s.
    Briefly,
    /// For a daemon.
    Forever,
}

/// An item of [`Api::changes`](crate::Api::changes).
#[derive(Debug)]
pub struct Change<K = Value> {
    /// What happened.
    pub event: EventType,
    /// The object, or its last state.
    pub object: K,
    /// Its table cells, if they were asked for.
    pub cells: Vec<String>,
}

/// What a [`Change`] holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Detail {
    /// Only the object.
    Objects,
    /// Also its table cells, unless the member predates the Discovery service.
    Rows,
}

/// An item of [`watcher`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Update {
    /// `None` for a bookmark, which says that everything up to the revision was sent.
    pub event: Option<Event<Object>>,
    /// In order, except inside a list.
    pub revision: u64,
}

impl WatchMessage for Update {
    fn revision(&self) -> u64 {
        self.revision
    }

    fn is_bookmark(&self) -> bool {
        matches!(self.event, None | Some(Event::Synced))
    }
}

type Events = BoxStream<'static, Result<WatchEvent, Status>>;
type Rows = BoxStream<'static, Result<RowEvent, Status>>;
/// Opens one stream from a revision, on the member in use.
type Open = Arc<dyn Fn(u64) -> BoxFuture<'static, Result<Response<Events>, Status>> + Send + Sync>;

/// Lists and follows one kind, or several in one order, without decoding the objects. The stream ends after an error.
pub fn watcher(
    connection: &Connection,
    request: Request<WatchRequest>,
    retry: Retry,
) -> BoxStream<'static, Result<Update, Error>> {
    let (metadata, _, request) = request.into_parts();
    let (own, key) = (connection.clone(), request.key.clone().unwrap_or_default());
    let open: Open = Arc::new(move |from_revision| {
        let request = WatchRequest { from_revision, ..request.clone() };
        open_events(own.clone(), Request::from_parts(metadata.clone(), Default::default(), request)).boxed()
    });
    Watcher::start(connection.clone(), key, open, retry)
}

async fn open_events(connection: Connection, request: Request<WatchRequest>) -> Result<Response<Events>, Status> {
    if request.get_ref().kinds.is_empty() {
        return Ok(connection.resources().watch(request).await?.map(StreamExt::boxed));
    }
    Ok(connection.watch_batches(request).await?.map(|batches| {
        let batches = stream::try_unfold(batches, |mut batches| async move {
            Ok::<_, Status>(batches.message().await?.map(|batch| (stream::iter(batch).map(Ok), batches)))
        });
        batches.try_flatten().boxed()
    }))
}

/// The changes after the request's revision, without bookmarks.
pub(crate) fn changes(
    connection: &Connection,
    request: WatchRequest,
    detail: Detail,
    obstacle: impl Fn() -> Option<String> + Send + Sync + 'static,
) -> BoxStream<'static, Result<Change<Object>, Error>> {
    let key = request.key.clone().unwrap_or_default();
    let revision = request.from_revision;
    let own = connection.clone();
    let open = move |_, from_revision| match obstacle() {
        // This code is not retried.
        Some(why) => ready(Err(Status::failed_precondition(why))).boxed(),
        None => open_rows(own.clone(), WatchRequest { from_revision, ..request.clone() }, detail).boxed(),
    };
    let deliveries = connection.watch(revision, open).map_err(move |status| Error::new(&key, status));
    deliveries.try_filter_map(|delivery| ready(Ok(change_in(delivery.message)))).boxed()
}

async fn open_rows(connection: Connection, request: WatchRequest, detail: Detail) -> Result<Rows, Status> {
    if detail == Detail::Rows {
        return Ok(connection.discovery().watch_rows(request).await?.into_inner().boxed());
    }
    let events = open_events(connection, Request::new(request)).await?.into_inner();
    let without_cells = |WatchEvent { r#type, object, revision }| RowEvent {
        r#type,
        row: Some(TableRow { object, cells: Vec::new() }),
        revision,
    };
    Ok(events.map_ok(without_cells).boxed())
}

fn change_in(message: RowEvent) -> Option<Change<Object>> {
    if message.is_bookmark() {
        return None;
    }
    let event = message.r#type();
    let TableRow { object, cells } = message.row?;
    Some(Change { event, object: object.unwrap_or_default(), cells })
}

/// One stream's events, with the start and the end of its list.
fn updates(events: Events, mut is_listing: bool) -> BoxStream<'static, Result<Update, Status>> {
    let start = is_listing.then_some(Ok(Update { event: Some(Event::Relist), revision: 0 }));
    let rest = events.map_ok(move |message| {
        let revision = message.revision.max(message.object.as_ref().map_or(0, |object| object.revision));
        let event = match message.r#type() {
            EventType::Bookmark => std::mem::take(&mut is_listing).then_some(Event::Synced),
            EventType::Deleted => Some(Event::Gone(message.object.unwrap_or_default())),
            _ => Some(Event::Present(message.object.unwrap_or_default())),
        };
        Update { event, revision }
    });
    stream::iter(start).chain(rest).boxed()
}

struct Watcher {
    connection: Connection,
    key: ObjectKey,
    open: Open,
    retry: Retry,
    /// Where to resume; 0 until a list is complete.
    revision: u64,
    current: Option<BoxStream<'static, Result<Update, Status>>>,
}

impl Watcher {
    fn start(
        connection: Connection,
        key: ObjectKey,
        open: Open,
        retry: Retry,
    ) -> BoxStream<'static, Result<Update, Error>> {
        let watcher = Self { connection, key, open, retry, revision: 0, current: None };
        stream::try_unfold(watcher, |mut watcher| async move { Ok(Some((watcher.next().await?, watcher))) }).boxed()
    }

    async fn next(&mut self) -> Result<Update, Error> {
        loop {
            let member = self.connection.in_use();
            let mut current = self.current.take().unwrap_or_else(|| self.resume());
            let status = match current.next().await {
                Some(Ok(update)) => {
                    if self.revision != 0 || update.is_bookmark() {
                        self.revision = self.revision.max(update.revision);
                    }
                    self.current = Some(current);
                    return Ok(update);
                }
                Some(Err(status)) => status,
                None => Status::unavailable("the watch ended"),
            };
            tracing::debug!(kind = self.key.kind, error = status.message(), "a watch has failed");
            let is_member_busy = throttled(&status);
            match Error::new(&self.key, status) {
                Error::Expired(_) => self.revision = 0,
                error @ (Error::Forbidden(_) | Error::Invalid(_) | Error::NotFound(_) | Error::Conflict(_)) => {
                    return Err(error);
                }
                error if self.retry == Retry::Briefly => return Err(error),
                _ if is_member_busy => {}
                _ => self.connection.leave(member),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn resume(&self) -> BoxStream<'static, Result<Update, Status>> {
        let open = Arc::clone(&self.open);
        let open = move |_, from| {
            let opening = open(from);
            async move { Ok(updates(opening.await?.into_inner(), from == 0)) }
        };
        self.connection.watch(self.revision, open).map_ok(|delivery| delivery.message).boxed()
    }
}

#[cfg(test)]
mod tests;
