//! What the leader knows about nodes without asking the log: the agents' leases, how far each
//! netd has come, and what gossip says; and the node health derived from all of it.
//!
//! - [`leases`]: the lease table, in the leader's memory only. Every leader starts afresh.
//! - `expiry`: how long leases last, and which time counts against them; [`listener`] ticks the table.
//! - [`registry`]: the table behind a lock, shared between the API's hooks and the controllers.
//! - [`reach`]: whom each netd finds no route to, kept in the same table.
//! - [`gossip`]: the last membership view of the local netd; [`subscriber`] feeds it.
//! - [`health`]: the pure table that combines gossip and lease; [`pause`]: when too many nodes have failed.
//! - [`handover`]: when a leader that cannot see gossip should give leadership away;
//!   [`presence`] tells all members who can.
#![forbid(unsafe_code)]

mod expiry;
pub mod gossip;
pub mod handover;
pub mod health;
pub mod leases;
pub mod listener;
pub mod pause;
pub mod presence;
pub mod reach;
pub mod registry;
pub mod subscriber;
#[cfg(test)]
mod timing_tests;

pub use expiry::join_delay;
pub use gossip::{GossipView, Liveness, SharedGossip};
pub use health::{HealthMonitor, NodeHealth};
pub use leases::Grant;
pub use registry::NodeRegistry;
