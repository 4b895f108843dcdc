//! Chooses the encoding of `grpc-status-details-bin` for each call.
//!
//! Handlers put a [`StatusDetails`] there, which released clients decode. gRPC's convention is a `google.rpc.Status`,
//! and Go's library reports anything else as `Internal`. No message decodes as both.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::{HeaderMap, HeaderValue, header};
use http_body_util::BodyExt as _;
use prost::Message as _;
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation, StatusExt as _};
use trellis_proto::api::{Cause, StatusDetails, Subreason};

/// For reflection, with which grpcurl prints the details.
pub const DESCRIPTORS: &[u8] = tonic_types::pb::FILE_DESCRIPTOR_SET;

const FORMAT_HEADER: &str = "trellis-error-details";
const DOMAIN: &str = "trellis.dev";
/// The C, Python and Java libraries accept 8 KiB, including the headers that the server adds later.
const MAX_METADATA_BYTES: usize = 8000;
// Once encoded, these stay below that limit.
const MAX_MESSAGE_BYTES: usize = 1024;
const MAX_VIOLATIONS_BYTES: usize = 2048;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorFormat {
    /// `trellis.api.v1.StatusDetails`.
    Legacy,
    /// The same, shortened if the client's library would replace the error with `RESOURCE_EXHAUSTED`.
    ShortLegacy,
    /// `google.rpc.Status`, shortened to fit every library's default limit.
    Standard,
    /// `google.rpc.Status` in full, because Go's library accepts 16 MiB.
    Go,
}

impl ErrorFormat {
    pub fn requested(headers: &HeaderMap) -> Self {
        let agent = headers.get(header::USER_AGENT).map(HeaderValue::as_bytes).unwrap_or_default();
        let is_library = |name: &str| memchr::memmem::find(agent, name.as_bytes()).is_some();
        match headers.get(FORMAT_HEADER).map(HeaderValue::as_bytes) {
            Some(b"legacy") => Self::Legacy,
            _ if is_library("grpc-go") => Self::Go,
            Some(b"standard") => Self::Standard,
            _ if is_library("grpc-c/") || is_library("grpc-java") => Self::ShortLegacy,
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
        let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum();
        if self == Self::ShortLegacy && bytes <= MAX_METADATA_BYTES {
            return;
        }
        let encoded = headers.remove(Status::GRPC_STATUS_DETAILS).and_then(|text| STANDARD_NO_PAD.decode(text).ok());
        let Some(status) = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok) else { return };
        let details = encoded.and_then(|bytes| StatusDetails::decode(&*bytes).ok());
        let by_code = || StatusDetails { reason: default_reason(status.code()), ..StatusDetails::default() };
        // If this fails, the code and the message remain.
        let _ = self.encode(&status, details.unwrap_or_else(by_code)).add_header(headers);
    }

    fn encode(self, status: &Status, mut details: StatusDetails) -> Status {
        let (message_bytes, max_bytes) = match self {
            Self::Go => (usize::MAX, usize::MAX),
            _ => (MAX_MESSAGE_BYTES, MAX_VIOLATIONS_BYTES),
        };
        let shortened = |text: &str| text[..text.floor_char_boundary(message_bytes)].to_owned();
        let mut bytes = 0;
        details.causes.retain_mut(|cause| {
            cause.message = shortened(&cause.message);
            bytes += cause.encoded_len();
            bytes <= max_bytes
        });
        if self == Self::ShortLegacy {
            return Status::with_details(status.code(), shortened(status.message()), details.encode_to_vec().into());
        }
        let violation = |c: Cause| FieldViolation { reason: c.reason, ..FieldViolation::new(c.field, c.message) };
        let violations = Vec::from_iter(details.causes.into_iter().map(violation));
        let mut metadata = std::collections::HashMap::new();
        if let Ok(subreason) = Subreason::try_from(details.subreason)
            && subreason != Subreason::Unspecified
        {
            metadata.insert("subreason".to_owned(), subreason.as_str_name().to_owned());
        }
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

/// For an error without details, such as one from a node agent.
fn default_reason(code: Code) -> String {
    match code {
        Code::InvalidArgument => "BadRequest".into(),
        Code::Aborted | Code::FailedPrecondition => "Conflict".into(),
        Code::PermissionDenied => "Forbidden".into(),
        Code::Unauthenticated => "Unauthorized".into(),
        Code::Unavailable => "ServiceUnavailable".into(),
        Code::DeadlineExceeded => "Timeout".into(),
        Code::Internal => "InternalError".into(),
        other => format!("{other:?}"),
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
    fn an_error_without_details_gets_a_reason() {
        let response = ErrorFormat::Go.apply(Status::invalid_argument("no previous run").into_http());
        let received = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(received.get_details_error_info().unwrap().reason, "BadRequest");
        assert!(!ErrorFormat::Go.apply(Status::ok("").into_http()).headers().contains_key(Status::GRPC_STATUS_DETAILS));
    }

    #[test]
    fn legacy_details_are_shortened_only_if_the_library_would_refuse_them() {
        let python = "grpc-python/1.60.0 grpc-c/37.0.0 (linux; chttp2)";
        for (agent, count, is_whole) in [(python, 8, true), (python, 60, false), ("tonic/0.14", 60, true)] {
            let causes = (0..count).map(|i| FieldError::type_invalid(&format!("a[{i}]"), "x".repeat(300).as_str()));
            let error = status(ApiError::Invalid { kind: Resource::Pod, name: "p".into(), causes: causes.collect() });
            let request = HeaderMap::from_iter([(header::USER_AGENT, HeaderValue::from_static(agent))]);
            let response = ErrorFormat::requested(&request).apply(error.clone().into_http());
            let received = Status::from_header_map(response.headers()).unwrap();
            assert_eq!(received.details() == error.details(), is_whole, "{agent} {count}");
            assert!(is_whole || response.headers().values().map(HeaderValue::len).sum::<usize>() < 7_000);
            assert_eq!(trellis_proto::status::details(&received).unwrap().causes[0].field, "a[0]");
        }
    }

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
