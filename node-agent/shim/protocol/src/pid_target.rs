//! Container labels that place a container in the PID namespace of another one.
//!
//! Older shims store labels without acting on them, so a shim confirms the request with a second label.

/// Set by the agent: the id of the running container whose PID namespace is to be joined.
pub const REQUESTED: &str = "dev.trellis.pid-target";
/// Set by the shim on a container that has joined it.
pub const JOINED: &str = "dev.trellis.pid-target-joined";
