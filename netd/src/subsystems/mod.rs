//! The parts of the Pod network. Each has a pure planner and its own state, and none knows the engine.
//!
//! A subsystem declares the inputs that it depends on by implementing `Subsystem`. What it needs from another subsystem
//! is an argument of its `sync`.

mod change;
pub mod dns;
pub(crate) mod fast_path;
pub mod flows;
pub(crate) mod host;
pub(crate) mod ipv6;
pub(crate) mod lost;
pub mod masquerade;
pub(crate) mod offline;
pub(crate) mod paths;
pub mod pods;
pub mod policy;
pub mod routes;
pub mod services;
pub mod tunnel;
pub mod virtual_ips;

pub(crate) use change::{Change, Subsystem};
