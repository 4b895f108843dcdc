//! The plain data that a lab, a chaos scenario and its verdict share. It needs no runtime.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "only the lab's own crates use these items")]

pub mod check;
pub mod counts;
pub mod fault;
pub mod objects;
pub mod preset;
pub mod weakness;

use serde::Serialize;

/// What a power cut does to a node's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// They are on the node's disk, or in the directory that stands in for it.
    Disk,
    /// Even synced writes are lost.
    Erased,
    /// Even unsynced writes stay.
    Unaffected,
    /// They are in a shared folder of the host, which a wipe does not affect either.
    Shared,
}

/// Replaces what a terminal would interpret, or XML does not allow.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}') { ' ' } else { c }).collect()
}
