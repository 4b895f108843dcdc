//! HTTP responses, each with the headers that confine the page.

use std::convert::Infallible;

use futures::{Stream, StreamExt};
use http_body_util::{Full, StreamBody};
use hyper::StatusCode;
use hyper::body::{Bytes, Frame};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use serde_json::Value;

use crate::error::CliError;

type Frames = futures::stream::LocalBoxStream<'static, Result<Frame<Bytes>, Infallible>>;
type Body = http_body_util::Either<Full<Bytes>, StreamBody<Frames>>;
pub(super) type Response = hyper::Response<Body>;

/// With Trusted Types required and no policy allowed, the browser refuses to parse any string as HTML.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

const HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
];

fn new(status: StatusCode, content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    for (name, value) in HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

pub(super) fn file(content_type: &'static str, contents: &'static str) -> Response {
    new(StatusCode::OK, content_type, Body::Left(contents.into()))
}

pub(super) fn json(value: &Value) -> Response {
    new(StatusCode::OK, "application/json", Body::Left(value.to_string().into()))
}

/// A response that stays open. Each item is a [`line`].
pub(super) fn stream(lines: impl Stream<Item = Bytes> + 'static) -> Response {
    let frames = lines.map(|line| Ok(Frame::data(line))).boxed_local();
    new(StatusCode::OK, "application/x-ndjson", Body::Right(StreamBody::new(frames)))
}

pub(super) fn line(value: &Value) -> Bytes {
    format!("{value}\n").into()
}

pub(super) fn text(status: StatusCode, message: impl std::fmt::Display) -> Response {
    new(status, "text/plain; charset=utf-8", Body::Left(format!("{message}\n").into()))
}

/// Passes on why a call to the cluster failed.
pub(super) fn failure(error: &CliError) -> Response {
    let status = if super::is_forbidden(error) {
        StatusCode::FORBIDDEN
    } else if error.is_not_found() {
        StatusCode::NOT_FOUND
    } else {
        StatusCode::BAD_GATEWAY
    };
    text(status, super::message(error))
}
