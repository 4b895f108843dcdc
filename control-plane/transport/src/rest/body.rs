//! Request bodies: limits on size and nesting, and conversion to JSON.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::StatusCode;
use http_body::Body as _;
use http_body_util::{BodyExt as _, Limited};
use serde::de::DeserializeOwned;
use trellis_apiserver::ops::yaml_to_json;

use super::protobuf::{self, DecodeError};
use super::{Error, Result};
use crate::limits::{Permit, Room};

/// Kubernetes' limit. Objects have a lower one, which validation reports.
const MAX_BYTES: usize = 3 * 1024 * 1024;
/// Leaves room below the JSON parser's limit of 128 for the levels that managedFields and lists add.
const MAX_DEPTH: usize = 100;
/// How much of an unwanted body is discarded, and for how long, so that the client can finish sending and read the
/// response.
const DISCARD_LIMIT: (usize, Duration) = (8 * MAX_BYTES, Duration::from_secs(5));
/// A body takes room in steps of this size, however small its frames are.
const ROOM_STEP_BYTES: usize = 16 * 1024;

/// Reads a whole body. `permits` count its bytes against the caller's limit.
pub(super) async fn read(mut body: Body, room: &Room, permits: &mut Vec<Permit>) -> Result<Bytes> {
    if body.size_hint().lower() > MAX_BYTES as u64 {
        return Err(too_large(body));
    }
    let (mut bytes, mut reserved) = (Vec::new(), 0);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Error::bad_request(format!("cannot read the request body: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        let total = bytes.len() + data.len();
        if total > MAX_BYTES {
            return Err(too_large(body));
        }
        if total > reserved {
            let more = (total - reserved).next_multiple_of(ROOM_STEP_BYTES);
            permits.push(room.take(more)?);
            reserved += more;
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes.into())
}

/// A body that is read to its end if the request is answered without it. Otherwise an HTTP/1.1 connection would close
/// without notice, and the client's next request on it would fail.
pub(super) struct Unread(pub Body);

impl Drop for Unread {
    fn drop(&mut self) {
        if !self.0.is_end_stream() {
            discard(std::mem::take(&mut self.0));
        }
    }
}

fn discard(unread: Body) {
    let (bytes, time) = DISCARD_LIMIT;
    tokio::spawn(tokio::time::timeout(time, async move {
        let mut unread = Limited::new(unread, bytes);
        while let Some(Ok(_)) = unread.frame().await {}
    }));
}

fn too_large(unread: Body) -> Error {
    discard(unread);
    let message = format!("Request entity too large: limit is {MAX_BYTES}");
    Error::new(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge", message)
}

pub(super) fn to_json(media_type: &str, body: Bytes) -> Result<Bytes> {
    let json = match media_type {
        _ if body.is_empty() => body,
        // The Python client sends no Content-Type.
        "" | "application/json" => body,
        "application/yaml" => yaml_to_json(&body)?.into(),
        protobuf::CONTENT_TYPE => protobuf::to_json(&body).map_err(protobuf_error)?.into(),
        other => {
            let accepted = format!("application/json, application/yaml, {}", protobuf::CONTENT_TYPE);
            return Err(Error::unsupported_media_type(other, &accepted));
        }
    };
    check_depth(&json)?;
    Ok(json)
}

fn protobuf_error(error: DecodeError) -> Error {
    let (code, reason) = match error {
        DecodeError::UnsupportedKind { .. } => (StatusCode::UNSUPPORTED_MEDIA_TYPE, "UnsupportedMediaType"),
        DecodeError::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge"),
        DecodeError::TooDeep | DecodeError::Malformed { .. } => (StatusCode::BAD_REQUEST, "BadRequest"),
    };
    Error::new(code, reason, error.to_string())
}

/// Refuses JSON that nests too deeply, without parsing it.
pub(super) fn check_depth(json: &[u8]) -> Result<()> {
    let (mut depth, mut in_string, mut escaped) = (0_usize, false, false);
    for byte in json {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = in_string,
            b'"' => in_string = !in_string,
            _ if in_string => {}
            b'{' | b'[' if depth == MAX_DEPTH => {
                return Err(Error::bad_request(format!("the body is nested more than {MAX_DEPTH} levels deep")));
            }
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    Ok(())
}

/// Decodes a body that is not a stored object, such as an Eviction.
pub(super) fn decode<T: DeserializeOwned>(kind: &str, json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|error| Error::bad_request(format!("the body is not a valid {kind}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depth_is_counted_outside_strings() {
        let nested = |levels: usize| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
        assert!(check_depth(nested(MAX_DEPTH).as_bytes()).is_ok());
        assert!(check_depth(nested(MAX_DEPTH + 1).as_bytes()).is_err());
        assert!(check_depth(format!(r#"["\"{}"]"#, nested(500)).as_bytes()).is_ok());
        assert!(check_depth(format!(r#"["\\",{}]"#, nested(500)).as_bytes()).is_err());
    }
}
