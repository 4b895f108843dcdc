//! Queues for writes that compete for one object. Without them, n concurrent patches take O(n²) proposals.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::sync::OwnedMutexGuard;
use trellis_store::Key;

use super::Target;

type Queue = tokio::sync::Mutex<()>;

/// An object has a queue only from a write's first conflict until no write waits any more.
#[derive(Debug, Default)]
pub(super) struct WriteQueues(Mutex<HashMap<Key, Weak<Queue>>>);

/// Being first in an object's queue, until it is dropped.
pub(super) type Turn = OwnedMutexGuard<()>;

impl WriteQueues {
    /// Waits in the object's queue if it has one.
    pub async fn join(&self, target: &Target) -> Option<Turn> {
        let queue = {
            let mut queues = self.lock();
            if queues.is_empty() {
                return None;
            }
            queues.retain(|_, queue| queue.strong_count() > 0);
            queues.get(&target.key())?.upgrade()?
        };
        Some(queue.lock_owned().await)
    }

    /// Waits in the object's queue, which is created if necessary.
    pub async fn open(&self, target: &Target) -> Turn {
        let queue = {
            let mut queues = self.lock();
            let entry = queues.entry(target.key()).or_default();
            let queue = entry.upgrade().unwrap_or_default();
            *entry = Arc::downgrade(&queue);
            queue
        };
        queue.lock_owned().await
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Key, Weak<Queue>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
