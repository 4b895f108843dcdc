//! Why a call failed.

use std::fmt;

use tonic::{Code, Status};
use trellis_proto::api::{ObjectKey, Subreason};
use trellis_proto::status::{details, retryable};

/// A failed call, by what the caller can do about it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The object, or its Namespace, does not exist.
    #[error("{} not found", .0.object)]
    NotFound(Failure),
    /// The object has changed since it was read, another field manager owns a field, or a precondition does not hold.
    #[error("{0}")]
    Conflict(Failure),
    /// The name is taken.
    #[error("{0}")]
    AlreadyExists(Failure),
    /// The object or the request is malformed, or the control plane is too old for it.
    #[error("{0}")]
    Invalid(Failure),
    /// Authorization or admission has refused the request.
    #[error("{0}")]
    Forbidden(Failure),
    /// A ResourceQuota has no room for the object.
    #[error("{0}")]
    QuotaExceeded(Failure),
    /// The revision was compacted, so the objects must be listed again.
    #[error("{0}")]
    Expired(Failure),
    /// No member of the control plane has answered in time. A write may have happened.
    #[error("{0}")]
    Unavailable(Failure),
    /// The control plane cannot reach the node's agent.
    #[error("{0}")]
    NodeUnreachable(Failure),
    /// A node's disk or volume has no space left.
    #[error("{0}")]
    DiskFull(Failure),
    /// An object cannot be converted to or from JSON.
    #[error("{0}")]
    Json(Failure),
    /// See the status.
    #[error("{0}")]
    Other(Failure),
}

/// What a failed call was about, and its answer.
#[derive(Debug)]
#[non_exhaustive]
pub struct Failure {
    /// See [`describe`].
    pub object: String,
    /// [`trellis_proto::status::details`] reads the invalid fields from it.
    pub status: Status,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.object, self.status.message())
    }
}

impl Error {
    /// Classifies the status of a call about `key`.
    pub fn new(key: &ObjectKey, status: Status) -> Self {
        let details = details(&status).unwrap_or_default();
        let subreason = details.subreason();
        let variant = match (status.code(), details.reason.as_str()) {
            _ if subreason == Subreason::QuotaExceeded => Self::QuotaExceeded,
            _ if subreason == Subreason::NodeUnreachable => Self::NodeUnreachable,
            _ if subreason == Subreason::DiskFull => Self::DiskFull,
            (Code::NotFound, _) | (_, "NotFound") => Self::NotFound,
            (Code::Aborted | Code::FailedPrecondition, "") | (_, "Conflict") => Self::Conflict,
            (Code::AlreadyExists, _) => Self::AlreadyExists,
            (Code::InvalidArgument | Code::Unimplemented, _) => Self::Invalid,
            (Code::PermissionDenied, _) => Self::Forbidden,
            (Code::OutOfRange, _) => Self::Expired,
            (code, _) if code == Code::DeadlineExceeded || retryable(&status) => Self::Unavailable,
            _ => Self::Other,
        };
        variant(Failure { object: describe(key), status })
    }

    /// See [`Error::Json`].
    pub fn json(key: &ObjectKey, why: impl fmt::Display) -> Self {
        Self::Json(Failure { object: describe(key), status: Status::internal(format!("invalid {}: {why}", key.kind)) })
    }
}

/// For a call that did not go through an [`Api`](crate::Api).
impl From<&Status> for Error {
    fn from(status: &Status) -> Self {
        Self::new(&ObjectKey::default(), status.clone())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        use Error::*;
        match error {
            NotFound(failure) | Conflict(failure) | AlreadyExists(failure) | Invalid(failure) => failure.status,
            Forbidden(failure) | QuotaExceeded(failure) | Expired(failure) | Unavailable(failure) => failure.status,
            NodeUnreachable(failure) | DiskFull(failure) | Json(failure) | Other(failure) => failure.status,
        }
    }
}

/// `Kind namespace/name`, for messages.
pub fn describe(key: &ObjectKey) -> String {
    match key.namespace.as_str() {
        "" => format!("{} {}", key.kind, key.name),
        namespace => format!("{} {namespace}/{}", key.kind, key.name),
    }
}

#[cfg(test)]
mod tests {
    use trellis_proto::status::{with_details, with_subreason};

    use super::*;

    #[test]
    fn a_status_is_classified_and_survives_it() {
        for (code, reason, message, variant) in [
            (Code::NotFound, "NotFound", "pods \"exceeded quota\" not found", "NotFound"),
            (Code::Aborted, "Conflict", "modified", "Conflict"),
            (Code::FailedPrecondition, "Conflict", "another UID", "Conflict"),
            (Code::FailedPrecondition, "DisruptionBudget", "no disruption left", "Other"),
            (Code::FailedPrecondition, "ServiceUnavailable", "the port cannot be reached", "Other"),
            (Code::AlreadyExists, "AlreadyExists", "taken", "AlreadyExists"),
            (Code::InvalidArgument, "Invalid", "spec: \"No space left on device\"", "Invalid"),
            (Code::PermissionDenied, "Forbidden", "a webhook says: exceeded quota", "Forbidden"),
            (Code::OutOfRange, "Expired", "compacted", "Expired"),
            (Code::Unavailable, "ServiceUnavailable", "no leader", "Unavailable"),
            (Code::Internal, "InternalError", "no file \"No space left on device\"", "Other"),
        ] {
            let error = Error::from(&with_details(code, message, reason, Vec::new()));
            assert!(format!("{error:?}").starts_with(&format!("{variant}(")), "{error:?}");
            let status = Status::from(error);
            assert_eq!((status.code(), status.message()), (code, message));
        }
    }

    #[test]
    fn a_subreason_selects_its_variant() {
        let error = |code, subreason| Error::from(&with_subreason(&Status::new(code, "x"), subreason));
        assert!(matches!(error(Code::PermissionDenied, Subreason::QuotaExceeded), Error::QuotaExceeded(_)));
        assert!(matches!(error(Code::PermissionDenied, Subreason::NamespaceTerminating), Error::Forbidden(_)));
        assert!(matches!(error(Code::FailedPrecondition, Subreason::NodeUnreachable), Error::NodeUnreachable(_)));
        assert!(matches!(error(Code::Internal, Subreason::DiskFull), Error::DiskFull(_)));
    }
}
