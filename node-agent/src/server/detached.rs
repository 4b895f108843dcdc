//! Counts the commands that run on after their exec client has disconnected.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A shim runs 256 commands at once, and probes and hooks need some of them.
pub(super) const MAX_PER_POD: usize = 64;

/// By Pod UID.
#[derive(Clone, Debug, Default)]
pub(super) struct DetachedCommands(Arc<Mutex<HashMap<String, Weak<Semaphore>>>>);

impl DetachedCommands {
    /// `None` if the Pod is at its limit.
    pub(crate) fn admit(&self, uid: &str) -> Option<OwnedSemaphorePermit> {
        let mut pods = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pods.retain(|_, slots| slots.strong_count() > 0);
        let slots = pods.get(uid).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(MAX_PER_POD)));
        pods.insert(uid.to_owned(), Arc::downgrade(&slots));
        slots.try_acquire_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_pod_has_a_limit_and_is_forgotten_after_its_last_command() {
        let commands = DetachedCommands::default();
        let mut running: Vec<_> = (0..MAX_PER_POD).map(|_| commands.admit("a").unwrap()).collect();
        assert!(commands.admit("a").is_none() && commands.admit("b").is_some());
        running.pop();
        assert!(commands.admit("a").is_some());
        assert_eq!(commands.0.lock().unwrap().len(), 1);
    }
}
