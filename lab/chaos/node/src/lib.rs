//! The processes that a chaos test starts on each node, and the messages that they exchange with it.
//!
//! The [`client`] sends the checks' requests, the [`relay`] runs a data check's [`driver`], and the [`helper`] injects faults.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "its items are public only for the other chaos crates")]

pub mod client;
pub mod clock;
pub mod driver;
pub mod helper;
pub mod job;
pub mod payload;
pub mod relay;

use trellis_chaos_scenario::{objects, printable, scenario};
use trellis_lab_core::{
    Error, Result, backend,
    base::{cgroup, http, netns, process, wait},
    cluster, faults as fault, node,
};
#[cfg(test)]
use trellis_lab_history::history;
use trellis_lab_history::{failure, transaction};

pub use self::helper::reversal;
