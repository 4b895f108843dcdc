//! What went wrong, in words for a person and a code for a script.

use std::path::Path;
use std::sync::Arc;

use tonic::{Code, Status};
use trellis_model::backup_location::InvalidUrl;
use trellis_proto::file::FileError;
use trellis_proto::status;

/// Wrong usage.
pub const USAGE: u8 = 2;
const NOT_FOUND: u8 = 3;
/// The object exists already, or was changed by someone else.
pub const CONFLICT: u8 = 4;
/// The control plane or a node cannot be reached.
pub const UNAVAILABLE: u8 = 5;
/// As timeout(1).
const TIMEOUT: u8 = 124;
/// As a shell tells of a program that SIGPIPE ended.
const NO_READER: u8 = 141;

/// Every way in which a verb ends that is not success.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The arguments do not fit together.
    #[error("error: {0}")]
    Usage(String),
    /// A file, a manifest, or the machine is in the way.
    #[error("error: {0}")]
    Local(String),
    /// The server refused or could not be reached.
    #[error("{}", server_text(.0))]
    Server(Box<Status>),
    /// Something was waited for in vain.
    #[error("error: timed out {0}")]
    Timeout(String),
    /// Already told; or nobody reads what is printed; or the exit code of what `exec` ran.
    #[error("")]
    Exit(u8),
}

impl CliError {
    /// A local error from anything that can say why.
    pub fn local(why: impl std::fmt::Display) -> Self {
        CliError::Local(why.to_string())
    }

    /// The process' exit code.
    pub fn exit_code(&self) -> u8 {
        match self {
            CliError::Usage(_) => USAGE,
            CliError::Local(_) => 1,
            CliError::Timeout(_) => TIMEOUT,
            CliError::Exit(code) => *code,
            CliError::Server(s) => match s.code() {
                Code::NotFound => NOT_FOUND,
                Code::AlreadyExists | Code::Aborted => CONFLICT,
                Code::FailedPrecondition if reason(s) == "Conflict" => CONFLICT,
                Code::FailedPrecondition if reason(s) == "ServiceUnavailable" => UNAVAILABLE,
                Code::Unavailable | Code::DeadlineExceeded => UNAVAILABLE,
                _ => 1,
            },
        }
    }

    /// Data could not be written to stdout. That its reader has gone (`| head`) is no news to anybody, but what was
    /// still to be done is not done: no success.
    pub fn unwritten(why: &std::io::Error) -> Self {
        match why.kind() {
            std::io::ErrorKind::BrokenPipe => CliError::Exit(NO_READER),
            _ => CliError::Local(format!("writing to stdout: {why}")),
        }
    }

    /// Whether the server says that there is no such object.
    pub fn is_not_found(&self) -> bool {
        matches!(self, CliError::Server(s) if s.code() == Code::NotFound)
    }

    /// Whether the server refused the object as invalid.
    pub fn is_invalid(&self) -> bool {
        matches!(self, CliError::Server(s) if s.code() == Code::InvalidArgument)
    }

    /// Whether the server forbade the request, for a reason other than a ResourceQuota.
    pub fn is_forbidden_regardless_of_quota(&self) -> bool {
        matches!(self, Self::Server(s) if matches!((&**s).into(), trellis_client::Error::Forbidden(_)))
    }

    /// Whether somebody else changed the object meanwhile.
    pub fn is_conflict(&self) -> bool {
        self.exit_code() == CONFLICT
    }

    /// Whether a PodDisruptionBudget has refused an eviction.
    pub fn is_disruption_budget(&self) -> bool {
        matches!(self, Self::Server(status) if trellis_proto::status::details(status).is_some_and(|d| d.reason == "DisruptionBudget"))
    }

    /// Whether nobody answers: what is asked next would wait as long, in vain.
    pub fn is_unreachable(&self) -> bool {
        self.exit_code() == UNAVAILABLE
    }

    /// Whether the server says that it no longer has the changes since then.
    pub fn is_expired(&self) -> bool {
        matches!(self, CliError::Server(s) if reason(s) == "Expired")
    }
}

impl From<trellis_model::jsonpath::EvalError> for CliError {
    fn from(error: trellis_model::jsonpath::EvalError) -> Self {
        CliError::Local(error.to_string())
    }
}

impl From<Status> for CliError {
    fn from(s: Status) -> Self {
        CliError::Server(Box::new(s))
    }
}

impl From<trellis_client::Error> for CliError {
    fn from(error: trellis_client::Error) -> Self {
        Status::from(error).into()
    }
}

impl From<trellis_proto::client::ContextError> for CliError {
    fn from(e: trellis_proto::client::ContextError) -> Self {
        CliError::local(trellis_model::message::shorten(e))
    }
}

/// Why a context that uses OpenID Connect has no valid token.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The named context has no tokens.
    #[error("context {0:?} is not logged in; run `trellis auth login`")]
    LoggedOut(String),
    /// The named context's token has expired, and it has no refresh token.
    #[error("the login of context {0:?} has expired; run `trellis auth login`")]
    Expired(String),
    /// The provider did not issue a new token for the named context.
    #[error("cannot refresh the login of context {0:?}: {1}; try again, or run `trellis auth login`")]
    Refresh(String, Box<trellis_oidc::login::Error>),
    /// The file of logins cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
}

impl From<LoginError> for CliError {
    fn from(error: LoginError) -> Self {
        Self::local(error)
    }
}

impl From<LoginError> for Status {
    fn from(error: LoginError) -> Self {
        let mut status = Self::failed_precondition(error.to_string());
        status.set_source(Arc::new(error));
        status
    }
}

