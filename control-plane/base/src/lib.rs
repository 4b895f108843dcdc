//! What `trellis-management` and `trellis-storage` both build on: typed reads of the store, channels to the node
//! agents, and work that only the leader does.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "items are public only for the other crates of the control plane")]

pub mod agents;
pub mod leader;
pub mod reader;
pub mod regained_access;
pub mod token_secret;
