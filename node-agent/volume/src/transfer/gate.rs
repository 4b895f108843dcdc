//! Keeps transfers and Pods out of each other's way.
//!
//! A transfer locks its volume against other transfers, and the volume's claim against Pods that would link it or
//! start a container on it. Locks are always taken in the order of their keys.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock, watch};
use trellis_proto::patience::stretched;

use super::error::TransferError;
use super::volume::User;
use crate::kubelet::locked;

/// Longer than it takes to notice that the member behind another transfer is gone.
const LOCK_TIMEOUT: Duration = Duration::from_secs(35);
/// Longer than any sensible probe timeout.
const REMEMBER_THAW: Duration = Duration::from_secs(3600);

pub(super) type Lock = OwnedRwLockWriteGuard<()>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Key {
    Volume(String),
    Claim { namespace: String, name: String },
    Pod(String),
}

impl Key {
    pub fn volume(volume: &PersistentVolume) -> Self {
        Self::Volume(volume.metadata.name.clone().unwrap_or_default())
    }

    pub fn claim(volume: &PersistentVolume) -> Option<Self> {
        let claim = volume.spec.as_ref()?.claim_ref.clone()?;
        Some(Self::Claim { namespace: claim.namespace?, name: claim.name? })
    }
}

/// The locks of one node's volume transfers, and the Pods that they have frozen.
#[derive(Debug, Default)]
pub struct Gate {
    locks: Mutex<HashMap<Key, Weak<RwLock<()>>>>,
    /// When each Pod was thawed, by uid; `None` while it is frozen.
    thawed: Mutex<HashMap<String, Option<Instant>>>,
    /// The uids of Pods with a container in its grace period. Frozen, it could not use that time.
    stopping: watch::Sender<BTreeSet<String>>,
}

impl Gate {
    /// Waits until no transfer holds a claim of the Pod, and keeps transfers waiting until the result is dropped.
    pub async fn admit(&self, pod: &Pod) -> Vec<OwnedRwLockReadGuard<()>> {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let names = trellis_model::storage::claims_of(pod).map(|(_, name)| name);
        let keys: BTreeSet<Key> = names.map(|name| Key::Claim { namespace: namespace.clone(), name }).collect();
        let mut guards = Vec::new();
        for key in keys {
            guards.push(self.lock_for(key).read_owned().await);
        }
        guards
    }

    /// Whether the Pod is frozen, or has been at any time since `start`.
    pub fn was_frozen_since(&self, uid: &str, start: Instant) -> bool {
        locked(&self.thawed).get(uid).is_some_and(|thawed| thawed.is_none_or(|at| at >= start))
    }

    /// Records whether the Pod has a container in its grace period.
    pub fn set_stopping(&self, uid: &str, is_stopping: bool) {
        self.stopping.send_if_modified(|all| if is_stopping { all.insert(uid.to_owned()) } else { all.remove(uid) });
    }

    /// Waits until none of the Pods is stopping a container, or until the timeout.
    pub(super) async fn until_none_stops(&self, pods: &BTreeSet<User>) {
        let mut changes = self.stopping.subscribe();
        let settled = changes.wait_for(|all| pods.iter().all(|pod| !all.contains(&pod.uid)));
        drop(tokio::time::timeout(stretched(LOCK_TIMEOUT), settled).await);
    }

    /// Waits until one of the Pods is stopping a container.
    pub(super) async fn until_one_stops(&self, pods: &BTreeSet<User>) -> TransferError {
        let mut changes = self.stopping.subscribe();
        loop {
            if let Err(error) = self.check_none_stops(pods) {
                return error;
            }
            // The sender outlives this call.
            let _ = changes.changed().await;
        }
    }

    pub(super) fn check_none_stops(&self, pods: &BTreeSet<User>) -> Result<(), TransferError> {
        let stopping = self.stopping.borrow();
        match pods.iter().find(|pod| stopping.contains(&pod.uid)) {
            Some(pod) => Err(TransferError::Terminating(pod.name.clone())),
            None => Ok(()),
        }
    }

    pub(super) async fn lock(&self, keys: BTreeSet<Key>) -> Result<Vec<Lock>, TransferError> {
        let all = async {
            let mut guards = Vec::new();
            for key in keys {
                guards.push(self.lock_for(key).write_owned().await);
            }
            guards
        };
        tokio::time::timeout(stretched(LOCK_TIMEOUT), all).await.map_err(|_| TransferError::Busy)
    }