fn reason(s: &Status) -> String {
    let told = status::details(s).map(|d| d.reason).filter(|r| !r.is_empty());
    told.unwrap_or_else(|| {
        match s.code() {
            Code::NotFound => "NotFound",
            Code::AlreadyExists => "AlreadyExists",
            Code::Aborted => "Conflict",
            Code::InvalidArgument => "BadRequest",
            Code::PermissionDenied => "Forbidden",
            Code::Unauthenticated => "Unauthorized",
            Code::ResourceExhausted => "TooManyRequests",
            // An expired revision has details, so this is the transport's limit on a message.
            Code::OutOfRange => "RequestEntityTooLarge",
            Code::FailedPrecondition => "BadRequest",
            Code::DeadlineExceeded => "Timeout",
            Code::Unavailable => "ServiceUnavailable",
            Code::Unimplemented => "MethodNotAllowed",
            _ => "InternalError",
        }
        .to_owned()
    })
}

/// What the server says, all causes listed.
pub(crate) fn server_text(s: &Status) -> String {
    if std::error::Error::source(s).is_some_and(|source| source.is::<LoginError>()) {
        return format!("error: {}", s.message());
    }
    // With details, it is the API's refusal of a verb.
    if s.code() == Code::Unimplemented && status::details(s).is_none() {
        let detail = if s.message().is_empty() { String::new() } else { format!(" ({})", s.message()) };
        return format!(
            "error: this server is older than this trellis{detail}; upgrade the cluster, or use its trellis"
        );
    }
    if s.code() == Code::Unavailable && status::details(s).is_none() {
        return format!("error: the control plane cannot be reached: {}", s.message());
    }
    let causes = status::details(s).map(|d| d.causes).unwrap_or_default();
    let mut text = match reason(s).as_str() {
        "Invalid" => s.message().to_owned(),
        r => format!("Error from server ({r}): {}", s.message()),
    };
    // One cause usually stands in the message already; several are easier read as a list.
    let lines: Vec<String> = causes
        .iter()
        .map(|c| match c.field.as_str() {
            "" => c.message.clone(),
            f => format!("{f}: {}", c.message),
        })
        .filter(|l| causes.len() > 1 || !text.contains(l.as_str()))
        .collect();
    if lines.len() > 1
        && let Some(at) = lines.first().and_then(|l| text.find(l.as_str()))
    {
        // The message repeats the list: keep what stands before it.
        text.truncate(at);
        let kept = text.trim_end_matches([' ', '[', ':']).len();
        text.truncate(kept);
        text.push(':');
    }
    for l in lines {
        text.push_str("\n* ");
        text.push_str(&l);
    }
    text
}

/// Turns an error into one that names the file.
pub fn about<E: std::fmt::Display>(path: &Path) -> impl Fn(E) -> CliError {
    move |error| CliError::Local(format!("{}: {error}", path.display()))
}

impl From<&InvalidUrl> for CliError {
    fn from(error: &InvalidUrl) -> Self {
        Self::Usage(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use trellis_proto::api::Cause;

    #[test]
    fn an_unknown_method_means_an_older_server() {
        let text = CliError::from(Status::unimplemented("")).to_string();
        assert!(text.starts_with("error: this server is older than this trellis; upgrade"), "{text}");
    }

    fn cause(field: &str, message: &str) -> Cause {
        Cause { field: field.into(), reason: String::new(), message: message.into() }
    }

    #[test]
    fn all_causes_are_listed_once() {
        let causes = vec![cause("spec.a", "Required value"), cause("spec.b", "Forbidden: no")];
        let message = "Pod \"x\" is invalid: [spec.a: Required value, spec.b: Forbidden: no]";
        let s = status::with_details(Code::InvalidArgument, message, "Invalid", causes);
        assert_eq!(server_text(&s), "Pod \"x\" is invalid:\n* spec.a: Required value\n* spec.b: Forbidden: no");
        let one = vec![cause("spec.a", "Required value")];
        let message = "Pod \"x\" is invalid: spec.a: Required value";
        let s = status::with_details(Code::InvalidArgument, message, "Invalid", one);
        assert_eq!(server_text(&s), message);
    }

    #[test]
    fn exit_codes() {
        for (code, want) in [
            (Code::NotFound, 3),
            (Code::AlreadyExists, 4),
            (Code::Aborted, 4),
            (Code::Unavailable, 5),
            (Code::InvalidArgument, 1),
        ] {
            assert_eq!(CliError::from(Status::new(code, "x")).exit_code(), want);
        }
        for (reason, want) in [("Conflict", 4), ("ServiceUnavailable", 5), ("", 1)] {
            let s = status::with_details(Code::FailedPrecondition, "x", reason, Vec::new());
            assert_eq!(CliError::from(s).exit_code(), want, "{reason}");
        }
        assert_eq!(CliError::Exit(42).exit_code(), 42);
        let closed = CliError::unwritten(&std::io::ErrorKind::BrokenPipe.into());
        assert_eq!((closed.exit_code(), closed.to_string().as_str()), (141, ""), "quiet, and no success");
        let full = CliError::unwritten(&std::io::ErrorKind::StorageFull.into());
        assert_eq!(full.exit_code(), 1);
        assert!(full.to_string().starts_with("error: writing to stdout: "), "{full}");
        let e = CliError::from(Status::not_found("pods \"x\" not found"));
        assert_eq!(e.to_string(), "Error from server (NotFound): pods \"x\" not found");
    }
}
