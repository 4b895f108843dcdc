//! Eviction: a Pod's deletion that its PodDisruptionBudget must allow.
//!
//! The budget is read before the Pods and written in the transaction that deletes the Pod. Of two concurrent evictions,
//! one therefore fails and counts the Pods again.

use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_model::k8s_openapi::api::policy::v1::PodDisruptionBudget;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use trellis_model::{AnyObject, Resource, conditions};
use trellis_store::{Op, When};

use super::encode::{decode, encode, key_of};
use super::{ApiError, Ops, now};
use crate::admission::{stored, stored_in};
use crate::crd::CustomScale;
use crate::disruption::{Lookup, assess, is_healthy, selector};
use crate::queries::is_dead;

struct InStore<'a>(&'a Ops, &'a str);

impl Lookup for InStore<'_> {
    fn workload(&self, kind: Resource, name: &str) -> Option<AnyObject> {
        decode(&*self.0.store().get(&key_of(kind, self.1, name))?, self.0.sealer()).ok()
    }

    fn custom_replicas(&self, owner: &OwnerReference) -> Option<i32> {
        self.0.custom_replicas(self.1, owner)
    }

    fn is_node_lost(&self, node: &str) -> bool {
        stored::<Node>(self.0.store(), "", node).ok().flatten().is_none_or(|node| is_dead(&node))
    }
}

/// Sets the condition by which a Job's failure policy tells an eviction from a failure.
pub(super) fn mark_disrupted(object: &mut AnyObject) {
    let AnyObject::Pod(pod) = object else { return };
    let disrupted = conditions::disruption_target("EvictionByEvictionAPI", "Eviction API: evicting");
    conditions::set(&mut pod.status.get_or_insert_default().conditions, disrupted, Time(now()));
}

impl Ops {
    /// [`Lookup::custom_replicas`] on this member's replica.
    pub fn custom_replicas(&self, namespace: &str, owner: &OwnerReference) -> Option<i32> {
        let (store, (group, _)) = (self.store(), owner.api_version.split_once('/')?);
        let definition = self.admission().catalog().of_kind(store, group, &owner.kind)?;
        let found = store.get(&key_of(definition.version("")?, namespace, &owner.name));
        let found = found.filter(|found| found.object.index.uid == owner.uid)?;
        let object = serde_json::from_slice(&found.object.json).ok()?;
        let definition = stored(store, "", &definition.key.name).ok()??;
        Some(CustomScale::of(&definition, &object).ok()?.replicas)
    }

    /// The write that must commit with the eviction of `pod`, if a budget covers it.
    pub(super) fn charge_budget(&self, object: &AnyObject) -> Result<Option<Op>, ApiError> {
        let pod =
            object.downcast_ref::<Pod>().ok_or_else(|| ApiError::BadRequest("only Pods can be evicted".into()))?;
        let running = pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Running");
        if !running || pod.metadata.deletion_timestamp.is_some() {
            return Ok(None);
        }
        let mut budgets = stored_in::<PodDisruptionBudget>(self.store(), object.namespace())?;
        budgets.retain(|(_, budget)| selector(budget).is_some_and(|s| s.matches(&pod.metadata.labels)));
        let Some((revision, mut budget)) = budgets.pop() else { return Ok(None) };
        if !budgets.is_empty() {
            let why = "it has more than one PodDisruptionBudget, which eviction does not support";
            return Err(ApiError::forbidden(Resource::Pod, object.name(), why));
        }
        let lookup = InStore(self, object.namespace());
        let healthy = is_healthy(pod, &lookup);
        if !healthy
            && budget.spec.as_ref().and_then(|spec| spec.unhealthy_pod_eviction_policy.as_deref())
                == Some("AlwaysAllow")
        {
            return Ok(None);
        }
        let refuse = |why: String| {
            let name = budget.metadata.name.as_deref().unwrap_or_default();
            ApiError::DisruptionBudget(format!(
                "Cannot evict pod as it would violate the pod's disruption budget {name}: {why}"
            ))
        };
        let pods = stored_in::<Pod>(self.store(), object.namespace())?;
        let numbers = assess(&budget, pods.iter().map(|(_, pod)| pod), &lookup).map_err(refuse)?;
        if if healthy { numbers.allowed() == 0 } else { numbers.healthy < numbers.desired } {
            return Err(refuse(format!(
                "it needs {} healthy pods and has {} currently",
                numbers.desired, numbers.healthy
            )));
        }
        // This makes the write a change, which gives the budget a new revision.
        let status = budget.status.get_or_insert_default();
        status.disrupted_pods = Some([(object.name().to_owned(), Time(now()))].into());
        status.disruptions_allowed = Some(numbers.allowed() - i32::from(healthy));
        let encoded = encode(&budget.into(), self.sealer())?;
        Ok(Some(Op::Put { key: encoded.key, when: When::Revision(revision), object: encoded.stored }))
    }
}
