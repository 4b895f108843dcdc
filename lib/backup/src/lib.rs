//! Writes, reads and expires backups, for the CLI and the control plane.
//!
//! A backup is an encrypted file in one [format](mod@format). An [`Output`](output::Output) stores it at a [`Location`], and a
//! [`Source`](source::Source) reads it back. Scheduled backups accumulate in a
//! [`Destination`](destination::Destination), and [`retention`] plans which of them to delete.
#![forbid(unsafe_code)]

pub mod destination;
pub mod directory;
pub mod format;
pub mod output;
pub mod retention;
pub mod source;

pub use trellis_model::backup_location::{InvalidUrl, Location};
