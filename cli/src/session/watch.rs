//! Watches that resume on another member when their stream breaks.

use std::time::Duration;

use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use serde_json::Value;
use tonic::Status;
use trellis_proto::api::{RowEvent, WatchRequest};
use trellis_proto::client::Chan;
use trellis_proto::status::{retryable, throttled};

use super::{Change, Query, Row, Session, client, decode_row, discovery, key, rows_or, without_cells};
use crate::error::CliError;
use crate::kinds::Kind;

/// A watch that has said nothing for so long, bookmarks included, is taken up elsewhere.
const WATCH_SILENCE: Duration = Duration::from_secs(15);
/// One that has lasted as long has worked.
const WATCH_WORKS: Duration = Duration::from_secs(1);
/// A watch that cannot be taken up again within this time ends.
const WATCH_RETRY: Duration = Duration::from_secs(30);

/// Whether a watch that broke so, or could not be opened, is taken up again after that much silence.
fn resumes(broken: &Status, silent: Duration) -> bool {
    silent <= WATCH_RETRY && (retryable(broken) || throttled(broken))
}

async fn open_watch(
    chan: Chan,
    request: WatchRequest,
    table: bool,
) -> Result<BoxStream<'static, Result<RowEvent, Status>>, Status> {
    let rows = async { Ok(discovery(chan.clone()).watch_rows(request.clone()).await?.into_inner().boxed()) };
    let plain = async {
        let events = client(chan.clone()).watch(request.clone()).await?.into_inner();
        Ok(events
            .map_ok(|e| RowEvent { r#type: e.r#type, row: e.object.map(without_cells), revision: e.revision })
            .boxed())
    };
    rows_or(table, rows, plain).await
}

impl Session {
    /// Follows changes after `revision`, over members that die, until `each` answers false.
    pub async fn watch(
        &self,
        kind: Kind,
        query: &Query,
        revision: u64,
        each: impl FnMut(Change) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        self.follow(kind, query, revision, false, each).await
    }

    /// Like [`Session::watch`], with table cells.
    pub async fn watch_rows(
        &self,
        kind: Kind,
        query: &Query,
        revision: u64,
        each: impl FnMut(Change) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        self.follow(kind, query, revision, true, each).await
    }

    async fn follow(
        &self,
        kind: Kind,
        query: &Query,
        revision: u64,
        table: bool,
        mut each: impl FnMut(Change) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        let mut revision = revision;
        let mut silent_since = tokio::time::Instant::now();
        loop {
            let request = WatchRequest {
                key: Some(key(kind, query.namespace.as_deref(), query.name.as_deref().unwrap_or_default())),
                label_selector: query.labels.clone(),
                field_selector: query.fields.clone(),
                from_revision: revision,
                ..WatchRequest::default()
            };
            let opened = self.conn()?.call(|c| open_watch(c, request.clone(), table)).await;
            let broken = match opened {
                Err(s) => s,
                Ok(mut stream) => {
                    let opened_at = tokio::time::Instant::now();
                    let broken = loop {
                        match tokio::time::timeout(WATCH_SILENCE, stream.try_next()).await {
                            Ok(Ok(Some(event))) => {
                                silent_since = tokio::time::Instant::now();
                                revision = revision.max(event.revision);
                                let happened = event.r#type();
                                let Row { object, cells } = match event.row {
                                    Some(row) => decode_row(kind, row, table)?,
                                    None => Row { object: Value::Null, cells: Vec::new() },
                                };
                                if !each(Change { event: happened, object, cells })? {
                                    return Ok(());
                                }
                            }
                            Ok(Ok(None)) => break Status::unavailable("the watch ended"),
                            Ok(Err(s)) => break s,
                            Err(_) => break Status::unavailable("the watch timed out"),
                        }
                    };
                    // The time runs from the break: this process may have been stopped since the last event.
                    if opened_at.elapsed() >= WATCH_WORKS {
                        silent_since = tokio::time::Instant::now();
                    }
                    broken
                }
            };
            if !resumes(&broken, silent_since.elapsed()) {
                return Err(broken.into());
            }
            if !throttled(&broken) {
                self.conn()?.next_endpoint();
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_is_taken_up_again_while_there_is_hope() {
        let soon = Duration::from_secs(10);
        let nobody = Status::unavailable("no member of the control plane answered within 10s");
        assert!(resumes(&nobody, soon), "an election, or members that start again, take longer than one call");
        assert!(!resumes(&nobody, WATCH_RETRY + Duration::from_millis(1)));
        for hopeless in [Status::out_of_range("compacted"), Status::permission_denied("no"), Status::not_found("x")] {
            assert!(!resumes(&hopeless, soon), "{hopeless}");
        }
    }
}
