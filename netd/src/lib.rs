//! The Pod network of one node: addresses, links, routes, policy, Services and DNS; and its part in gossip.
//!
//! An event passes through these layers from top to bottom. Each uses only those below it.
//!
//! | Layer | Holds |
//! |---|---|
//! | [`daemon`] | Start-up, shutdown, monitoring, and removal from the kernel |
//! | [`sources`] | Where events come from: API watches, gossip, the agent's sockets, kernel notifications |
//! | [`engine`] | One thread that applies events to the state, and runs the subsystems in order |
//! | [`subsystems`] | Pods, routes, policy, Services and the rest; each plans its own part of the kernel |
//! | [`state`] | The cluster as netd knows it, the inputs of a pass, and the files |
//! | [`kernel`] | The only code that speaks netlink, nftables or eBPF |
#![forbid(unsafe_code)]

pub mod daemon;
pub mod engine;
#[cfg(test)]
mod fixture_tests;
pub mod kernel;
pub mod sources;
pub mod state;
pub mod subsystems;

pub use daemon::main;
