//! Chaos tests: inject faults under load, record what happens, and judge it.
//!
//! ```text
//! scenario -> runner -> faults -> lab
//!               | traffic (clients on the nodes), observer (objects, leader), checks' own API clients
//!               v
//!             recorded data -> outages, causes, checks (pure functions) -> report
//! ```
#![forbid(unsafe_code)]

pub mod admission;
mod application;
mod checks;
mod data;
pub mod derive;
mod diagnostics;
mod environment;
mod faults;
#[cfg(test)]
mod fixture_tests;
pub mod interrupt;
pub mod judge;
mod observer;
mod output;
pub mod remote;
mod runner;
pub mod series;
mod traffic;

pub use trellis_chaos_node::client;
use trellis_chaos_node::{clock, driver, helper, job, payload, relay, reversal};
pub use trellis_chaos_scenario::scenario;
use trellis_chaos_scenario::{objects, plan};
use trellis_chaos_verdict::{
    addresses, call_graph, causes, dependencies, history, impact, outages, record, report, resilience, survival,
};
use trellis_lab_core::{
    Error, Result, backend,
    base::{error, layout, progress, topology, wait},
    client::flood,
    cluster::{self, workload},
    faults as fault, lifecycle,
};

pub use application::sources::check_manifests;
pub use data::generated::GeneratedHistory;
pub use environment::credentials::set_headers;
pub use helper::roles::HelperRole;
pub use helper::serve as serve_faults;
pub use output::recording::Targeting;
pub use output::report_directory::set_report_umask;
pub use record::Timing;
pub use report::{Report, Verdict};
pub use runner::{Options, run};
pub use runner::{prepare_report, report_error, restore_timing};
