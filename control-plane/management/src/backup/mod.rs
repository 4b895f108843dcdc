//! Backups: the stream of a cluster's objects and volumes, the leader's scheduled backups, and the changes that a
//! restore makes to old objects. [`trellis_proto::backup`] is the file format.

pub mod attachments;
mod catalog;
pub mod copies;
mod destination;
mod directory;
mod inventory;
pub mod namespace;
mod requester;
#[cfg(test)]
mod restic_tests;
pub mod restored;
mod retention;
mod room;
pub mod schedule;
pub mod scheduled;
mod secrets;
mod stream;
mod volumes;
mod watchdog;

pub use requester::Requester;
pub use stream::{BackupError, Chunks, Snapshot, Source};

/// The first level whose leaders write scheduled backups and whose members read volumes.
pub const FEATURE_LEVEL: u32 = 3;
/// The first level whose leaders write scheduled backups to S3.
pub const S3_FEATURE_LEVEL: u32 = 4;
/// The first level whose leaders run a backup on request, and copy scheduled backups to S3.
pub const TRIGGER_AND_COPY_FEATURE_LEVEL: u32 = 5;
/// The first level whose leaders write scheduled backups to a restic repository.
pub const RESTIC_FEATURE_LEVEL: u32 = 8;
/// The first level whose leaders know `backup-retention=off` and `backup-stall-timeout`.
pub const SAFEGUARDS_FEATURE_LEVEL: u32 = 9;
