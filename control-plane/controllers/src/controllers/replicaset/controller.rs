//! Connects the ReplicaSet planner to the cache, for both kinds that it serves.

use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Node, ReplicationController, Toleration};
use trellis_model::selector::LabelSelector;
use trellis_model::taints;
use trellis_model::{AnyObject, Resource, Typed, node_loss};

use super::{Input, RelatedPods};
use crate::controllers::workload::FailureBackoff;
use crate::controllers::{counts, pods};
use crate::reconcile::builtin::ready_status;
use crate::reconcile::{
    Cache, Change, Context, Controller, Item, ObjectKey, Plan, PodSummary, Priority, Watch, Write, Written,
};
use crate::subject::{Subject, is_leaving};

/// The controller of ReplicaSets.
pub(crate) type ReplicaSetController = Replicator<ReplicaSet>;
/// The controller of ReplicationControllers.
pub(crate) type ReplicationManager = Replicator<ReplicationController>;

/// A kind that the ReplicaSet planner can manage.
pub(crate) trait Replicated: Typed {
    /// The object as a ReplicaSet.
    fn view(item: &Arc<Item<Self>>) -> Arc<Item<ReplicaSet>>;
    /// Translates a write that was planned for the view.
    fn translate(item: &Item<Self>, write: Write) -> Write;
}

impl Replicated for ReplicaSet {
    fn view(item: &Arc<Item<Self>>) -> Arc<Item<ReplicaSet>> {
        item.clone()
    }

    fn translate(_: &Item<Self>, write: Write) -> Write {
        write
    }
}

/// Keeps the Pods of each `T` at the desired number.
#[derive(Debug, Default)]
pub(crate) struct Replicator<T> {
    kind: PhantomData<T>,
    /// Why admission refused a ReplicaSet's Pods, until its next reconcile.
    refused: HashMap<ObjectKey, String>,
    /// The lost Pods that were removed without a replacement, as by fencing, until their owner has nothing to write.
    fenced: HashMap<ObjectKey, Vec<String>>,
    backoff: FailureBackoff,
}

impl<T: Replicated> Controller for Replicator<T> {
    fn name(&self) -> &'static str {
        super::component(T::RESOURCE)
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<T>(),
            Watch::observed::<PodSummary>(),
            Watch::mapped(adopters::<T>),
            Watch::observed::<Node>(),
        ]
    }

    fn priority(&self) -> Priority {
        Priority::High
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if !change
            .before::<PodSummary>()
            .zip(change.after::<PodSummary>())
            .is_some_and(|(old, new)| still_starting(old, new))
        {
            change.versions::<PodSummary>().filter_map(|pod| owner_key::<T>(pod)).for_each(|key| cx.enqueue(key));
        }
        if let Some(pod) = change.before::<PodSummary>().filter(|pod| pod.object.lost && !pod.object.replaced)
            && let (None, Some(owner)) = (change.after::<PodSummary>(), owner_key::<T>(pod))
        {
            self.fenced.entry(owner).or_default().push(pod.name().to_owned());
        }
        self.backoff.observe(T::RESOURCE, change, cx);
        // Pods on a lost node do not count as ready.
        if change.flips_node_lost() {
            let cache = cx.cache;
            cache.pods_on(&change.key.name).filter_map(|pod| owner_key::<T>(pod)).for_each(|key| cx.enqueue(key));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let (cache, refused) = (cx.cache, self.refused.remove(key));
        let fenced = self.fenced.remove(key).unwrap_or_default();
        let Some(item) = cache.by_key::<T>(key) else { return Plan::default() };
        let (kind, set) = (T::RESOURCE, &T::view(item));
        let counts = cache.pod_counts(set.namespace(), set.uid());
        let orphans: Vec<_> = cache.orphan_pods(&key.namespace).cloned().collect();
        let related = Siblings { cache, set };
        let input = Input { kind, set, counts, orphans: &orphans, refused: refused.as_deref(), related: &related };
        let mut plan = super::plan(&input, &mut self.backoff, cx.now, &mut || cx.random());
        if !fenced.is_empty() && !plan.writes.is_empty() {
            mark_replacements(&mut plan, &fenced);
            self.fenced.insert(key.clone(), fenced);
        }
        plan.writes = plan.writes.into_iter().map(|write| T::translate(item, write)).collect();
        plan.splittable()
    }

    fn may_wait(&self, plan: &Plan, cache: &Cache) -> bool {
        counts::replica_set_may_wait(plan, cache)
    }

    fn completed(&mut self, key: &ObjectKey, result: &Written, cx: &mut Context<'_>) {
        let (Some((pod, reason)), Some(set)) = (result.refusal(), cx.cache.by_key::<T>(key)) else { return };
        let mut message = format!("Error creating: {reason}");
        if pod.kind == Resource::Pod {
            // Each attempt generates another name; without it the message is stable.
            message = message.replace(&*pod.name, &format!("{}-", key.name));
        }
        cx.record(super::event(T::RESOURCE, &T::view(set), "FailedCreate", message.clone()).warning());
        self.refused.insert(key.clone(), message);
    }
}

