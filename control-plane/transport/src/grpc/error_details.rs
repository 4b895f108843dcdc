//! Chooses the encoding of `grpc-status-details-bin` for each call.
//!
//! Handlers put a [`StatusDetails`] there, which released clients decode. gRPC's convention is a `google.rpc.Status`,
//! and Go's library reports anything else as `Internal`. No message decodes as both.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::{HeaderMap, HeaderValue, header};
use http_body_util::BodyExt as _;
use prost::Message as _;
use tonic::Status;
use tonic::body::Body;
use tonic_types::{ErrorDetails, FieldViolation, StatusExt as _};
use trellis_proto::api::StatusDetails;

/// For reflection, with which grpcurl prints the details.
pub const DESCRIPTORS: &[u8] = tonic_types::pb::FILE_DESCRIPTOR_SET;

const FORMAT_HEADER: &str = "trellis-error-details";
const DOMAIN: &str = "trellis.dev";
// Once encoded, these stay below the 8 KiB of metadata that the C, Python and Java libraries accept.
const MAX_MESSAGE_BYTES: usize = 1024;
const MAX_VIOLATIONS_BYTES: usize = 2048;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorFormat {
    /// `trellis.api.v1.StatusDetails`.
    Legacy,
    /// `google.rpc.Status`, shortened to fit every library's default limit.
    Standard,
    /// `google.rpc.Status` in full, because Go's library accepts 16 MiB.
    Go,
}

impl ErrorFormat {
    pub fn requested(headers: &HeaderMap) -> Self {
        let agent = headers.get(header::USER_AGENT).map(HeaderValue::as_bytes).unwrap_or_default();
        match headers.get(FORMAT_HEADER).map(HeaderValue::as_bytes) {
            Some(b"legacy") => Self::Legacy,
            _ if memchr::memmem::find(agent, b"grpc-go").is_some() => Self::Go,
            Some(b"standard") => Self::Standard,
            _ => Self::Legacy,
        }
    }

    /// An error is in the headers or, once a stream has started, in the trailers.
    pub fn apply(self, mut response: http::Response<Body>) -> http::Response<Body> {
        if self == Self::Legacy {
            return response;
        }
        self.convert(response.headers_mut());
        response.map(|body| {
            Body::new(body.map_frame(move |mut frame| {
                if let Some(trailers) = frame.trailers_mut() {
                    self.convert(trailers);
                }
                frame
            }))
        })
    }

    fn convert(self, headers: &mut HeaderMap) {
        let Some(encoded) = headers.remove(Status::GRPC_STATUS_DETAILS) else { return };
        let details = STANDARD_NO_PAD.decode(encoded).ok().and_then(|bytes| StatusDetails::decode(&*bytes).ok());
        if let Some((status, details)) = Status::from_header_map(headers).zip(details) {
            // If this fails, the code and the message remain.
            let _ = self.standard(&status, details).add_header(headers);
        }
    }

    fn standard(self, status: &Status, details: StatusDetails) -> Status {
        let (message_bytes, mut free_bytes) = match self {
            Self::Go => (usize::MAX, usize::MAX),
            _ => (MAX_MESSAGE_BYTES, MAX_VIOLATIONS_BYTES),
        };
        let shortened = |text: &str| text[..text.floor_char_boundary(message_bytes)].to_owned();
        let mut violations = Vec::new();
        for mut cause in details.causes {
            cause.message = shortened(&cause.message);
            let Some(rest) = free_bytes.checked_sub(cause.encoded_len()) else { break };
            free_bytes = rest;
            violations.push(FieldViolation { reason: cause.reason, ..FieldViolation::new(cause.field, cause.message) });
        }
        let mut metadata = std::collections::HashMap::new();
        if !details.leader_address.is_empty() {
            metadata.insert("leaderAddress".to_owned(), details.leader_address);
        }
        let mut standard = ErrorDetails::with_error_info(details.reason, DOMAIN, metadata);
        if !violations.is_empty() {
            standard.set_bad_request(violations);
        }
        Status::with_error_details(status.code(), shortened(status.message()), standard)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_apiserver::ops::ApiError;
    use trellis_model::{FieldError, Resource};

    use super::*;
    use crate::grpc::status::status;

    #[test]
    fn a_large_error_fits_in_8_kib_and_keeps_its_first_fields() {
        for length in [1, 300, 4_000] {
            let causes = (0..500).map(|i| FieldError::type_invalid(&format!("a[{i}]"), "é".repeat(length).as_str()));
            let error = status(ApiError::Invalid { kind: Resource::Pod, name: "p".into(), causes: causes.collect() });
            let response = ErrorFormat::Standard.apply(error.into_http());
            let bytes: usize = response.headers().iter().map(|(k, v)| k.as_str().len() + v.len() + 32).sum();
            assert!(bytes < 8_000, "{bytes}");
            let received = Status::from_header_map(response.headers()).unwrap();
            assert_eq!(received.get_details_bad_request().unwrap().field_violations[0].field, "a[0]");
        }
    }
}
