//! The library of `trellis-lab`: its commands, the demo, and the chaos and benchmark crates.
#![forbid(unsafe_code)]

mod args;
mod autocomplete;
mod chaos_command;
mod cli;
mod commands;
mod dashboard;
pub mod demo;
mod device_plugin;
mod expose_command;
mod flags;
mod lifecycle_command;
#[cfg(test)]
mod reference;
mod shared;
mod sudo;
mod vms;

pub use cli::main;
pub use trellis_lab_bench as bench;
pub use trellis_lab_chaos as chaos;
