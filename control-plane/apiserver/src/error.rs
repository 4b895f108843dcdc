//! What an operation can be refused for, in Kubernetes' words. Knows nothing of gRPC: the
//! mapping to a status is `api::status`'.

use trellis_model::{FieldError, Resource};
use trellis_store::{Compacted, LimitExceeded};

/// Why an operation was refused.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ApiError {
    /// No such object.
    #[error("{plural} {name:?} not found")]
    NotFound {
        /// `pods`, `deployments.apps`.
        plural: String,
        /// The object's name.
        name: String,
    },
    /// An object of this name is there already.
    #[error("{}{plural} {name:?} already exists", going(.terminating))]
    AlreadyExists {
        /// `pods`.
        plural: String,
        /// The object's name.
        name: String,
        /// It is being deleted: the name is soon free.
        terminating: bool,
    },
    /// The object changed meanwhile, or a precondition does not hold.
    #[error("Operation cannot be fulfilled on {plural} {name:?}: {why}")]
    Conflict {
        /// `pods`.
        plural: String,
        /// The object's name.
        name: String,
        /// What does not hold.
        why: String,
    },
    /// A server-side apply would change fields that other managers own.
    #[error("{message}")]
    ApplyConflict {
        /// All conflicts as text.
        message: String,
        /// The path and message of each conflict.
        causes: Vec<(String, String)>,
    },
    /// The request is well formed, but its options are invalid or its patch does not fit the object.
    #[error("{0}")]
    Unprocessable(String),
    /// The kind does not support this type of patch.
    #[error("{0}")]
    UnsupportedMediaType(String),
    /// The object breaks rules; all of them at once.
    #[error("{kind} {name:?} is invalid: {}", listed(.causes))]
    Invalid {
        /// The kind's name.
        kind: Resource,
        /// The object's name.
        name: String,
        /// Every problem.
        causes: Vec<FieldError>,
    },
    /// The caller may not do it.
    #[error("{what} is forbidden: {why}")]
    Forbidden {
        /// `pods "x"`.
        what: String,
        /// Who may not do what.
        why: String,
    },
    /// A ResourceQuota has no room for the object.
    #[error("{} {name:?} is forbidden: exceeded quota: {excess}", kind.qualified_plural())]
    QuotaExceeded {
        /// The object's kind.
        kind: Resource,
        /// The object's name.
        name: String,
        /// The quota's name, and the amounts.
        excess: String,
    },
    /// Nothing can be created in a Namespace that is being deleted.
    #[error(
        "{} is forbidden: unable to create new content in namespace {namespace} because it is being terminated",
        kind.qualified_plural()
    )]
    NamespaceTerminating {
        /// The object's kind.
        kind: Resource,
        /// The Namespace's name.
        namespace: String,
    },
    /// A webhook or an admission policy refused the request, or could not be asked.
    #[error("{}", .0.message)]
    Denied(Box<Denial>),
    /// Nobody is known to have called.
    #[error("{0}")]
    Unauthenticated(String),
    /// The request makes no sense, whatever the state.
    #[error("{0}")]
    BadRequest(String),
    /// The state does not allow it now.
    #[error("{0}")]
    Precondition(String),
    /// What the call is about stands behind a node that does not answer: another member would not reach it either.
    #[error("{0}")]
    Unreachable(String),
    /// A revision or continue token that is compacted away.
    #[error("{0}")]
    Expired(String),
    /// A limit of the store.
    #[error("{0}")]
    TooLarge(#[from] LimitExceeded),
    /// A limit on how much a client may do at once.
    #[error("{who} has {limit} {what} at once, which is the limit; wait for one to finish")]
    TooMany {
        /// The client.
        who: String,
        /// "calls", "watches".
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// An eviction would violate a PodDisruptionBudget; it may succeed later.
    #[error("{0}")]
    DisruptionBudget(String),
    /// No quorum, no leader, or a peer is not reachable: trying again may help.
    #[error("{why}")]
    Unavailable {
        /// What is missing.
        why: String,
        /// Where the leader is thought to be.
        leader: Option<String>,
    },
    /// It was not done in time; whether it was done at all is unknown.
    #[error("{0}")]
    Timeout(String),
    /// A fault of ours.
    #[error("internal error: {0}")]
    Internal(String),
}

/// The fields of a `Status` that a webhook or an admission policy chooses.
#[derive(Debug, Clone)]
pub struct Denial {
    /// An HTTP status from 400 to 599.
    pub code: u16,
    /// Such as `Forbidden`; may be empty.
    pub reason: String,
    /// Names the webhook or policy.
    pub message: String,
    /// An object, or `null`.
    pub details: serde_json::Value,
}

impl Denial {
    /// Whether a webhook failed instead of giving a verdict.
    pub fn is_failure(&self) -> bool {
        self.code == 500 && self.reason == "InternalError"
    }

    /// A failure of a webhook, as opposed to its verdict.
    pub(crate) fn internal(message: String) -> Self {
        Self { code: 500, reason: "InternalError".to_owned(), message, details: serde_json::Value::Null }
    }
}

impl From<Denial> for ApiError {
    fn from(denial: Denial) -> Self {
        Self::Denied(Box::new(denial))
    }
}

/// How many of the problems an answer can name. It travels in headers, which have their limit; these are some hundred
/// problems of the usual length.
pub fn fitting(causes: &[FieldError]) -> usize {
    const TOLD_BYTES: usize = 10 * 1024;
    let mut bytes = 0;
    let fits = |cause: &&FieldError| {
        bytes += cause.field.len() + cause.message.len();
        bytes <= TOLD_BYTES
    };
    causes.iter().take_while(fits).count().max(1)
}

fn listed(causes: &[FieldError]) -> String {
    match causes {
        [one] => one.to_string(),
        many => {
            let told = &many[..fitting(many)];
            let all: Vec<String> = told.iter().map(ToString::to_string).collect();
            let left = many.len() - told.len();
            let more = if left == 0 { String::new() } else { format!(", and {left} more") };
            format!("[{}{more}]", all.join(", "))
        }
    }
}

fn going(terminating: &bool) -> &'static str {
    if *terminating { "object is being deleted: " } else { "" }
}

