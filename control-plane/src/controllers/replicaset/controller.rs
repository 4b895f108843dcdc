//! Connects the ReplicaSet planner to the cache.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Node, Pod, Toleration};
use trellis_model::Resource;
use trellis_model::selector::LabelSelector;
use trellis_model::taints::{self, Eviction};

use super::{COMPONENT, Input, RelatedPods};
use crate::reconcile::builtin::ready_status;
use crate::reconcile::{Cache, Change, Context, Controller, Item, ObjectKey, Plan, Priority, Watch, Written};

/// Keeps each ReplicaSet's Pods at the desired number.
#[derive(Debug, Default)]
pub struct ReplicaSetController {
    /// Why admission refused a ReplicaSet's Pods, until its next reconcile.
    refused: HashMap<ObjectKey, String>,
}

impl Controller for ReplicaSetController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::primary::<ReplicaSet>(), Watch::owned::<Pod>(), Watch::mapped(adopters), Watch::observed::<Node>()]
    }

    fn priority(&self) -> Priority {
        Priority::High
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        // Pods on a lost node do not count as ready.
        if change.flips_node_lost() {
            for pod in cx.cache.pods_on(&change.key.name) {
                if let Some(owner) = pod.controller().filter(|owner| owner.kind == "ReplicaSet") {
                    cx.enqueue(ObjectKey::new(Resource::ReplicaSet, pod.namespace(), owner.name.as_str()));
                }
            }
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let (cache, refused) = (cx.cache, self.refused.remove(key));
        let Some(set) = cache.by_key::<ReplicaSet>(key) else { return Plan::default() };
        let owned = cache.owned_by::<Pod>(set.uid());
        let orphans: Vec<_> = cache.orphan_pods(&key.namespace).cloned().collect();
        let related = Siblings { cache, set };
        let input = Input { set, owned: &owned, orphans: &orphans, refused: refused.as_deref(), related: &related };
        super::plan(&input, cx.now, &mut || cx.random()).splittable()
    }

    fn completed(&mut self, key: &ObjectKey, result: &Written, cx: &mut Context<'_>) {
        let (Some((pod, reason)), Some(set)) = (result.refusal(), cx.cache.by_key::<ReplicaSet>(key)) else { return };
        let mut message = format!("Error creating: {reason}");
        if pod.kind == Resource::Pod {
            // Each attempt generates another name; without it the message is stable.
            message = message.replace(&*pod.name, &format!("{}-", key.name));
        }
        cx.record(super::event(set, "FailedCreate", message.clone()).warning());
        self.refused.insert(key.clone(), message);
    }
}

/// The ReplicaSets that would adopt a Pod.
fn adopters(pod: &Item<Pod>, cache: &Cache) -> Vec<ObjectKey> {
    if pod.controller().is_some() || pod.deleting() {
        return Vec::new();
    }
    let sets = cache.in_namespace::<ReplicaSet>(pod.namespace()).filter(|set| {
        let selector = set.object.spec.as_ref().and_then(|s| LabelSelector::from_k8s(&s.selector).ok());
        selector.is_some_and(|s| !s.is_everything() && s.matches(&pod.object.metadata.labels))
    });
    sets.map(|set| set.key()).collect()
}

/// The Pods of a Deployment, gathered only when one of its ReplicaSets scales down.
#[derive(Debug)]
struct Siblings<'a> {
    cache: &'a Cache,
    set: &'a Item<ReplicaSet>,
}

impl RelatedPods for Siblings<'_> {
    fn is_lost(&self, node: &str) -> bool {
        self.cache.get::<Node>("", node).is_none_or(|n| ready_status(&n.object) != Some("True"))
    }

    fn is_dead(&self, node: &str) -> bool {
        self.cache.is_node_lost(node)
    }

    fn can_stay(&self, node: &str, tolerations: &[Toleration]) -> bool {
        self.cache.get::<Node>("", node).is_some_and(|n| {
            let taints = n.object.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
            taints::eviction(taints, tolerations) != Eviction::AfterSeconds(0)
        })
    }

    fn related(&self) -> Vec<Arc<Item<Pod>>> {
        match self.set.controller() {
            Some(owner) => {
                let sets = self.cache.owned_by::<ReplicaSet>(&owner.uid);
                sets.iter().flat_map(|set| self.cache.owned_by::<Pod>(set.uid())).collect()
            }
            None => self.cache.owned_by(self.set.uid()),
        }
    }
}
