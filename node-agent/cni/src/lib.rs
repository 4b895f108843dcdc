//! Runs CNI plugins after netd has created a Pod's `eth0`, as the container runtime of the CNI specification 1.1.
//!
//! | Module | Purpose |
//! |---|---|
//! | `config` | Chooses and parses the node's plugin list |
//! | `pod` | What a Pod asks of plugins |
//! | `record` | The durable record of a Pod's attachment, from which every request is derived |
//! | `exec` | Runs one plugin, with a deadline |
//! | `netns` | Gives a network namespace a path, and hides `eth0` from Multus |
//! | `discovery` | Puts the list and the plugins where Multus looks for them |
//! | `message` | Shortens a plugin's error for an Event |
//! | `runtime` | `ADD` and `DEL` for a whole list |
//! | [`plugin`] | The `trellis` plugin, which returns netd's result |
//!
//! The record is on disk before the namespace is mounted or a plugin runs, and is removed last. So `DEL` follows every
//! `ADD`, with the same configuration, whenever the agent or the machine stops.
#![forbid(unsafe_code)]

mod config;
mod discovery;
mod error;
mod exec;
mod message;
mod netns;
pub mod plugin;
mod pod;
mod record;
mod runtime;
mod settings;

pub use error::{Error, PluginFailure};
pub use runtime::{Runtime, Sandbox, Warning};
pub use settings::Settings;
