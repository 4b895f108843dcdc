//! The one place where an error becomes a gRPC status, with all its causes in the details.

use prost::Message as _;
use tonic::{Code, Status};
use trellis_apiserver::ops::{ApiError, fitting};
use trellis_base::agents::AgentError;
use trellis_model::FieldError;
use trellis_proto::api::{Cause, StatusDetails, Subreason};
use trellis_proto::status::with_subreason;
use trellis_storage::backup::BackupError;
use trellis_storage::volumes::VolumeError;

/// Of a status' text: it travels in a header, three bytes for some characters, and clients take 60 KiB of headers.
const MAX_MESSAGE_BYTES: usize = 12 * 1024;

/// The status of a refused call. Kubernetes' reason and every cause travel in its details.
pub fn status(error: ApiError) -> Status {
    let (code, reason) = classify(&error);
    let message = cut(error.to_string(), MAX_MESSAGE_BYTES);
    let subreason = match error {
        ApiError::QuotaExceeded { .. } => Subreason::QuotaExceeded,
        ApiError::NamespaceTerminating { .. } => Subreason::NamespaceTerminating,
        _ => Subreason::Unspecified,
    };
    let (causes, leader_address) = match error {
        ApiError::Invalid { causes, .. } => {
            let told = fitting(&causes);
            let cause = |c: FieldError| Cause {
                field: cut(c.field, MAX_MESSAGE_BYTES / 4),
                reason: c.reason.to_owned(),
                message: cut(c.message, MAX_MESSAGE_BYTES / 2),
            };
            (causes.into_iter().take(told).map(cause).collect(), String::new())
        }
        ApiError::Unavailable { leader, .. } => (Vec::new(), leader.unwrap_or_default()),
        _ => (Vec::new(), String::new()),
    };
    if code == Code::Internal {
        tracing::error!(%message, "a request failed with an internal error");
    }
    let details = StatusDetails { reason: reason.to_owned(), causes, leader_address, subreason: subreason.into() };
    Status::with_details(code, message, details.encode_to_vec().into())
}

pub(crate) fn agent_status(error: AgentError) -> Status {
    match error {
        AgentError::Lookup(error) => status(error),
        AgentError::Replied(reply) => reply,
        AgentError::Unsupported { .. } => status(ApiError::BadRequest(error.to_string())),
        _ => with_subreason(&status(ApiError::Unreachable(error.to_string())), Subreason::NodeUnreachable),
    }
}

pub(crate) fn volume_status(error: VolumeError) -> Status {
    match error {
        VolumeError::Api(error) => status(error),
        VolumeError::Agent(error) => agent_status(error),
        VolumeError::Refused(refusal) => status(ApiError::Precondition(refusal.to_string())),
        _ => status(ApiError::Internal(error.to_string())),
    }
}

pub(crate) fn backup_status(error: BackupError) -> Status {
    match error {
        BackupError::VolumesUnavailable(_) => status(ApiError::Precondition(error.to_string())),
        BackupError::Restored => Status::aborted(error.to_string()),
        BackupError::ReceiverStopped | BackupError::ReceiverStalled(_) => Status::cancelled(error.to_string()),
        _ => status(ApiError::Internal(error.to_string())),
    }
}

fn cut(mut text: String, bytes: usize) -> String {
    text.truncate(text.floor_char_boundary(bytes));
    text
}

