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
mod checks;
mod command_check;
mod console;
mod credentials;
mod data;
pub mod derive;
mod diagnostics;
mod faults;
#[cfg(test)]
mod fixture_tests;
mod host;
mod host_paths;
mod ingress;
pub mod interrupt;
pub mod judge;
mod members;
mod mesh;
mod observer;
mod recording;
pub mod remote;
mod report_directory;
mod runner;
pub mod series;
mod timing;
mod traffic;

pub use trellis_chaos_node::client;
use trellis_chaos_node::{clock, driver, helper, job, payload, relay, reversal};
pub use trellis_chaos_scenario::scenario;
use trellis_chaos_scenario::{objects, plan};
use trellis_chaos_verdict::{
    addresses, call_graph, causes, dependencies, history, impact, outages, record, report, resilience, survival,
};
use trellis_lab_core::{
    Error, Result, backend, cluster, error, fault, flood, layout, lifecycle, progress, topology, wait, workload,
};

pub use credentials::set_headers;
pub use data::generated::GeneratedHistory;
pub use helper::roles::HelperRole;
pub use helper::serve as serve_faults;
pub use record::Timing;
pub use recording::Targeting;
pub use report::{Report, Verdict};
pub use runner::restore_timing;
pub use runner::{Options, run};
