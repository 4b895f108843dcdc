//! Node health from [`trellis_node_health`], and the [`input`] that brings it to the node controller.

pub mod input;

pub(crate) use input::{NodeInput, NodeInputSource};
pub use trellis_node_health::*;
