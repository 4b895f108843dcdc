//! Backups: the stream of a cluster's objects and volumes, the leader's scheduled backups, and the changes that a
//! restore makes to old objects. [`trellis_backup`] writes them.

pub mod attachments;
mod catalog;
pub mod copies;
mod inventory;
mod job;
pub mod namespace;
mod repair;
mod requester;
#[cfg(test)]
mod restic_tests;
pub mod restored;
mod room;
pub mod schedule;
pub mod scheduled;
mod secrets;
mod stream;
mod volumes;
mod watchdog;

pub use requester::Requester;
pub use stream::{BackupError, Chunks, Snapshot, Source};
