//! What the agent knows about its Pods: their files on disk, and what their workers publish for the other modules.
pub(crate) mod clock;
pub mod log_layout;
pub(crate) mod mailbox;
pub(crate) mod metrics;
pub mod persist;
pub mod registry;
pub(crate) mod reserve;
