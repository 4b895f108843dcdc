//! The keys in the queue that all controllers share.

use crate::ObjectKey;
use crate::queue::Class;

/// All queued keys of one priority are reconciled before any of the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Priority {
    /// Node health and eviction.
    Critical,
    /// Controllers that create Pods or route traffic to them.
    High,
    /// The default.
    Normal,
    /// Cascading deletion.
    Low,
    /// Periodic cleanup.
    Background,
}

/// A key in the queue that all controllers share.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Request {
    pub priority: Priority,
    /// Index in the engine's list.
    pub controller: usize,
    pub key: ObjectKey,
}

impl Class for Request {
    fn class(&self) -> u8 {
        self.priority as u8
    }
}
