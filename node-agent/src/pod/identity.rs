//! Keeps two Pods with one StatefulSet identity from running on this node at once.
//!
//! After a forced deletion, the replacement can be bound here while the old containers are still stopping, and both
//! would use the same volumes.

use std::{collections::HashMap, sync::Arc};

use k8s_openapi::api::core::v1::Pod;
use trellis_model::workload::has_stable_identity;

/// The identities that have a worker, by namespace and name.
#[derive(Debug, Default)]
pub(crate) struct Identities {
    held: HashMap<(String, String), Holder>,
}

#[derive(Debug)]
struct Holder {
    uid: String,
    successor: Option<Arc<Pod>>,
}

impl Identities {
    /// Whether the Pod may start now. If not, [`Identities::release`] returns it later.
    pub(crate) fn acquire(&mut self, pod: &Arc<Pod>) -> bool {
        let meta = &pod.metadata;
        if !has_stable_identity(meta) {
            return true;
        }
        let [namespace, name, uid] = [&meta.namespace, &meta.name, &meta.uid].map(|s| s.clone().unwrap_or_default());
        let holder = self.held.entry((namespace, name)).or_insert_with(|| Holder { uid: uid.clone(), successor: None });
        if holder.uid != uid {
            holder.successor = Some(pod.clone());
        }
        holder.uid == uid
    }

    /// Notes that a Pod's worker has ended, and returns the Pod that was waiting for it.
    pub fn release(&mut self, uid: &str) -> Option<Arc<Pod>> {
        self.held.extract_if(|_, holder| holder.uid == uid).next()?.1.successor
    }

    /// Forgets the waiting Pods whose UIDs no longer exist.
    pub(crate) fn retain_waiting(&mut self, exists: impl Fn(&str) -> bool) {
        for holder in self.held.values_mut() {
            holder.successor.take_if(|pod| !exists(pod.metadata.uid.as_deref().unwrap_or_default()));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;
    use trellis_model::workload::POD_NAME_LABEL;

    fn pod(name: &str, uid: &str, label: &str) -> Arc<Pod> {
        let metadata = json!({"namespace": "default", "name": name, "uid": uid, "labels": {label: name}});
        Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap())
    }

    #[test]
    fn a_replacement_waits_for_its_predecessor() {
        let mut identities = Identities::default();
        let stateful = |name: &str, uid: &str| pod(name, uid, POD_NAME_LABEL);
        assert!(identities.acquire(&stateful("db-0", "a")) && identities.acquire(&stateful("db-1", "x")));
        assert!(!identities.acquire(&stateful("db-0", "b")));
        assert_eq!(identities.release("x"), None);
        assert_eq!(identities.release("a"), Some(stateful("db-0", "b")));

        assert!(identities.acquire(&stateful("db-0", "b")) && !identities.acquire(&stateful("db-0", "c")));
        identities.retain_waiting(|uid| uid != "c");
        assert_eq!(identities.release("b"), None, "it was deleted while it waited");

        assert!(identities.acquire(&pod("web", "1", "app")) && identities.acquire(&pod("web", "2", "app")));
    }
}
