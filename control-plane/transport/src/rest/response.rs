//! Building responses.

use std::convert::Infallible;

use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http::{HeaderValue, StatusCode, header};
use serde_json::{Value, json};
use trellis_apiserver::audit;

use super::Response;

const JSON: &str = "application/json";
/// Of all `Warning` headers of a response together. Clients limit the size of headers.
const MAX_WARNINGS_BYTES: usize = 8 * 1024;
const MAX_WARNING_BYTES: usize = 1024;
/// Some HTTP/1.1 clients accept only 100 headers.
const MAX_WARNINGS: usize = 64;

pub(crate) fn with_type(code: StatusCode, content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// A body that is JSON already.
pub fn json(code: StatusCode, body: impl Into<Bytes>) -> Response {
    let body = body.into();
    if code.is_success() {
        audit::response_body(&body);
    } else {
        audit::failure(&body);
    }
    with_type(code, JSON, Body::from(body))
}

pub fn value(code: StatusCode, body: &Value) -> Response {
    json(code, body.to_string())
}

pub fn text(code: StatusCode, body: impl Into<String>) -> Response {
    let mut response = with_type(code, "text/plain; charset=utf-8", Body::from(body.into()));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// A body that is produced as the client reads it.
pub fn stream(content_type: &'static str, chunks: impl Stream<Item = Bytes> + Send + 'static) -> Response {
    with_type(StatusCode::OK, content_type, Body::from_stream(chunks.map(Ok::<_, Infallible>)))
}

/// A `Status` that reports success.
pub(crate) fn success(code: StatusCode, details: Option<Value>) -> Response {
    let mut status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"});
    match details {
        Some(details) => status["details"] = details,
        None => status["code"] = code.as_u16().into(),
    }
    value(code, &status)
}

/// Adds one `Warning` header for each message, which kubectl prints.
pub fn warn(response: &mut Response, warnings: &[String]) {
    let mut bytes = 0;
    for (index, text) in warnings.iter().enumerate() {
        let full = index == MAX_WARNINGS || bytes >= MAX_WARNINGS_BYTES;
        let line = if full { warning(&format!("and {} more warnings", warnings.len() - index)) } else { warning(text) };
        bytes += line.len();
        if let Ok(value) = HeaderValue::from_bytes(line.as_bytes()) {
            response.headers_mut().append(header::WARNING, value);
        }
        if full {
            break;
        }
    }
}

/// The header value of RFC 7234, section 5.5.
fn warning(text: &str) -> String {
    let mut line = String::from("299 - \"");
    for c in text[..text.floor_char_boundary(MAX_WARNING_BYTES)].chars() {
        if matches!(c, '"' | '\\') {
            line.push('\\');
        }
        line.push(if c.is_control() { ' ' } else { c });
    }
    line.push('"');
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_escaped_and_bounded() {
        assert_eq!(warning("a \"b\\\"\r\nSet-Cookie: \u{1b}x"), r#"299 - "a \"b\\\"  Set-Cookie:  x""#);
        let mut response = text(StatusCode::OK, "");
        warn(&mut response, &vec!["w".to_owned(); 1_000]);
        let all: Vec<_> = response.headers().get_all(header::WARNING).iter().collect();
        assert_eq!(all.len(), MAX_WARNINGS + 1);
        assert_eq!(all[MAX_WARNINGS], "299 - \"and 936 more warnings\"");
    }
}
