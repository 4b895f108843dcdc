//! Keeps a new Pod off the claims of a Pod that has left the API but still runs on this node, and off the
//! [`exclusive_claims`] of one that is terminating.
//!
//! The control plane removes a deleted Pod of a lost node without waiting for that node. When the node returns, it
//! learns of the removal and of a new Pod with the same claim at once, and both would write to the volume.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use k8s_openapi::api::core::v1::Pod;
use trellis_model::failover::exclusive_claims;
use trellis_model::storage::claims_of;

/// A claim's namespace and name.
type Claim = (String, String);

/// The claims of the Pods that have a worker, and the Pods that wait for one. Both are keyed by UID.
#[derive(Debug, Default)]
pub(super) struct Claims {
    used: HashMap<String, BTreeMap<Claim, Use>>,
    waiting: BTreeMap<String, Arc<Pod>>,
}

/// How a Pod uses a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Use {
    /// Other Pods may join it.
    Shared,
    /// The Pod is terminating, and no other may start on the claim before it has stopped.
    Ending,
}

fn uid(pod: &Pod) -> String {
    pod.metadata.uid.clone().unwrap_or_default()
}

fn claims(pod: &Pod) -> BTreeSet<Claim> {
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    claims_of(pod).map(|(_, name)| (namespace.clone(), name)).collect()
}

impl Claims {
    /// Records the claims of a Pod whose worker starts, or gets a new version of it.
    pub(super) fn acquire(&mut self, pod: &Pod) {
        let is_terminating = pod.metadata.deletion_timestamp.is_some();
        let with_use = |claim: Claim| {
            let is_ending = is_terminating && exclusive_claims(&pod.metadata).any(|name| name == claim.1);
            (claim, if is_ending { Use::Ending } else { Use::Shared })
        };
        let claims: BTreeMap<Claim, Use> = claims(pod).into_iter().map(with_use).collect();
        if !claims.is_empty() {
            self.used.insert(uid(pod), claims);
        }
    }

    /// Forgets the claims of a Pod whose worker has ended.
    pub(super) fn release(&mut self, uid: &str) {
        self.used.remove(uid);
    }

    /// Whether the Pod shares a claim with one for whose UID and use `blocks` holds. It then waits for
    /// [`Claims::take_unblocked`].
    pub(super) fn must_wait(&mut self, pod: &Arc<Pod>, blocks: impl Fn(&str, Use) -> bool) -> bool {
        let is_blocked = is_blocked(&self.used, pod, blocks);
        if is_blocked {
            self.waiting.insert(uid(pod), pod.clone());
        } else {
            self.waiting.remove(&uid(pod));
        }
        is_blocked
    }

    /// The waiting Pods that may start now.
    pub(super) fn take_unblocked(&mut self, blocks: impl Fn(&str, Use) -> bool) -> Vec<Arc<Pod>> {
        let unblocked = self.waiting.extract_if(.., |_, pod| !is_blocked(&self.used, pod, &blocks));
        unblocked.map(|(_, pod)| pod).collect()
    }

    /// Forgets the waiting Pods whose UIDs no longer exist.
    pub(super) fn retain_waiting(&mut self, exists: impl Fn(&str) -> bool) {
        self.waiting.retain(|uid, _| exists(uid));
    }
}

fn is_blocked(used: &HashMap<String, BTreeMap<Claim, Use>>, pod: &Pod, blocks: impl Fn(&str, Use) -> bool) -> bool {
    let wanted = claims(pod);
    used.iter().any(|(user, claims)| claims.iter().any(|(claim, use_)| wanted.contains(claim) && blocks(user, *use_)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;
    use trellis_model::failover::EXCLUSIVE_CLAIMS;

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
        let is_removed = |uid: &str, _| uid == "old";
        assert!(!claims.must_wait(&pod("shop", "a", "db"), |_, _| false));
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
    fn only_an_exclusive_claim_of_a_terminating_pod_is_ending() {
        for (exclusive, deleted_at, waits) in [
            ("logs,db", Some("2026-01-01T00:00:00Z"), true),
            ("logs", Some("2026-01-01T00:00:00Z"), false),
            ("db", None, false),
        ] {
            let mut old = Pod::clone(&pod("shop", "old", "db"));
            old.metadata.annotations = Some([(EXCLUSIVE_CLAIMS.to_owned(), exclusive.to_owned())].into());
            old.metadata.deletion_timestamp = serde_json::from_value(json!(deleted_at)).unwrap();
            let mut claims = Claims::default();
            claims.acquire(&old);
            assert_eq!(claims.must_wait(&pod("shop", "new", "db"), |_, use_| use_ == Use::Ending), waits);
        }
    }

    #[test]
    fn a_pod_that_an_update_has_started_does_not_start_again() {
        let mut claims = Claims::default();
        claims.acquire(&pod("shop", "old", "db"));
        assert!(claims.must_wait(&pod("shop", "new", "db"), |_, _| true));
        assert!(!claims.must_wait(&pod("shop", "new", "db"), |_, _| false));
        assert_eq!(claims.take_unblocked(|_, _| false), []);
    }
}
