//! The frozen types of format 1, which are stored in the log and in snapshots and sent between members.
//!
//! postcard is positional: adding, removing or reordering a field, or inserting a variant, changes the meaning of
//! existing bytes. A new variant may be appended to an enum, but must not be proposed before the feature level that
//! introduces it. The tests here and those that read `tests/fixtures/` pin every byte.

mod command;
mod key;
mod object;
mod outcome;
#[cfg(test)]
mod tests;

pub use command::{
    Command, CommandDecodeError, LimitExceeded, MAX_OBJECT_BYTES, MAX_REQUEST_ID_BYTES, MAX_TRANSACTION_BYTES,
    MAX_TRANSACTION_OPS, Op, SysWhen, When,
};
pub use key::Key;
pub use object::{Index, Stored, Versioned, splice_revision};
pub use outcome::{Current, OpError, Outcome};
