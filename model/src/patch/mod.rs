//! Patches and field ownership, on JSON values of any kind.
//!
//! JSON merge patches are in [`crate::merge`], and [`crate::apply`] combines these parts into client-side apply.

mod diff;
mod field_set;
mod json;
mod ownership;
mod strategic;
mod structured;
#[cfg(test)]
mod tests;

pub use diff::{merge_diff, strategic_diff};
pub use json::json_patch;
pub use ownership::{Apply, ApplyError, Conflict, Manager, Ownership};
pub use strategic::strategic_merge;

/// Why a patch was not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch is not well formed.
    #[error("{0}")]
    Malformed(String),
    /// The patch does not fit the object, or one of its tests failed.
    #[error("{0}")]
    Failed(String),
    /// The patch exceeds a limit.
    #[error("{what} is {actual}, the limit is {limit}")]
    TooLarge {
        /// What was counted.
        what: &'static str,
        /// The limit.
        limit: usize,
        /// The count.
        actual: usize,
    },
}
