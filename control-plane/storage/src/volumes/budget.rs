//! Whether disruption budgets let all Pods of a move be down at once.
//!
//! Evictions ask about one Pod at a time. But no replacement starts before the last Pod has stopped, so a budget that
//! allows only some of them would keep those down for good.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use trellis_apiserver::disruption::{Lookup, assess, is_healthy, selector};
use trellis_apiserver::ops::{ApiError, encode};
use trellis_apiserver::queries::is_dead;
use trellis_base::reader::list;
use trellis_controllers::reconcile::Item;
use trellis_model::{AnyObject, Resource};

use super::{Refusal, VolumeError, VolumeOps};

pub(super) const ADVICE: &str = "`trellis volume move --force` ignores disruption budgets";

struct InNamespace<'a> {
    volumes: &'a VolumeOps,
    namespace: &'a str,
}

impl Lookup for InNamespace<'_> {
    fn workload(&self, kind: Resource, name: &str) -> Option<AnyObject> {
        let ops = self.volumes.ops();
        let stored = ops.store().get(&encode::key_of(kind, self.namespace, name))?;
        encode::decode(&stored, ops.admission().sealer()).ok()
    }

    fn custom_replicas(&self, owner: &OwnerReference) -> Option<i32> {
        self.volumes.ops().custom_replicas(self.namespace, owner)
    }

    fn is_node_lost(&self, node: &str) -> bool {
        self.volumes.node(node).is_none_or(|node| is_dead(&node))
    }
}

impl VolumeOps {
    /// `leaving` are of one Namespace. The error is [`ApiError::DisruptionBudget`] if waiting can help.
    pub(super) fn check_budgets(&self, leaving: &[Item<Pod>]) -> Result<(), VolumeError> {
        let [first, _, ..] = leaving else { return Ok(()) };
        let (store, namespace) = (self.ops().store(), first.namespace());
        let budgets = list::<PodDisruptionBudget>(store, Some(namespace), "");
        if budgets.is_empty() {
            return Ok(());
        }
        let (pods, lookup) = (list::<Pod>(store, Some(namespace), ""), InNamespace { volumes: self, namespace });
        budgets.iter().try_for_each(|budget| check(budget, &pods, leaving, &lookup))
    }
}

fn check(
    budget: &Item<PodDisruptionBudget>,
    all: &[Item<Pod>],
    leaving: &[Item<Pod>],
    lookup: &dyn Lookup,
) -> Result<(), VolumeError> {
    let Some(selector) = selector(&budget.object) else { return Ok(()) };
    let (mut covered, mut healthy) = (0, 0);
    for pod in leaving.iter().filter(|pod| !pod.deleting() && selector.matches(&pod.object.metadata.labels)) {
        covered += 1;
        healthy += i32::from(is_healthy(&pod.object, lookup));
    }
    // The eviction itself judges a single healthy Pod, and a budget that cannot be evaluated.
    let Ok(numbers) = assess(&budget.object, all.iter().map(|pod| &pod.object), lookup) else { return Ok(()) };
    let allowed = numbers.allowed();
    if healthy <= allowed.max(1) {
        return Ok(());
    }
    let budget = budget.name().to_owned();
    let most = (numbers.expected - numbers.desired).max(allowed);
    if covered > most {
        return Err(Refusal::BudgetTooSmall { budget, pods: covered, most }.into());
    }
    let why =
        format!("the move stops {healthy} healthy Pods at once, but disruption budget {budget} now allows {allowed}");
    Err(ApiError::DisruptionBudget(format!("{why} ({ADVICE})")).into())
}
