//! Chaos tests: inject faults under load, record what happens, and judge it.
//!
//! ```text
//! scenario -> runner -> faults -> lab
//!               | traffic (clients on the nodes), observer (objects, leader), checks' own API clients
//!               v
//!             recorded data -> outages, causes, checks (pure functions) -> report
//! ```
#![forbid(unsafe_code)]

mod application;
mod canary;
mod causes;
mod checks;
pub mod client;
mod clock;
mod command_check;
mod console;
mod data;
mod dependencies;
pub mod derive;
mod diagnostics;
mod faults;
#[cfg(test)]
mod fixture_tests;
mod history;
mod host;
mod host_paths;
mod impact;
mod ingress;
mod interrupt;
pub mod judge;
mod members;
mod mesh;
mod objects;
mod observer;
mod outages;
mod plan;
mod recording;
pub mod remote;
mod report;
mod resilience;
mod runner;
pub mod scenario;
pub mod series;
mod timing;
mod traffic;

use trellis_lab_core::{
    Error, Result, backend, cgroup, cluster, fault, flood, http, layout, lifecycle, netns, node, process, progress,
    topology, wait, workload,
};

pub use data::generated::GeneratedHistory;
pub use faults::helper::roles::HelperRole;
pub use faults::helper::serve as serve_faults;
pub use recording::Targeting;
pub use report::{Report, Verdict};
pub use runner::restore_timing;
pub use runner::{Options, run};
pub use timing::Timing;
