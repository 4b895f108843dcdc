//! Watches: one JSON event per line, or one protobuf event per frame. Over WebSocket, each event is a message.

use std::time::Duration;

use axum::{Extension, response::IntoResponse as _};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream, stream::BoxStream};
use rand::RngExt as _;
use tokio::time::Instant;
use trellis_apiserver::ops::{ApiError, Target, WatchArgs, WatchItem, WatchKind, WatchStream};
use trellis_proto::identity::Identity;
use trellis_proto::server::PeerInfo;

use super::list_options::{self, Start, catch_up};
use super::protobuf::encode;
use super::streams::{Upgrade, elements, encoding::Encoding as Messages, is_websocket};
use super::view::{Encoding, View};
use super::{Error, Request, Response, Result, State, response};
use crate::limits::refuse_replaced;

/// Without `timeoutSeconds`, a watch ends after a random time in this range, and the client is authorized anew.
const DEFAULT_TIMEOUT_SECONDS: std::ops::Range<u64> = 1_800..3_600;
const MAX_TIMEOUT_SECONDS: u64 = 24 * 3_600;
const MIN_BOOKMARK_INTERVAL: Duration = Duration::from_secs(2);
/// Events that are ready are sent together, up to about this size.
const CHUNK_BYTES: usize = 64 * 1024;

pub(super) async fn watch(state: &State, request: &Request, target: &Target, view: View) -> Result<Response> {
    let query = &request.query;
    let start = list_options::for_watch(query)?;
    let timeout = match query.number::<u64>("timeoutSeconds")? {
        None | Some(0) => rand::rng().random_range(DEFAULT_TIMEOUT_SECONDS),
        Some(seconds) => seconds.min(MAX_TIMEOUT_SECONDS),
    };
    let from_revision = match start {
        Start::Existing { at_least, .. } => catch_up(state, Some(at_least)).await.map(|()| 0)?,
        Start::Now => catch_up(state, None).await.map(|()| state.ops.store().revision())?,
        Start::After(revision) => revision,
    };
    let args = WatchArgs {
        label_selector: query.text("labelSelector").to_owned(),
        field_selector: query.text("fieldSelector").to_owned(),
        from_revision,
        ..WatchArgs::default()
    };
    let (content_type, messages) = match view.encoding() {
        Encoding::Json => ("application/json", Messages::Text),
        Encoding::Protobuf => ("application/vnd.kubernetes.protobuf;stream=watch", Messages::Binary),
    };
    // A subprotocol has no effect, but a browser that offers one needs it in the response.
    let protocol = elements(&request.head.headers, http::header::SEC_WEBSOCKET_PROTOCOL).next().unwrap_or_default();
    let upgrade = is_websocket(&request.head.headers).then(|| Upgrade::websocket(request, protocol, messages));
    let upgrade = upgrade.transpose()?;
    // A message has one event, without the length that precedes it in a protobuf stream.
    let chunk_bytes = if upgrade.is_some() { 1 } else { CHUNK_BYTES };
    let skip = if upgrade.is_some() && messages == Messages::Binary { size_of::<u32>() } else { 0 };
    let respond = |events: BoxStream<'static, Bytes>| {
        let response = response::stream(content_type, events.map(move |chunk| chunk.slice(skip..)));
        (upgrade.map(Extension), response).into_response()
    };
    let changes = match state.ops.watch(&request.caller, target, &args).await {
        Ok(changes) => changes,
        // Clients expect this one as an event.
        Err(expired @ ApiError::Expired(_)) => {
            return Ok(respond(stream::iter([error_event(&view, &expired.into())?.into()]).boxed()));
        }
        Err(other) => return Err(other.into()),
    };
    let peer = request.head.extensions.get::<PeerInfo>();
    let watch = Watch {
        state: state.clone(),
        agent: peer.filter(|peer| matches!(peer.identity, Some(Identity::Agent(_)))).cloned(),
        changes,
        view,
        deadline: Instant::now() + Duration::from_secs(timeout),
        bookmarks: query.flag("allowWatchBookmarks").then(|| Bookmarks {
            initial: matches!(start, Start::Existing { mark_end: true, .. }),
            sent: from_revision,
            seen: from_revision,
            due: Instant::now() + MIN_BOOKMARK_INTERVAL,
        }),
    };
    let events = stream::unfold(Some(watch), move |watch| async move {
        let mut watch = watch?;
        let mut out = Vec::new();
        let open = watch.fill(&mut out, chunk_bytes).await.unwrap_or_else(|error| {
            out.extend(error_event(&watch.view, &error).unwrap_or_default());
            false
        });
        (!out.is_empty()).then(|| (Bytes::from(out), open.then_some(watch)))
    });
    Ok(respond(events.boxed()))
}

