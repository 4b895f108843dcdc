//! What the subsystems plan from: the cluster as netd knows it, the node itself, and the files that outlast a restart.

pub mod catalog;
pub mod cluster;
pub(crate) mod inputs;
pub(crate) mod interfaces;
pub mod ipam;
pub(crate) mod node_events;
pub(crate) mod signer;
pub(crate) mod stack;
pub mod store;
