//! The node agent: makes the Pods that the control plane bound to this node, and reports them.
//!
//! | room | what it does |
//! |---|---|
//! | [`context`] | the configuration, clients and caches that the other modules share |
//! | [`pod`] | the lifecycle machine of one Pod, its driver, the set of all Pods |
//! | [`probe`] | startup, readiness, liveness: thresholds (pure) and tries |
//! | [`runtime`] | the shim's client, the OCI spec, netd's client |
//! | [`volume`] | emptyDir, hostPath, configMap, secret, projected; subPath |
//! | [`transfer`] | export, import and move of provisioned volumes; freezing their Pods |
//! | [`image`] | pull policy, pull secrets, one pull of an image at a time |
//! | [`api`] | watch, Node and Pod status, lease, Events: all that is said to the control plane |
//! | [`server`] | port 10250: logs, exec, port-forward and images for members; the kubelet's metrics |
//!
//! What it needs and does not have yet (certificate, netd, control plane) it waits for; Pods that
//! run are left alone meanwhile, and when the agent ends. Nothing here decides about addresses,
//! policy or scheduling.
#![forbid(unsafe_code)]

pub mod api;
pub mod app;
mod cli;
mod confinement;
pub mod context;
mod disk_health;
pub mod end;
mod evidence;
#[cfg(test)]
mod fixture_tests;
pub mod image;
mod monitoring;
pub mod pod;
pub mod probe;
pub mod rollback;
pub mod runtime;
pub mod server;

pub use cli::main;
pub use trellis_volume::{self as volume, transfer};
