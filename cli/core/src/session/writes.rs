//! The released types of a session's writes, which convert to those of the typed client.

use serde_json::Value;
use trellis_proto::api::ApplyOutcome;

use crate::error::CliError;

/// Tries when somebody else changes the object meanwhile.
const TRIES: usize = 5;

/// Does what reads an object and writes what follows from it, again when it was changed in between: a roll-out
/// writes a Deployment's status many times a second.
pub async fn unless_changed<T>(mut edit: impl AsyncFnMut() -> Result<T, CliError>) -> Result<T, CliError> {
    for _ in 1..TRIES {
        match edit().await {
            Err(e) if e.is_conflict() => {}
            done => return done,
        }
    }
    edit().await
}

/// How a whole object is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// Fails if the object exists.
    Create,
    /// Creates the object, or merges with it.
    Apply,
    /// Fails unless the object exists.
    Replace,
}

impl Write {
    /// The field manager that kubectl uses for it.
    pub fn manager(self) -> &'static str {
        match self {
            Self::Create => "kubectl-create",
            Self::Apply => "kubectl-client-side-apply",
            Self::Replace => "kubectl-replace",
        }
    }
}

impl From<Write> for trellis_client::Write {
    fn from(how: Write) -> Self {
        match how {
            Write::Create => Self::Create,
            Write::Apply => Self::Apply,
            Write::Replace => Self::Replace,
        }
    }
}

/// The server's reply to a write.
#[derive(Debug)]
pub struct Written {
    /// The object as the server stored it.
    pub object: Value,
    /// Whether it was created, changed or left as it was.
    pub outcome: ApplyOutcome,
    /// Not printed yet.
    pub warnings: Vec<String>,
}

/// How to delete.
#[derive(Clone, Debug, Default)]
pub struct Deletion {
    /// `None` for the object's own.
    pub grace_period_seconds: Option<i64>,
    /// Deletes only the object with this UID, unless it is empty.
    pub uid: String,
    /// Keeps the dependents.
    pub orphan: bool,
    /// Deletes the dependents first.
    pub foreground: bool,
    /// Only checks the request.
    pub dry_run: bool,
}

impl From<&Deletion> for trellis_client::Deletion {
    fn from(how: &Deletion) -> Self {
        let Deletion { grace_period_seconds, uid, orphan, foreground, dry_run } = how.clone();
        Self { grace_period_seconds, uid, orphan, foreground, dry_run }
    }
}
