//! The node agent: makes the Pods that the control plane bound to this node, and reports them.
//!
//! A module uses only its own layer and those below it, without a cycle.
//!
//! | Layer, from the top | Holds |
//! |---|---|
//! | `cli`, [`app`], [`end`] | The commands: running the agent, and ending its Pods |
//! | [`server`] | Port 10250: logs, exec, port-forward and images for members; the kubelet's metrics |
//! | [`pod`] | The set of all Pods, and the worker that drives each one's [`pod::machine`] |
//! | [`eviction`], [`image`], `disk_health`, `monitoring` | Evicting Pods, pulling and collecting images, and watching the node's health |
//! | [`context`] | The configuration, clients and caches that the layers above share |
//! | [`admission`], [`api`] | Which Pods may run here; watches, Node and Pod status, the lease and Events |
//! | [`state`], [`pressure`] | The Pods' files and published views; the node's resources |
//! | `evidence`, [`probe`] | Facts for `trellis why`; startup, readiness and liveness probes |
//! | [`runtime`], `confinement` | The clients of the shim and netd, OCI specs, and the agent's own cgroup |
//!
//! What it needs and does not have yet (certificate, netd, control plane) it waits for; Pods that
//! run are left alone meanwhile, and when the agent ends. Nothing here decides about addresses,
//! policy or scheduling.
#![forbid(unsafe_code)]

pub mod admission;
pub mod api;
pub mod app;
mod cli;
mod confinement;
pub mod context;
mod disk_health;
pub mod end;
pub mod eviction;
mod evidence;
#[cfg(test)]
mod fixture_tests;
pub mod image;
mod monitoring;
pub mod pod;
pub mod pressure;
pub mod probe;
pub mod runtime;
pub mod server;
pub mod state;

pub use cli::main;
pub use trellis_volume::{self as volume, transfer};
