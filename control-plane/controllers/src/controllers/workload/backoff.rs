//! Delays the replacement of Pods that keep failing, for example because their node evicts them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Taint};
use trellis_model::Resource;

use crate::reconcile::{Change, Context, ObjectKey};

const FIRST: Duration = Duration::from_secs(1);
const MAX: Duration = Duration::from_secs(300);
/// A slot without a failure for this long starts over.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// Exponential backoff per slot: a workload's UID with an ordinal or a node.
#[derive(Debug, Default)]
pub struct FailureBackoff {
    slots: HashMap<(String, String), Failure>,
}

#[derive(Debug)]
struct Failure {
    pod_uid: String,
    delay: Duration,
    due: Instant,
}

impl FailureBackoff {
    /// When the failed Pod may be replaced. The first failure in a slot has no delay.
    pub fn due(&mut self, owner_uid: &str, slot: &str, pod_uid: &str, now: Instant) -> Instant {
        let key = (owner_uid.to_owned(), slot.to_owned());
        if let Some(failure) = self.slots.get(&key).filter(|failure| failure.pod_uid == pod_uid) {
            return failure.due;
        }
        self.slots.retain(|_, failure| now < failure.due + FORGET_AFTER);
        let delay = self.slots.get(&key).map_or(Duration::ZERO, |last| (last.delay * 2).clamp(FIRST, MAX));
        self.slots.insert(key, Failure { pod_uid: pod_uid.to_owned(), delay, due: now + delay });
        now + delay
    }

    /// Ends the delay of the failed Pods on a node that was lost, has returned, or whose taints have changed, as when
    /// its pressure ends: their replacements may well run. `owner_kind` is the kind that the caller reconciles.
    pub(crate) fn observe(&mut self, owner_kind: Resource, change: &Change, cx: &mut Context<'_>) {
        let is_retainted = match (change.before::<Node>(), change.after::<Node>()) {
            (Some(old), Some(new)) => taints(&old.object) != taints(&new.object),
            _ => false,
        };
        if self.slots.is_empty() || !(is_retainted || change.flips_node_lost()) {
            return;
        }
        let cache = cx.cache;
        for pod in cache.pods_on(&change.key.name).filter(|pod| pod.object.is_finished()) {
            let Some(owner) = pod.controller().filter(|owner| owner.kind == owner_kind.name()) else { continue };
            self.slots.retain(|_, failure| failure.pod_uid != pod.uid());
            cx.enqueue(ObjectKey::new(owner_kind, pod.namespace(), owner.name.as_str()));
        }
    }
}

pub(crate) fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_per_pod_up_to_a_limit_and_is_forgotten() {
        let (mut backoff, now) = (FailureBackoff::default(), Instant::now());
        let mut delay =
            |slot: &str, pod: u32, at: Instant| (backoff.due("set", slot, &pod.to_string(), at) - at).as_secs();
        assert_eq!([0, 1, 1, 2, 3].map(|pod| delay("n0", pod, now)), [0, 1, 1, 2, 4]);
        assert_eq!(delay("n1", 0, now), 0);
        assert_eq!((4..20).map(|pod| delay("n0", pod, now)).last(), Some(MAX.as_secs()));
        assert_eq!(delay("n0", 20, now + MAX + FORGET_AFTER), 0);
    }
}
