//! Repeats a write that has met a conflict.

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