fn error_event(view: &View, error: &Error) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    write_event(&mut out, view, "ERROR", error.status().to_string().as_bytes())?;
    Ok(out)
}

fn write_event(out: &mut Vec<u8>, view: &View, kind: &str, object: &[u8]) -> Result<()> {
    match view.encoding() {
        Encoding::Json => {
            let pieces: [&[u8]; 5] = [b"{\"type\":\"", kind.as_bytes(), b"\",\"object\":", object, b"}\n"];
            for piece in pieces {
                out.extend_from_slice(piece);
            }
        }
        Encoding::Protobuf => out.extend(encode::watch_event(kind, object)?),
    }
    Ok(())
}

struct Bookmarks {
    /// The next one marks the end of the initial events.
    initial: bool,
    /// The newest revision that the client has received.
    sent: u64,
    /// The revision up to which there is nothing more to send.
    seen: u64,
    due: Instant,
}

struct Watch {
    state: State,
    /// Set for a node agent, whose watch ends when another machine replaces it.
    agent: Option<PeerInfo>,
    changes: WatchStream,
    view: View,
    deadline: Instant,
    bookmarks: Option<Bookmarks>,
}

impl Watch {
    /// Waits for at least one event. Returns whether the watch continues.
    async fn fill(&mut self, out: &mut Vec<u8>, chunk_bytes: usize) -> Result<bool> {
        while out.len() < chunk_bytes {
            let item = if out.is_empty() {
                tokio::select! {
                    biased;
                    () = self.state.stop.cancelled() => None,
                    () = tokio::time::sleep_until(self.deadline) => None,
                    item = self.changes.next() => Some(item),
                }
            } else {
                let Some(item) = self.changes.next().now_or_never() else { break };
                Some(item)
            };
            let Some(item) = item else {
                self.write_bookmark(out, true)?;
                return Ok(false);
            };
            refuse_replaced(&self.state.ops, self.agent.as_ref()).await?;
            self.write(out, item?)?;
        }
        Ok(true)
    }

    fn write(&mut self, out: &mut Vec<u8>, item: WatchItem) -> Result<()> {
        match item {
            WatchItem::Change(kind, object) => {
                let kind = match kind {
                    WatchKind::Added => "ADDED",
                    WatchKind::Modified => "MODIFIED",
                    WatchKind::Deleted => "DELETED",
                };
                write_event(out, &self.view, kind, &self.view.object(object.json, object.revision)?)?;
                self.view.omit_columns();
                if let Some(bookmarks) = &mut self.bookmarks {
                    bookmarks.sent = bookmarks.sent.max(object.revision);
                }
            }
            WatchItem::Bookmark(revision) => {
                if let Some(bookmarks) = &mut self.bookmarks {
                    bookmarks.seen = revision;
                    let initial = std::mem::take(&mut bookmarks.initial);
                    if initial {
                        bookmarks.sent = revision;
                        let bookmark = self.view.bookmark(revision, true).to_string();
                        write_event(out, &self.view, "BOOKMARK", bookmark.as_bytes())?;
                    }
                }
                self.write_bookmark(out, false)?;
            }
        }
        Ok(())
    }

    /// Sends a bookmark if it tells the client something new, and one is due or the watch is ending.
    fn write_bookmark(&mut self, out: &mut Vec<u8>, ending: bool) -> Result<()> {
        let Some(bookmarks) = &mut self.bookmarks else { return Ok(()) };
        if bookmarks.seen > bookmarks.sent && (ending || Instant::now() >= bookmarks.due) {
            bookmarks.sent = bookmarks.seen;
            bookmarks.due = Instant::now() + MIN_BOOKMARK_INTERVAL;
            let bookmark = self.view.bookmark(bookmarks.seen, false).to_string();
            write_event(out, &self.view, "BOOKMARK", bookmark.as_bytes())?;
        }
        Ok(())
    }
}
