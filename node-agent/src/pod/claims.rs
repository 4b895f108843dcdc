//! Keeps a new Pod off the claims of a Pod that has left the API but still runs on this node.
//!
//! The control plane removes a deleted Pod of a lost node without waiting for that node. When the node returns, it
//! learns of the removal and of a new Pod with the same claim at once, and both would write to the volume.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use k8s_openapi::api::core::v1::Pod;
use trellis_model::storage::claims_of;

/// A claim's namespace and name.
type Claim = (String, String);

/// The claims of the Pods that have a worker, and the Pods that wait for one. Both are keyed by UID.
#[derive(Debug, Default)]
pub(super) struct Claims {
    used: HashMap<String, BTreeSet<Claim>>,
    waiting: BTreeMap<String, Arc<Pod>>,
}

fn uid(pod: &Pod) -> String {
    pod.metadata.uid.clone().unwrap_or_default()
}

fn claims(pod: &Pod) -> BTreeSet<Claim> {
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    claims_of(pod).map(|(_, name)| (namespace.clone(), name)).collect()
}

impl Claims {
    /// Records the claims of a Pod whose worker starts.
    pub(super) fn acquire(&mut self, pod: &Pod) {
        let claims = claims(pod);
        if !claims.is_empty() {
            self.used.insert(uid(pod), claims);
        }
    }

    /// Forgets the claims of a Pod whose worker has ended.
    pub(super) fn release(&mut self, uid: &str) {
        self.used.remove(uid);
    }

    /// Whether the Pod shares a claim with one for whose UID `blocks` holds. It then waits for
    /// [`Claims::take_unblocked`].
    pub(super) fn must_wait(&mut self, pod: &Arc<Pod>, blocks: impl Fn(&str) -> bool) -> bool {
        let is_blocked = is_blocked(&self.used, pod, blocks);
        if is_blocked {
            self.waiting.insert(uid(pod), pod.clone());
        } else {
            self.waiting.remove(&uid(pod));
        }
        is_blocked
    }

    /// The waiting Pods that may start now.
    pub(super) fn take_unblocked(&mut self, blocks: impl Fn(&str) -> bool) -> Vec<Arc<Pod>> {
        let unblocked = self.waiting.extract_if(.., |_, pod| !is_blocked(&self.used, pod, &blocks));
        unblocked.map(|(_, pod)| pod).collect()
    }

    /// Forgets the waiting Pods whose UIDs no longer exist.
    pub(super) fn retain_waiting(&mut self, exists: impl Fn(&str) -> bool) {
        self.waiting.retain(|uid, _| exists(uid));
    }
}

fn is_blocked(used: &HashMap<String, BTreeSet<Claim>>, pod: &Pod, blocks: impl Fn(&str) -> bool) -> bool {
    let wanted = claims(pod);
    used.iter().any(|(user, claims)| !claims.is_disjoint(&wanted) && blocks(user))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn pod(namespace: &str, uid: &str, claim: &str) -> Arc<Pod> {
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
        let pod =
            json!({"metadata": {"namespace": namespace, "uid": uid}, "spec": {"containers": [], "volumes": volumes}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn a_pod_waits_only_for_a_removed_user_of_its_own_claim() {
        let mut claims = Claims::default();
        claims.acquire(&pod("shop", "old", "db"));
        let is_removed = |uid: &str| uid == "old";
        assert!(!claims.must_wait(&pod("shop", "a", "db"), |_| false));
        assert!(!claims.must_wait(&pod("shop", "b", "cache"), is_removed));
        assert!(!claims.must_wait(&pod("blog", "c", "db"), is_removed));

        assert!(claims.must_wait(&pod("shop", "new", "db"), is_removed));
        assert!(claims.must_wait(&pod("shop", "deleted", "db"), is_removed));
        claims.retain_waiting(|uid| uid != "deleted");
        assert_eq!(claims.take_unblocked(is_removed), []);
        claims.release("old");
        assert_eq!(claims.take_unblocked(is_removed), [pod("shop", "new", "db")]);
        assert_eq!(claims.take_unblocked(is_removed), []);
    }

    #[test]
    fn a_pod_that_an_update_has_started_does_not_start_again() {
        let mut claims = Claims::default();
        claims.acquire(&pod("shop", "old", "db"));
        assert!(claims.must_wait(&pod("shop", "new", "db"), |_| true));
        assert!(!claims.must_wait(&pod("shop", "new", "db"), |_| false));
        assert_eq!(claims.take_unblocked(|_| false), []);
    }
}
