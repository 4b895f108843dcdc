//! A member of Trellis' control plane: its configuration and start-up. The parts are in the crates `trellis-store`,
//! `trellis-apiserver`, `trellis-controllers`, `trellis-management` and `trellis-transport`, and are re-exported here at
//! their released paths.
#![forbid(unsafe_code)]

pub mod api;
pub mod config;
mod program;
pub mod run;

pub use program::main;
pub use trellis_apiserver::{admission, auth, crd, disruption, settings};
pub use trellis_controllers::{controllers, leader, nodes, reconcile, scheduler, storage};
pub use trellis_store::{self as store, THREAD_STACK_BYTES, raft};
pub use trellis_transport::monitoring;