impl ApiError {
    /// Fails with [`ApiError::Invalid`] if there are any causes.
    pub fn refuse_invalid(kind: Resource, name: &str, causes: Vec<FieldError>) -> Result<(), Self> {
        if causes.is_empty() { Ok(()) } else { Err(Self::Invalid { kind, name: name.to_owned(), causes }) }
    }

    /// No such object.
    pub fn not_found(kind: Resource, name: &str) -> Self {
        Self::NotFound { plural: kind.qualified_plural(), name: name.to_owned() }
    }

    /// The name is taken.
    pub fn already_exists(kind: Resource, name: &str) -> Self {
        Self::AlreadyExists { plural: kind.qualified_plural(), name: name.to_owned(), terminating: false }
    }

    /// A precondition does not hold.
    pub fn conflict(kind: Resource, name: &str, why: impl Into<String>) -> Self {
        Self::Conflict { plural: kind.qualified_plural(), name: name.to_owned(), why: why.into() }
    }

    /// The object was changed since the revision that the caller has.
    pub fn modified(kind: Resource, name: &str) -> Self {
        let why = "the object has been modified; please apply your changes to the latest version \
                   and try again";
        Self::conflict(kind, name, why)
    }

    /// Not allowed.
    pub fn forbidden(kind: Resource, name: &str, why: impl Into<String>) -> Self {
        let plural = kind.qualified_plural();
        let what = if name.is_empty() { plural } else { format!("{plural} {name:?}") };
        Self::Forbidden { what, why: why.into() }
    }
}

impl From<Compacted> for ApiError {
    fn from(e: Compacted) -> Self {
        Self::Expired(e.to_string())
    }
}
