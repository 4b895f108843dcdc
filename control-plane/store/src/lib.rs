//! The store: a deterministic state machine of objects, held in memory, with one global
//! revision and a bounded history for watches.
//!
//! Owners: [`state`] decides what a command does (pure: no clock, no randomness, no hash
//! order); [`Store`] is the handle that many readers and the one applier share; [`watch`]
//! turns the history into streams; [`snapshot`] writes and reads all of it.
//!
//! Rules that everything here keeps:
//! - each changed object gets its own consecutive revision; readers only ever see the state
//!   between two transactions;
//! - objects are the bytes that were admitted and are never re-serialised, because members of
//!   different releases could order or omit fields differently, and would diverge;
//! - history is one for all watchers: a watcher is a cursor, nothing is queued for it. Who
//!   falls behind the bounded history is told so ([`Compacted`]), never skipped ahead;
//! - what decides an [`Outcome`] (limits, request memory) is constant or replicated; the
//!   history's bounds decide no outcome.
//!
//! Left out on purpose: what the objects mean (crates `trellis-model` and `trellis-apiserver`) and encryption
//! (the proposer's; see [`Stored::sealed`]). [`raft`] replicates the commands.
#![forbid(unsafe_code)]

mod change_log;
mod derived;
mod format;
mod group_kind;
mod handle;
mod history;
mod index;
pub mod keys;
mod ordered;
mod page;
pub mod raft;
mod renumber;
mod requests;
pub mod rounds;
pub mod snapshot;
mod state;
mod system;
#[cfg(test)]
mod tests;
mod topic;
mod watch;

pub use derived::Derived;
pub use format::{
    Command, CommandDecodeError, Current, Index, Key, LimitExceeded, MAX_OBJECT_BYTES, MAX_REQUEST_ID_BYTES,
    MAX_TRANSACTION_BYTES, MAX_TRANSACTION_OPS, Op, OpError, Outcome, Stored, SysWhen, Versioned, When,
    splice_revision,
};
pub use group_kind::GroupKind;
pub use handle::{ApplyError, Store, StoreStats};
pub use history::{Compacted, Event, HistoryLimits};
pub use index::INDEXED_FIELDS;
pub use page::{Page, RevisionError};
pub use requests::Revisions;
pub use state::{FEATURE_LEVEL, FIRST_FEATURE_LEVEL, State};
pub use system::SysValue;
pub use topic::{Scope, Topic};
pub use watch::{WatchBatch, WatchFilter, Watcher};

/// The stack size of threads that decode objects; only the pages in use take memory. A CRD's schema is recursive,
/// and at the deepest nesting that the JSON parser accepts it overflows the default of 2 MiB.
pub const THREAD_STACK_BYTES: usize = 32 << 20;
