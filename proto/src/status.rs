//! Reading what a refused call carries.

use prost::Message;
use tonic::{Code, Status};

use crate::api::{Cause, StatusDetails, Subreason};

/// The details of a refusal, when the other side sent any.
#[must_use]
pub fn details(status: &Status) -> Option<StatusDetails> {
    let bytes = status.details();
    if bytes.is_empty() { None } else { StatusDetails::decode(bytes).ok() }
}

/// Makes a status that carries `reason` and `causes`.
#[must_use]
pub fn with_details(code: Code, message: impl Into<String>, reason: &str, causes: Vec<Cause>) -> Status {
    let details = StatusDetails { reason: reason.to_owned(), causes, ..StatusDetails::default() };
    Status::with_details(code, message, details.encode_to_vec().into())
}

/// The same status with a subreason in its details. Its metadata is not kept.
#[must_use]
pub fn with_subreason(status: &Status, subreason: Subreason) -> Status {
    let details = StatusDetails { subreason: subreason.into(), ..details(status).unwrap_or_default() };
    Status::with_details(status.code(), status.message(), details.encode_to_vec().into())
}

/// The subreason in the details, if there is one.
#[must_use]
pub fn subreason(status: &Status) -> Subreason {
    details(status).unwrap_or_default().subreason()
}

/// Whether this process's transport made the status, because the connection broke under the call.
#[must_use]
pub fn is_broken_connection(status: &Status) -> bool {
    let has_source = std::error::Error::source(status).is_some();
    has_source && matches!(status.code(), Code::Unknown | Code::Cancelled | Code::Internal)
}

/// May the same request be sent again, to this member or the next, without asking a person?
///
/// True where the call did not run or where a request id makes running it twice harmless.
#[must_use]
pub fn retryable(status: &Status) -> bool {
    status.code() == Code::Unavailable || is_broken_connection(status)
}

/// Whether a member has answered that it cannot serve now, for example because it has no quorum.
pub(crate) fn refused_by_member(status: &Status) -> bool {
    status.code() == Code::Unavailable && details(status).is_some()
}

/// The reason of a call that a member refused because of load.
pub const TOO_MANY_REQUESTS: &str = "TooManyRequests";

/// Whether the member is healthy but busy, so that the call should be sent to it again after a pause.
#[must_use]
pub fn throttled(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && details(status).is_some_and(|d| d.reason == TOO_MANY_REQUESTS)
}

/// Is it TLS that said no, on the way to a member? A member's own refusal carries details.
#[must_use]
pub(crate) fn refused_by_tls(status: &Status) -> bool {
    status.code() == Code::Unauthenticated && details(status).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_transports_own_error_is_a_broken_connection() {
        assert!(retryable(&Status::from_error(Box::new(std::io::Error::other("reset")))));
        assert!(!retryable(&Status::internal("the webhook said: connection error")));
    }

    #[test]
    fn a_subreason_is_added_to_the_details() {
        let plain = with_details(Code::Internal, "full", "InternalError", Vec::new());
        assert_eq!(subreason(&plain), Subreason::Unspecified);
        let full = with_subreason(&plain, Subreason::DiskFull);
        assert_eq!((subreason(&full), full.message()), (Subreason::DiskFull, "full"));
        assert_eq!(details(&full).map(|details| details.reason).as_deref(), Some("InternalError"));
    }
}
