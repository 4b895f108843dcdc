//! What a chaos test is: its validated [`scenario`], and the [`plan`] that aims its faults at a cluster's [`objects`].
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "its items are public only for the other chaos crates")]

pub mod plan;
pub mod scenario;

use trellis_lab_core::{Error, Result, base::topology, cluster, faults as fault};
pub use trellis_lab_model::{objects, printable, weakness};