/// Only a replacement starts without its registry.
fn mark_replacements(plan: &mut Plan, originals: &[String]) {
    let unmarked = plan.writes.iter_mut().filter_map(|write| match write {
        Write::Create(AnyObject::Pod(pod)) if node_loss::replaces(&pod.metadata).is_none() => Some(pod),
        _ => None,
    });
    for (pod, original) in unmarked.zip(originals) {
        pod.metadata.annotations.get_or_insert_default().insert(node_loss::REPLACES.to_owned(), original.clone());
    }
}

fn owner_key<T: Replicated>(pod: &Item<PodSummary>) -> Option<ObjectKey> {
    let owner = pod.controller().filter(|owner| owner.kind == T::RESOURCE.name())?;
    Some(ObjectKey::new(T::RESOURCE, pod.namespace(), owner.name.as_str()))
}

/// Whether a change only reports the progress of a Pod that is not ready yet, such as its binding or why it has none.
/// That gives its owner nothing to do.
pub(super) fn still_starting(old: &Item<PodSummary>, new: &Item<PodSummary>) -> bool {
    let (before, after) = (&old.object.metadata, &new.object.metadata);
    [old, new].into_iter().all(|pod| pods::active(pod) && !pod.object.ready)
        && before.labels == after.labels
        && before.annotations == after.annotations
        && before.owner_references == after.owner_references
}

/// The objects that would adopt a Pod.
fn adopters<T: Replicated>(pod: &Item<PodSummary>, cache: &Cache) -> Vec<ObjectKey> {
    if pod.controller().is_some() || pod.deleting() {
        return Vec::new();
    }
    let sets = cache.in_namespace::<T>(pod.namespace()).filter(|set| {
        let selector = LabelSelector::from_k8s(&T::view(set).object.spec.selector).ok();
        selector.is_some_and(|s| !s.is_everything() && s.matches(&pod.object.metadata.labels))
    });
    sets.map(|set| set.key()).collect()
}

/// The Pods of a ReplicaSet and of its Deployment, listed on demand.
#[derive(Debug)]
struct Siblings<'a> {
    cache: &'a Cache,
    set: &'a Item<ReplicaSet>,
}

impl RelatedPods for Siblings<'_> {
    fn is_lost(&self, node: &str) -> bool {
        self.cache.get::<Node>("", node).is_none_or(|n| ready_status(&n.object) != Some("True"))
    }

    fn owned(&self) -> Vec<Arc<Item<PodSummary>>> {
        let mut owned = self.cache.owned_by::<PodSummary>(self.set.uid());
        owned.retain(|pod| pod.namespace() == self.set.namespace());
        owned
    }

    fn can_stay(&self, node: &str, tolerations: &[Toleration]) -> bool {
        self.cache.get::<Node>("", node).is_some_and(|n| {
            let taints = n.object.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
            taints::can_stay(taints, tolerations)
        })
    }

    fn has_predecessor_on(&self, node: &str) -> bool {
        let template = self.set.object.spec.template.as_ref().and_then(|template| template.spec.as_ref());
        let volumes = template.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let mut claims = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
        let is_kept = |claim: &str| {
            let mut neighbors = self.cache.pods_on(node).filter(|pod| pod.namespace() == self.set.namespace());
            neighbors.any(|pod| Subject { pod, cache: self.cache }.keeps_claim(claim))
        };
        if claims.any(|claim| is_kept(&claim.claim_name)) {
            return true;
        }
        let Some(deployment) = self.set.controller() else { return false };
        let mut leaving = self.cache.pods_on(node).filter(|pod| is_leaving(pod));
        leaving.any(|pod| Subject { pod, cache: self.cache }.recreated_by() == Some(&deployment.uid))
    }

    fn related(&self) -> Vec<Arc<Item<PodSummary>>> {
        match self.set.controller().filter(|owner| owner.kind == "Deployment") {
            Some(owner) => {
                let sets = self.cache.owned_by::<ReplicaSet>(&owner.uid);
                sets.iter().flat_map(|set| self.cache.owned_by::<PodSummary>(set.uid())).collect()
            }
            None => self.owned(),
        }
    }
}
