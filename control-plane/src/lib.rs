//! The control plane of Trellis: a Raft-replicated store, the API above it, and, on the
//! leader, scheduler and controllers.
#![forbid(unsafe_code)]

pub mod admission;
pub mod api;
pub mod auth;
mod backup;
pub mod config;
pub mod controllers;
pub mod crd;
pub mod disruption;
pub mod leader;
pub mod monitoring;
pub mod nodes;
pub mod raft;
pub mod reconcile;
pub mod run;
pub mod scheduler;
pub mod settings;
#[cfg(test)]
mod simulation;
pub mod storage;
pub mod store;

/// The stack size of threads that decode objects; only the pages in use take memory. A CRD's schema is recursive,
/// and at the deepest nesting that the JSON parser accepts it overflows the default of 2 MiB.
pub const THREAD_STACK_BYTES: usize = 32 << 20;
