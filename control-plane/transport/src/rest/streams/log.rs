//! `pods/log`.

use axum::{Extension, body::Body, response::IntoResponse as _};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, StatusCode};
use jiff::Timestamp;
use tonic::{Status, Streaming};
use trellis_base::agents::{AgentError, container};
use trellis_model::field::{FieldError, Path};
use trellis_proto::api::pods_client::PodsClient;
use trellis_proto::api::{LogChunk, LogsRequest};
use trellis_proto::client;

use super::upgrade::{Upgrade, is_websocket};
use crate::rest::{Error, Query, Request, Response, Result, Route, State};

/// The agent selects lines by age, so for `sinceTime` it is asked for this much more, in case the clocks differ.
const CLOCK_SKEW_SECONDS: i64 = 300;
const WEBSOCKET_PROTOCOLS: [&str; 3] = ["binary.k8s.io", "base64.binary.k8s.io", ""];

pub(super) async fn serve(state: &State, request: Request, route: &Route) -> Result<Response> {
    let query = &request.query;
    let mut call = LogsRequest {
        namespace: route.namespace.clone(),
        pod: route.name.clone(),
        container: String::new(),
        follow: query.flag("follow"),
        previous: query.flag("previous"),
        timestamps: query.flag("timestamps"),
        tail_lines: at_least(query, "tailLines", 0)?.map(|lines| u32::try_from(lines).unwrap_or(u32::MAX)),
        since_seconds: at_least(query, "sinceSeconds", 1)?,
    };
    let left = at_least(query, "limitBytes", 1)?.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX);
    if !matches!(query.text("stream"), "" | "All") {
        return Err(Error::bad_request("stream must be All: stdout and stderr cannot be read separately"));
    }
    let since =
        query.get("sinceTime").filter(|time| !time.is_empty()).map(|time| Since::new(time, &mut call)).transpose()?;

    // Not an error, so that one pending Pod does not fail `kubectl logs --selector`.
    let Some(agent) = state.agents.of_pod_if_scheduled(&route.namespace, &route.name, client::channel).await? else {
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    call.container = container(&agent.pod, query.text("container"))?;
    let response = PodsClient::new(agent.channel).logs(call).await;
    let chunks = response.map_err(|status| AgentError::of_newer_call(&agent.node, status))?.into_inner();

    let upgrade = is_websocket(&request.head.headers).then(|| Upgrade::negotiate(&request, &WEBSOCKET_PROTOCOLS, ""));
    // An empty message tells a WebSocket client that it is connected.
    let greeting = stream::iter(upgrade.is_some().then(|| Ok(Bytes::new())));
    let log = (Log { chunks, since, left }, request.permit.clone());
    let body = greeting.chain(stream::try_unfold(log, |(mut log, permit)| async move {
        Ok::<_, Status>(log.read().await?.map(|data| (data, (log, permit))))
    }));
    let mut response = Response::new(Body::from_stream(body.take_until(state.stop.clone().cancelled_owned())));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Ok((upgrade.transpose()?.map(Extension), response).into_response())
}

fn at_least(query: &Query, name: &str, minimum: i64) -> Result<Option<i64>> {
    match query.number::<i64>(name)? {
        Some(number) if number < minimum => Err(invalid(name, number, &format!("must be at least {minimum}"))),
        number => Ok(number),
    }
}

fn invalid(option: &str, value: i64, why: &str) -> Error {
    Error::invalid_options("PodLogOptions", FieldError::invalid(&Path::new(option), value, why))
}

struct Log {
    chunks: Streaming<LogChunk>,
    since: Option<Since>,
    /// What remains of `limitBytes`.
    left: usize,
}

impl Log {
    async fn read(&mut self) -> std::result::Result<Option<Bytes>, Status> {
        while self.left > 0
            && let Some(LogChunk { mut data }) = self.chunks.message().await?
        {
            if let Some(since) = &mut self.since {
                data = since.filter(&data).into();
            }
            data.truncate(self.left);
            self.left -= data.len();
            if !data.is_empty() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }
}

/// Selects lines by the timestamps that the agent puts before them.
struct Since {
    time: Timestamp,
    keep_timestamps: bool,
    /// Whether the unfinished line of the previous chunk was selected.
    unfinished: Option<bool>,
}

impl Since {
    /// Changes `call` to ask for what the filter needs.
    fn new(time: &str, call: &mut LogsRequest) -> Result<Self> {
        if let Some(seconds) = call.since_seconds {
            return Err(invalid("sinceSeconds", seconds, "at most one of sinceTime and sinceSeconds may be specified"));
        }
        let time: Timestamp = time.parse().map_err(|_| Error::bad_request("sinceTime must be an RFC 3339 time"))?;
        call.since_seconds = Some((Timestamp::now().as_second() - time.as_second()).max(0) + CLOCK_SKEW_SECONDS);
        Ok(Self { time, keep_timestamps: std::mem::replace(&mut call.timestamps, true), unfinished: None })
    }

    fn filter(&mut self, chunk: &[u8]) -> Vec<u8> {
        let mut selected = Vec::new();
        for line in chunk.split_inclusive(|byte| *byte == b'\n') {
            let (keep, text) = self.unfinished.map_or_else(|| self.select(line), |keep| (keep, line));
            if keep {
                selected.extend_from_slice(text);
            }
            self.unfinished = (!line.ends_with(b"\n")).then_some(keep);
        }
        selected
    }

    fn select<'a>(&self, line: &'a [u8]) -> (bool, &'a [u8]) {
        let Some(space) = line.iter().position(|byte| *byte == b' ') else { return (true, line) };
        match str::from_utf8(&line[..space]).ok().and_then(|time| time.parse::<Timestamp>().ok()) {
            Some(time) => (time >= self.time, if self.keep_timestamps { line } else { &line[space + 1..] }),
            None => (true, line),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn since_time_selects_whole_lines_exactly() {
        let mut call = LogsRequest::default();
        let mut since = Since::new("2026-01-01T00:00:01Z", &mut call).unwrap();
        assert!(call.timestamps);
        assert_eq!(since.filter(b"2026-01-01T00:00:00.999Z old and"), b"");
        assert_eq!(since.filter(b" long\n2026-01-01T00:00:01Z new and"), b"new and");
        assert_eq!(since.filter(b" long\n2026-01-01T00:00:02Z \n"), b" long\n\n");
    }
}
