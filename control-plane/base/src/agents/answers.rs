//! What agents answer: their machines may be anybody's by now, and members read it.

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::BodyExt as _;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::util::MapResponse;

const DETAILS: &str = "grpc-status-details-bin";
/// gRPC sends it without padding, and takes it either way.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A channel to an agent.
pub type AgentChannel = MapResponse<Channel, fn(http::Response<Body>) -> http::Response<Body>>;

/// Drops the details of a refusal that are not base64: tonic panics over them, which would end this member.
pub(crate) fn readable(channel: Channel) -> AgentChannel {
    MapResponse::new(channel, without_unreadable)
}

fn without_unreadable(response: http::Response<Body>) -> http::Response<Body> {
    let (mut head, body) = response.into_parts();
    clean(&mut head.headers);
    let body = body.map_frame(|frame| match frame.into_trailers() {
        Ok(mut trailers) => {
            clean(&mut trailers);
            Frame::trailers(trailers)
        }
        Err(frame) => frame,
    });
    http::Response::from_parts(head, Body::new(body))
}

fn clean(headers: &mut HeaderMap) {
    if headers.get(DETAILS).is_some_and(|details| BASE64.decode(details).is_err()) {
        tracing::warn!("cannot decode the error details from a node agent");
        headers.remove(DETAILS);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use tonic::{Code, Status};

    use super::*;

    #[tokio::test]
    async fn details_that_are_no_base64_are_left_out() {
        for (details, kept) in [("###", false), ("YQ", true), ("YQ==", true)] {
            let mut refusal = HeaderMap::new();
            refusal.insert("grpc-status", "5".parse().unwrap());
            refusal.insert(DETAILS, details.parse().unwrap());
            let body = http_body_util::Full::<bytes::Bytes>::default();
            let trailers = refusal.clone();
            let body = body.with_trailers(async move { Some(Ok(trailers)) });
            let mut response = http::Response::new(Body::new(body));
            *response.headers_mut() = refusal;

            let (head, body) = without_unreadable(response).into_parts();
            let trailers = body.collect().await.unwrap().trailers().cloned().unwrap();
            for told in [head.headers, trailers] {
                let told = Status::from_header_map(&told).unwrap();
                assert_eq!((told.code(), !told.details().is_empty()), (Code::NotFound, kept), "{details}");
            }
        }
    }
}
