//! Node health from [`trellis_node_health`], and the [`input`] that brings it to the node controller.

pub mod input;

pub use input::{NodeInput, NodeInputSource};
pub use trellis_node_health::*;
#[doc(hidden)]
pub use verdict::{Assessor, Standing};

/// The former path and names of [`health`].
#[doc(hidden)]
pub mod verdict {
    pub use super::health::{HealthMonitor as Assessor, HealthRecord as Track, NodeHealth as Standing, *};
}
