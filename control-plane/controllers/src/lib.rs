//! What the leader runs: the controllers, the scheduler and the node health monitor.
#![forbid(unsafe_code)]

pub mod controllers;
pub mod leader;
pub mod nodes;
pub mod scheduler;
#[cfg(test)]
mod simulation;
pub mod storage;
mod subject;

pub use trellis_reconcile as reconcile;
