//! Recomputes the usage in each ResourceQuota's status.
//!
//! Admission adds to the usage in the transaction that creates an object, so it is never too low. This controller
//! lowers it when objects are deleted or Pods finish. Both write at the quota's revision, so neither loses an update.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota, ResourceQuotaStatus, Service};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use trellis_apiserver::crd::is_established;
use trellis_model::Resource;
use trellis_model::quota::{self, Usage};

use crate::reconcile::{Cache, Change, Context, Controller, CrdSummary, Item, ObjectKey, Plan, PodSummary, Watch};

/// See the module.
#[derive(Debug)]
pub(crate) struct QuotaController;

impl Controller for QuotaController {
    fn name(&self) -> &'static str {
        "resourcequota-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<ResourceQuota>(),
            Watch::observed::<Service>(),
            Watch::observed::<PersistentVolumeClaim>(),
            Watch::observed::<CrdSummary>().optional(),
            Watch::all_metadata(),
        ]
    }

    fn start(&mut self, cx: &mut Context<'_>) {
        let cache = cx.cache;
        cache.all::<ResourceQuota>().for_each(|quota| cx.enqueue(quota.key()));
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if change.is::<CrdSummary>() || change.flips_node_lost() {
            self.start(cx);
        } else if may_change_usage(change) {
            let cache = cx.cache;
            cache.in_namespace::<ResourceQuota>(&change.key.namespace).for_each(|quota| cx.enqueue(quota.key()));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(item) = cx.cache.by_key::<ResourceQuota>(key) else { return Plan::default() };
        let (usage, hard) = (usage(cx.cache, item), item.object.spec.as_ref().and_then(|spec| spec.hard.clone()));
        let used: Usage = hard
            .iter()
            .flatten()
            .map(|(name, _)| (name.clone(), usage.get(name).copied().unwrap_or_default()))
            .collect();
        // Amounts are compared, since admission may have written them with other suffixes.
        let status = item.object.status.as_ref();
        if status.is_some_and(|status| status.hard == hard && quota::parsed(status.used.as_ref()) == used) {
            return Plan::default();
        }
        let used = Some(used.into_iter().map(|(name, amount)| (name, Quantity(amount.to_string()))).collect());
        Plan::new([
            item.update(ResourceQuota { status: Some(ResourceQuotaStatus { hard, used }), ..item.object.clone() })
        ])
    }
}

/// Whether a change can affect any quota's usage. Most updates cannot.
fn may_change_usage(change: &Change) -> bool {
    if let (Some(old), Some(new)) = (change.before::<PodSummary>(), change.after::<PodSummary>()) {
        let state =
            |pod: &Item<PodSummary>| (Arc::as_ptr(&pod.object.template), pod.object.is_finished(), pod.object.replaced);
        return state(old) != state(new) || new.deleting();
    }
    let is_created_or_deleted = change.old_meta.is_some() != change.new_meta.is_some();
    is_created_or_deleted || change.is::<Service>() || change.is::<PersistentVolumeClaim>()
}

/// Multiplies by doubling, because quantities can only be added.
fn times(mut usage: Usage, mut count: i32) -> Usage {
    let mut product = Usage::new();
    while count > 0 {
        if count % 2 == 1 {
            quota::add(&mut product, usage.clone());
        }
        usage.values_mut().for_each(|amount| *amount = *amount + *amount);
        count /= 2;
    }
    product
}

/// O(objects in the Namespace of the kinds that the quota limits). Pods with the same template count as one.
fn usage(cache: &Cache, item: &Item<ResourceQuota>) -> Usage {
    let (namespace, mut total) = (item.namespace(), Usage::new());
    let kinds: std::collections::BTreeSet<Resource> =
        quota::hard(&item.object).keys().filter_map(|name| quota::counted_kind(name)).collect();
    let mut add = |usage| quota::add(&mut total, usage);
    for kind in kinds {
        match kind {
            Resource::Pod => {
                let templates = cache.pod_counts_by_template(namespace);
                for counts in templates.filter(|counts| quota::applies(&item.object, Some(&*counts.template))) {
                    add(times(quota::of_pod(&counts.template), counts.unfinished));
                    // A finished Pod only counts as an object, like one without a spec.
                    add(times(quota::of_pod(&Pod::default()), counts.finished));
                }
                continue;
            }
            Resource::PersistentVolumeClaim => {
                let claims = cache.in_namespace::<PersistentVolumeClaim>(namespace);
                for claim in claims.filter(|claim| quota::applies_to_claim(&item.object, &claim.object)) {
                    add(quota::of_claim(&claim.object));
                    add(quota::of_count(kind, 1));
                }
                continue;
            }
            _ if !quota::applies(&item.object, None) => continue,
            Resource::Service => {
                cache.in_namespace::<Service>(namespace).for_each(|s| add(quota::of_service(&s.object)))
            }
            _ => {}
        }
        add(quota::of_count(kind, cache.meta_in(kind, namespace).count()));
    }
    if quota::applies(&item.object, None) {
        for name in quota::hard(&item.object).into_keys() {
            let Some(kind) = counted_custom_kind(cache, &name) else { continue };
            let count = i64::try_from(cache.meta_in(kind, namespace).count()).unwrap_or(i64::MAX);
            total.insert(name, trellis_model::Quantity::from_units(count));
        }
    }
    total
}

fn counted_custom_kind(cache: &Cache, name: &str) -> Option<Resource> {
    let definition = cache.get::<CrdSummary>("", quota::counted_definition(name)?);
    let spec = &definition.filter(|definition| is_established(&definition.object))?.object.spec;
    Resource::of_stored(&spec.group, &spec.names.kind)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use serde_json::json;

    use super::*;
    use crate::simulation::{Sim, deployment, rounds};

    #[test]
    fn a_deployment_fills_its_quota_and_never_exceeds_it_whenever_the_leader_is_lost() {
        for seed in 0..rounds(2, 10) {
            let mut sim = Sim::with_nodes(2);
            sim.allow_refusals = true;
            sim.apply(
                json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q", "namespace": "default"},
                "spec": {"hard": {"requests.cpu": "350m", "count/deployments.apps": "1"}}}),
            );
            sim.settle();
            sim.create(deployment("web", 8, "100m"));
            sim.chaos(seed, 200, |sim| assert!(sim.pods().len() <= 3));
            for _ in 0..5 {
                sim.pass(std::time::Duration::from_secs(60));
                sim.run();
            }
            let used = sim.find::<ResourceQuota>("default", "q").unwrap().status.unwrap().used.unwrap();
            assert_eq!(
                (sim.pods().len(), &*used["requests.cpu"].0, &*used["count/deployments.apps"].0),
                (3, "300m", "1")
            );
        }
    }
}
