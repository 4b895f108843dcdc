//! The options of a delete, which admission and the audit log see too.

use serde_json::{Value, json};

/// What a Delete asks for besides its target.
#[derive(Debug, Clone, Default)]
pub struct DeleteArgs {
    /// `None`: the object's own.
    pub grace_seconds: Option<i64>,
    /// Must match; empty: any.
    pub uid: String,
    /// Must match; 0: any.
    pub revision: u64,
    /// Dependents stay.
    pub orphan: bool,
    /// Dependents go first.
    pub foreground: bool,
    /// What applies if neither `orphan` nor `foreground` is set.
    pub otherwise: Propagation,
}

/// What becomes of the dependents when a deletion asks neither to orphan them nor to delete them first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Propagation {
    /// As the object's `orphan` or `foregroundDeletion` finalizer says; without one they are deleted afterwards.
    #[default]
    Unspecified,
    /// The same, but without such a finalizer they stay. Jobs and ReplicationControllers have this default over REST.
    OrphanByDefault,
    /// They are deleted afterwards, and both finalizers are removed.
    Background,
}

/// `args` as `DeleteOptions`.
pub(crate) fn delete_options(args: &DeleteArgs) -> Value {
    let mut options = json!({"kind": "DeleteOptions"});
    if let Some(seconds) = args.grace_seconds {
        options["gracePeriodSeconds"] = seconds.into();
    }
    if !args.uid.is_empty() {
        options["preconditions"]["uid"] = args.uid.as_str().into();
    }
    if args.revision != 0 {
        options["preconditions"]["resourceVersion"] = args.revision.to_string().into();
    }
    if args.orphan {
        options["propagationPolicy"] = "Orphan".into();
    } else if args.foreground {
        options["propagationPolicy"] = "Foreground".into();
    } else if args.otherwise == Propagation::Background {
        options["propagationPolicy"] = "Background".into();
    }
    options
}
