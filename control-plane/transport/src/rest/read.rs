//! Get and list.

use axum::body::Body;
use bytes::Bytes;
use http::StatusCode;
use trellis_apiserver::ops::{ApiError, Selection, Target, scale};
use trellis_model::Subresource;

use super::list_options::{self, catch_up};
use super::view::View;
use super::{Error, Request, Response, Result, State, response};

/// A list is rendered in pieces of about this size as the client reads it.
const CHUNK_BYTES: usize = 128 * 1024;

pub(super) async fn get(
    state: &State,
    request: &Request,
    target: &Target,
    part: Subresource,
    view: &View,
) -> Result<Response> {
    catch_up(state, request.query.number("resourceVersion")?).await?;
    let found = state.ops.get(&request.caller, target, true).await?;
    let json = if part == Subresource::Scale { scale::of(target.kind, &found.json)? } else { found.json };
    Ok(response::json(StatusCode::OK, view.object(json, found.revision)?))
}

pub(super) async fn list(state: &State, request: &Request, target: &Target, view: View) -> Result<Response> {
    let (args, at_least) = list_options::for_list(&request.query)?;
    catch_up(state, at_least).await?;
    match state.ops.select(&request.caller, target, &args).await {
        Err(error @ ApiError::Expired(_)) => {
            Err(Error::from(error).with_continue(args.inconsistent_token(target.kind)))
        }
        selection => render_list(selection?, view),
    }
}

pub(super) fn render_list(selection: Selection, view: View) -> Result<Response> {
    let mut writer = ListWriter { selection, view, written: 0, done: false };
    let first = writer.chunk()?;
    if writer.done {
        return Ok(response::json(StatusCode::OK, first));
    }
    // A later failure breaks the stream, so the client cannot take a partial list for a whole one.
    let rest = std::iter::from_fn(move || {
        (!writer.done).then(|| writer.chunk().map_err(|error| std::io::Error::other(error.status().to_string())))
    });
    let chunks = futures::stream::iter(std::iter::once(Ok(first)).chain(rest));
    Ok(response::with_type(StatusCode::OK, "application/json", Body::from_stream(chunks)))
}

struct ListWriter {
    selection: Selection,
    view: View,
    /// Items so far.
    written: usize,
    done: bool,
}

impl ListWriter {
    fn chunk(&mut self) -> Result<Bytes> {
        let Self { selection, view, written, done } = self;
        let mut out = match written {
            0 => view.list_head(selection.revision, &selection.continue_token, selection.remaining),
            _ => Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 8),
        };
        loop {
            let Some(json) = selection.json(*written) else {
                out.extend_from_slice(View::LIST_TAIL);
                *done = true;
                return Ok(out.into());
            };
            if *written > 0 {
                out.push(b',');
            }
            *written += 1;
            view.write_item(&mut out, &json?)?;
            if out.len() >= CHUNK_BYTES {
                return Ok(out.into());
            }
        }
    }
}