    /// Like [`Self::lock`], but leaves out the keys that are still locked at the timeout.
    pub(super) async fn lock_each(&self, keys: BTreeSet<Key>) -> BTreeMap<Key, Arc<Lock>> {
        self.lock_each_until(keys, Instant::now() + stretched(LOCK_TIMEOUT)).await
    }

    async fn lock_each_until(&self, keys: BTreeSet<Key>, deadline: Instant) -> BTreeMap<Key, Arc<Lock>> {
        let mut taken = BTreeMap::new();
        for key in keys {
            // Past the deadline, a free lock must not fail because the task has used up its budget.
            let locking = tokio::task::unconstrained(self.lock_for(key.clone()).write_owned());
            if let Ok(lock) = tokio::time::timeout_at(deadline.into(), locking).await {
                taken.insert(key, Arc::new(lock));
            }
        }
        taken
    }

    pub(super) fn set_frozen(&self, uid: &str, frozen: bool) {
        let mut thawed = locked(&self.thawed);
        thawed.retain(|_, at| at.is_none_or(|at| at.elapsed() < REMEMBER_THAW));
        thawed.insert(uid.to_owned(), (!frozen).then(Instant::now));
    }

    fn lock_for(&self, key: Key) -> Arc<RwLock<()>> {
        let mut locks = locked(&self.locks);
        if let Some(lock) = locks.get(&key).and_then(Weak::upgrade) {
            return lock;
        }
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::default();
        locks.insert(key, Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::FutureExt as _;
    use serde_json::json;

    use super::*;

    fn pod(namespace: &str) -> Pod {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let pod = json!({"metadata": {"namespace": namespace}, "spec": {"containers": [], "volumes": volumes}});
        serde_json::from_value(pod).unwrap()
    }

    #[tokio::test]
    async fn a_transfer_and_a_start_on_its_claim_exclude_each_other() {
        let gate = Gate::default();
        let keys = || BTreeSet::from([Key::Claim { namespace: "a".into(), name: "data".into() }]);
        let starting = gate.admit(&pod("a")).await;
        assert!(gate.lock(keys()).now_or_never().is_none());
        drop(starting);
        let transfer = gate.lock(keys()).await.unwrap();
        assert!(gate.admit(&pod("a")).now_or_never().is_none());
        assert!(gate.admit(&pod("b")).now_or_never().is_some());
        drop(transfer);
        assert!(gate.admit(&pod("a")).now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_busy_volume_does_not_keep_the_others_from_being_locked() {
        let (gate, key) = (Gate::default(), |number: u32| Key::Volume(format!("{number:03}")));
        let _busy = gate.lock([key(0)].into()).await.unwrap();
        let taken = gate.lock_each_until((0..500).map(key).collect(), Instant::now()).await;
        assert!(taken.into_keys().eq((1..500).map(key)));
    }

    #[test]
    fn a_probe_that_overlaps_a_freeze_is_recognized() {
        let (gate, before) = (Gate::default(), Instant::now());
        let later = before + Duration::from_secs(600);
        assert!(!gate.was_frozen_since("p", before));
        gate.set_frozen("p", true);
        assert!(gate.was_frozen_since("p", later));
        gate.set_frozen("p", false);
        assert!(gate.was_frozen_since("p", before));
        assert!(!gate.was_frozen_since("p", later));
    }

    #[tokio::test]
    async fn a_stopping_pod_delays_a_freeze_and_ends_one() {
        let (gate, pods) = (Gate::default(), BTreeSet::from([User { uid: "p".into(), name: "a/db".into() }]));
        let mut interrupted = Box::pin(gate.until_one_stops(&pods));
        gate.set_stopping("other", true);
        assert!(interrupted.as_mut().now_or_never().is_none());
        gate.set_stopping("p", true);
        assert!(matches!(interrupted.now_or_never(), Some(TransferError::Terminating(name)) if name == "a/db"));
        let mut delayed = Box::pin(gate.until_none_stops(&pods));
        assert!(delayed.as_mut().now_or_never().is_none());
        gate.set_stopping("p", false);
        assert!(delayed.now_or_never().is_some());
    }
}
