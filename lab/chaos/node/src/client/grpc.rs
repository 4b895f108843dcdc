//! One call of gRPC's health service. tonic's channel would hide a lost connection by opening another.

use http_body_util::{BodyExt, Full, Limited};
use hyper::{StatusCode, body::Bytes, client::conn::http2::SendRequest, header};
use prost::Message;
use tonic::Code;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus};

use super::{
    connection::add_headers,
    request::{Failure, no_answer},
};
use crate::scenario::Http;

/// A flag for compression, and the length of the message.
const PREFIX_BYTES: usize = 5;
const MAX_RESPONSE_BYTES: usize = 64 << 10;

pub(super) async fn check_health(
    sender: &mut SendRequest<Full<Bytes>>,
    authority: &str,
    http: &Http,
) -> Result<(), Failure> {
    let request = build(authority, http).map_err(no_answer)?;
    let (head, body) = sender.send_request(request).await.map_err(no_answer)?.into_parts();
    if head.status != StatusCode::OK {
        return Err(Failure::Status(head.status.as_u16()));
    }
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(no_answer)?;
    // A response without a message has its status in the headers.
    let status = body.trailers().unwrap_or(&head.headers).get("grpc-status");
    match status.map(|code| Code::from_bytes(code.as_bytes())) {
        Some(Code::Ok) => {}
        Some(code) => return Err(Failure::Grpc(code)),
        None => return Err(no_answer("the response has no gRPC status")),
    }
    let bytes = body.to_bytes();
    let response = HealthCheckResponse::decode(bytes.get(PREFIX_BYTES..).unwrap_or_default()).map_err(no_answer)?;
    match response.status() {
        ServingStatus::Serving => Ok(()),
        status => Err(no_answer(format!("the health status is {}", status.as_str_name()))),
    }
}

fn build(authority: &str, http: &Http) -> Result<hyper::Request<Full<Bytes>>, hyper::http::Error> {
    let message = HealthCheckRequest { service: http.path.trim_start_matches('/').to_owned() }.encode_to_vec();
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let scheme = if http.tls.is_some() { "https" } else { "http" };
    let authority = http.host_header().unwrap_or(authority);
    let mut request = hyper::Request::post(format!("{scheme}://{authority}/grpc.health.v1.Health/Check"))
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .body(Full::from(frame))?;
    add_headers(request.headers_mut(), http)?;
    request.headers_mut().remove(header::HOST);
    Ok(request)
}
