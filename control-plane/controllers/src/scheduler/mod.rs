//! The scheduler: which node each waiting Pod is bound to.
//!
//! A pure machine ([`Scheduler`]) fed with changed Pods and Nodes, which answers decisions;
//! [`SchedulerController`] writes them. It keeps its own account of each node, changed by one Pod at
//! a time, and *assumes* a binding from the moment it decides until the cache shows it, so that
//! it need not wait for writes.
//!
//! ```text
//!  Pod seen ──> active ──schedule──> assumed ──cache shows nodeName──> placed
//!                 ^  │                  │
//!                 │  └─no node fits─> waiting ──a node that changed fits──> assumed
//!                 └──────bind refused───┘
//! ```
//!
//! A waiting Pod is tried again only against nodes that changed in its favour: it fitted none of
//! the others, and they are as they were. Affinity and spread depend on other nodes too, so a change there retries the
//! Pods it may concern on every node. Nothing is polled.
//!
//! - [`node`]: one node's account; [`pod`]: what of a Pod matters; [`filter`]: where it may run;
//!   [`score`]: where it runs best; [`explain`]: Kubernetes' words for why it runs nowhere.

mod controller;
pub mod explain;
pub mod filter;
#[cfg(test)]
mod image_tests;
pub mod images;
pub mod machine;
pub mod node;
#[cfg(test)]
mod placement_tests;
pub mod pod;
mod provisioning;
mod ranking;
pub mod rules;
pub mod score;
#[cfg(test)]
mod tests;
pub mod topology;
pub mod write;

pub(crate) use controller::SchedulerController;
pub use machine::{Decision, Scheduler};
