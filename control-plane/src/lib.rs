//! A member of Trellis' control plane: its configuration and start-up. The parts are in the crates `trellis-store`,
//! `trellis-apiserver`, `trellis-controllers`, `trellis-management`, `trellis-storage` and `trellis-transport`.
#![forbid(unsafe_code)]

pub mod config;
mod program;
pub mod run;

pub use program::main;
