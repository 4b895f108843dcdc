//! What a chaos test is: its validated [`scenario`], and the [`plan`] that aims its faults at a cluster's [`objects`].
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "its items are public only for the other chaos crates")]

pub mod objects;
pub mod plan;
pub mod scenario;
pub mod weakness;

use trellis_lab_core::{Error, Result, cluster, fault, topology};
// The plain data that a verdict needs. Its crate cannot name anything else of a lab.
pub use trellis_lab_core::{backend::Durability, fault::calls::Counts, topology::Topology};

/// Replaces what a terminal would interpret, or XML does not allow.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}') { ' ' } else { c }).collect()
}
