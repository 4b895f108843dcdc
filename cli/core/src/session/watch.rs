//! Watches that resume on another member when their stream breaks.

use std::pin::pin;

use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use tonic::{Code, Status};
use trellis_proto::api::{EventType, RowEvent, TableRow, WatchRequest};
use trellis_proto::client::Connection;

use super::{Change, Query, Row, Session, decode_row, key};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::lab::Lab;

/// Without cells unless `table` is set, and from a member that predates Discovery.
async fn open_watch(
    conn: &Connection,
    request: WatchRequest,
    table: bool,
) -> Result<BoxStream<'static, Result<RowEvent, Status>>, Status> {
    if table {
        match conn.discovery().watch_rows(request.clone()).await {
            Err(status) if status.code() == Code::Unimplemented => {}
            rows => return Ok(rows?.into_inner().boxed()),
        }
    }
    let events = conn.resources().watch(request).await?.into_inner();
    let row = |object| Some(TableRow { object, cells: Vec::new() });
    Ok(events.map_ok(move |e| RowEvent { r#type: e.r#type, row: row(e.object), revision: e.revision }).boxed())
}

impl Session {
    /// Shows `each` the changes after `revision` until it answers false.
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
        let request = WatchRequest {
            key: Some(key(kind, query.namespace.as_deref(), query.name.as_deref().unwrap_or_default())),
            label_selector: query.labels.clone(),
            field_selector: query.fields.clone(),
            ..WatchRequest::default()
        };
        let conn = self.conn()?;
        let open = |_, from_revision| {
            let request = WatchRequest { from_revision, ..request.clone() };
            let off = self.lab.as_ref().and_then(Lab::why_off);
            async move {
                match off {
                    // This code is not retried.
                    Some(why) => Err(Status::failed_precondition(why)),
                    None => open_watch(conn, request, table).await,
                }
            }
        };
        let mut watch = pin!(conn.watch(revision, open));
        // A lab that was switched off gives the same error as in any other call.
        let explain = |status: Status| self.conn().err().unwrap_or_else(|| status.into());
        while let Some(delivery) = watch.try_next().await.map_err(explain)? {
            let event = delivery.message.r#type();
            let Some(row) = delivery.message.row.filter(|_| event != EventType::Bookmark) else { continue };
            let Row { object, cells } = decode_row(kind, row, table)?;
            if !each(Change { event, object, cells })? {
                break;
            }
        }
        Ok(())
    }
}
