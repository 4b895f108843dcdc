//! Watches that resume on another member when their stream breaks.

use std::pin::pin;

use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use serde_json::Value;
use tonic::Status;
use trellis_proto::api::{RowEvent, WatchRequest};
use trellis_proto::client::Chan;

use super::{Change, Query, Row, Session, client, decode_row, discovery, key, rows_or, without_cells};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::lab::Lab;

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
        let request = WatchRequest {
            key: Some(key(kind, query.namespace.as_deref(), query.name.as_deref().unwrap_or_default())),
            label_selector: query.labels.clone(),
            field_selector: query.fields.clone(),
            ..WatchRequest::default()
        };
        let open = |chan, from_revision| {
            let request = WatchRequest { from_revision, ..request.clone() };
            let off = self.lab.as_ref().and_then(Lab::why_off);
            async move {
                match off {
                    // This code is not retried.
                    Some(why) => Err(Status::failed_precondition(why)),
                    None => open_watch(chan, request, table).await,
                }
            }
        };
        let mut watch = pin!(self.conn()?.watch(revision, open));
        // A lab that was switched off gives the same error as in any other call.
        let explain = |status: Status| self.conn().err().unwrap_or_else(|| status.into());
        while let Some(delivery) = watch.try_next().await.map_err(explain)? {
            let event = delivery.message.r#type();
            let Row { object, cells } = match delivery.message.row {
                Some(row) => decode_row(kind, row, table)?,
                None => Row { object: Value::Null, cells: Vec::new() },
            };
            if !each(Change { event, object, cells })? {
                break;
            }
        }
        Ok(())
    }
}
