//! Backups as the CLI and the control plane write and read them.
#![forbid(unsafe_code)]

pub mod format;