fn classify(error: &ApiError) -> (Code, &'static str) {
    match error {
        ApiError::NotFound { .. } => (Code::NotFound, "NotFound"),
        ApiError::AlreadyExists { .. } => (Code::AlreadyExists, "AlreadyExists"),
        ApiError::Conflict { .. } | ApiError::ApplyConflict { .. } => (Code::Aborted, "Conflict"),
        ApiError::Invalid { .. } | ApiError::Unprocessable(_) => (Code::InvalidArgument, "Invalid"),
        ApiError::UnsupportedMediaType(_) => (Code::InvalidArgument, "UnsupportedMediaType"),
        ApiError::Forbidden { .. } | ApiError::QuotaExceeded { .. } | ApiError::NamespaceTerminating { .. } => {
            (Code::PermissionDenied, "Forbidden")
        }
        // A webhook's code must not make a client repeat the call, or try another member.
        ApiError::Denied(denial) => match denial.code {
            401 | 403 => (Code::PermissionDenied, "Forbidden"),
            422 => (Code::InvalidArgument, "Invalid"),
            500.. => (Code::Internal, "InternalError"),
            _ => (Code::InvalidArgument, "BadRequest"),
        },
        ApiError::Unauthenticated(_) => (Code::Unauthenticated, "Unauthorized"),
        ApiError::BadRequest(_) => (Code::InvalidArgument, "BadRequest"),
        ApiError::Precondition(_) => (Code::FailedPrecondition, "Conflict"),
        // Not UNAVAILABLE: a client would ask the other members, in vain.
        ApiError::Unreachable(_) => (Code::FailedPrecondition, "ServiceUnavailable"),
        ApiError::DisruptionBudget(_) => (Code::FailedPrecondition, "DisruptionBudget"),
        ApiError::Expired(_) => (Code::OutOfRange, "Expired"),
        ApiError::TooLarge(_) => (Code::ResourceExhausted, "RequestEntityTooLarge"),
        ApiError::TooMany { .. } => (Code::ResourceExhausted, "TooManyRequests"),
        ApiError::Unavailable { .. } => (Code::Unavailable, "ServiceUnavailable"),
        ApiError::Timeout(_) => (Code::DeadlineExceeded, "Timeout"),
        ApiError::Internal(_) => (Code::Internal, "InternalError"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use trellis_model::Resource;
    use trellis_storage::volumes::Refusal;

    use super::*;

    #[test]
    fn each_error_has_its_code_and_reason() {
        let text = || "x".to_owned();
        let cases = [
            (ApiError::not_found(Resource::Pod, "p"), Code::NotFound, "NotFound"),
            (ApiError::already_exists(Resource::Pod, "p"), Code::AlreadyExists, "AlreadyExists"),
            (ApiError::conflict(Resource::Pod, "p", text()), Code::Aborted, "Conflict"),
            (ApiError::forbidden(Resource::Pod, "p", text()), Code::PermissionDenied, "Forbidden"),
            (ApiError::BadRequest(text()), Code::InvalidArgument, "BadRequest"),
            (ApiError::Precondition(text()), Code::FailedPrecondition, "Conflict"),
            (ApiError::Unreachable(text()), Code::FailedPrecondition, "ServiceUnavailable"),
            (ApiError::Expired(text()), Code::OutOfRange, "Expired"),
            (ApiError::Unavailable { why: text(), leader: None }, Code::Unavailable, "ServiceUnavailable"),
            (ApiError::Internal(text()), Code::Internal, "InternalError"),
        ];
        for (error, code, reason) in cases {
            let told = status(error);
            assert_eq!(told.code(), code, "{told:?}");
            assert_eq!(trellis_proto::status::details(&told).unwrap().reason, reason);
        }
    }

    #[test]
    fn management_errors_keep_their_released_codes_and_messages() {
        let from_agent = |reply| volume_status(AgentError::of_newer_call("n1", reply).into());
        let own = trellis_proto::status::with_details(Code::Unavailable, "busy", "Own", Vec::new());
        let down = "the agent of node n1 cannot be reached (reset): the node may be down (see `trellis get nodes`)";
        let old = "node n1 does not support this; upgrade its agent";
        let not_ready = volume_status(Refusal::NotReady("n1".into()).into());
        for (found, code, reason, message) in [
            (from_agent(own), Code::Unavailable, "Own", "busy"),
            (from_agent(Status::unavailable("reset")), Code::FailedPrecondition, "ServiceUnavailable", down),
            (from_agent(Status::unimplemented("")), Code::InvalidArgument, "BadRequest", old),
            (not_ready, Code::FailedPrecondition, "Conflict", "node n1 is not Ready"),
            (backup_status(BackupError::ReceiverStopped), Code::Cancelled, "", "the backup's receiver has stopped"),
        ] {
            let details = trellis_proto::status::details(&found).unwrap_or_default();
            assert_eq!((found.code(), &*details.reason, found.message()), (code, reason, message));
        }
    }

    #[test]
    fn errors_that_share_a_reason_have_subreasons() {
        let quota = ApiError::QuotaExceeded { kind: Resource::Pod, name: "p".into(), excess: "small".into() };
        let terminating = ApiError::NamespaceTerminating { kind: Resource::Pod, namespace: "a".into() };
        let broken = Status::from_error(Box::new(std::io::Error::other("reset")));
        for (found, subreason) in [
            (status(quota), Subreason::QuotaExceeded),
            (status(terminating), Subreason::NamespaceTerminating),
            (status(ApiError::forbidden(Resource::Pod, "p", "exceeded quota")), Subreason::Unspecified),
            (agent_status(AgentError::of_call("n1", broken)), Subreason::NodeUnreachable),
        ] {
            assert_eq!(trellis_proto::status::subreason(&found), subreason, "{found:?}");
        }
    }

    #[test]
    fn every_cause_travels() {
        let causes = vec![FieldError::type_invalid("spec.a", "no"), FieldError::type_invalid("spec.b", "no")];
        let error = ApiError::Invalid { kind: Resource::Pod, name: "p".into(), causes };
        let status = status(error);
        assert_eq!(status.code(), Code::InvalidArgument);
        let details = trellis_proto::status::details(&status).unwrap();
        assert_eq!(details.reason, "Invalid");
        let fields: Vec<_> = details.causes.iter().map(|c| c.field.as_str()).collect();
        assert_eq!(fields, ["spec.a", "spec.b"]);
        let message = status.message();
        assert!(message.starts_with("Pod \"p\" is invalid: [spec.a: "), "{message}");
    }

    #[test]
    fn a_refusal_fits_the_headers_that_clients_take() {
        let long = "\u{7}".repeat(4_000);
        let causes = (0..500).map(|i| FieldError::type_invalid(&format!("spec.a[{i}]"), &long)).collect();
        for error in
            [ApiError::Invalid { kind: Resource::Pod, name: "p".into(), causes }, ApiError::BadRequest(long.repeat(10))]
        {
            let response = status(error).into_http::<tonic::body::Body>();
            let bytes: usize = response.headers().iter().map(|(k, v)| k.as_str().len() + v.len() + 32).sum();
            assert!(bytes < trellis_proto::client::MAX_HEADERS_BYTES as usize, "{bytes}");
        }
    }
}
