//! The histories of data checks, and the checkers that judge them. Nothing here knows a lab or a clock.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "only the lab's own crates use these items")]

pub mod checker;
pub mod file;
pub mod guarantee;
pub mod history;
pub mod imported;
pub mod outcome;
pub mod result;

pub use self::{
    file::jepsen,
    history::{difference, failure, transaction},
};

/// Seconds since the start of the test.
pub type Seconds = f64;
