//! Writes on each exclusive Pod what must be known without its workload: [`CONFIRM_START`] for a node that boots
//! without the control plane, and [`EXCLUSIVE_CLAIMS`] for the time after its Deployment is deleted.

use std::collections::HashSet;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{
    Node, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec, ReplicationController, Taint,
};
use trellis_model::failover::{self, CONFIRM_START, EXCLUSIVE_CLAIMS};
use trellis_model::{node_affinity, taints};

use super::evict::toleration;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Cache, Change, Context, Controller, Item, ObjectKey, Plan, PodSummary, Watch};
use crate::storage::{Host, is_reachable};
use crate::subject::Subject;

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ExclusivePodController {
    /// The exclusive Pods, to be checked again when a node joins, leaves or gets other labels.
    pods: HashSet<ObjectKey>,
}

impl Controller for ExclusivePodController {
    fn name(&self) -> &'static str {
        "exclusive-pod-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::mapped(if_exclusive),
            Watch::observed::<Node>(),
            Watch::observed::<Deployment>(),
            Watch::observed::<ReplicaSet>(),
            Watch::observed::<ReplicationController>().optional(),
            Watch::observed::<PersistentVolumeClaim>().optional(),
            Watch::observed::<PersistentVolume>().optional(),
        ]
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if let Some(pod) = change.before::<PodSummary>()
            && change.after::<PodSummary>().is_none()
        {
            self.pods.remove(&pod.key());
        }
        if changes_node_labels(change) {
            self.pods.iter().for_each(|pod| cx.enqueue(pod.clone()));
        }
        for set in sets_with_new_strategy(change, cx.cache) {
            cx.cache.owned_by::<PodSummary>(&set).iter().for_each(|pod| cx.enqueue(pod.key()));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        self.pods.remove(key);
        let Some(pod) = cx.cache.by_key::<PodSummary>(key) else { return Plan::default() };
        let subject = Subject { pod, cache: cx.cache };
        if node_of(pod).is_none() || subject.replica_spec().is_none() || subject.has_lost_its_workload() {
            return Plan::default();
        }
        let is_exclusive = subject.is_exclusive();
        if is_exclusive {
            self.pods.insert(key.clone());
        }
        let mut updated = pod.object.decode();
        let must_confirm = is_exclusive && may_be_replaced_elsewhere(subject, &updated);
        let claims = subject.recreated_claims().join(",");

        let before = updated.metadata.annotations.take().unwrap_or_default();
        let mut after = before.clone();
        after.retain(|name, _| name != CONFIRM_START && name != EXCLUSIVE_CLAIMS);
        if must_confirm {
            after.insert(CONFIRM_START.to_owned(), "true".to_owned());
        }
        if !claims.is_empty() {
            after.insert(EXCLUSIVE_CLAIMS.to_owned(), claims);
        }
        if after == before {
            return Plan::default();
        }
        updated.metadata.annotations = Some(after).filter(|all| !all.is_empty());
        Plan::new([pod.update(updated)])
    }
}

fn if_exclusive(pod: &Item<PodSummary>, cache: &Cache) -> Vec<ObjectKey> {
    let metadata = &pod.object.metadata;
    let is_annotated = failover::must_confirm_start(metadata) || failover::exclusive_claims(metadata).next().is_some();
    let is_concerned = is_annotated || Subject { pod, cache }.is_exclusive();
    if is_concerned { vec![pod.key()] } else { Vec::new() }
}

fn changes_node_labels(change: &Change) -> bool {
    let before = change.before::<Node>().map(|node| &node.object.metadata.labels);
    let after = change.after::<Node>().map(|node| &node.object.metadata.labels);
    before != after
}

/// The UIDs of the ReplicaSets that are adopted or orphaned, or whose Deployment changes its strategy.
fn sets_with_new_strategy(change: &Change, cache: &Cache) -> Vec<String> {
    if let (Some(before), Some(after)) = (change.before::<ReplicaSet>(), change.after::<ReplicaSet>())
        && before.controller() != after.controller()
    {
        return vec![after.uid().to_owned()];
    }
    if let (Some(before), Some(after)) = (change.before::<Deployment>(), change.after::<Deployment>())
        && failover::is_recreated(&before.object) != failover::is_recreated(&after.object)
    {
        return cache.owned_by::<ReplicaSet>(after.uid()).iter().map(|set| set.uid().to_owned()).collect();
    }
    Vec::new()
}

/// Whether another node could get the Pod's successor while its own is off. Room, taints and cordons can change
/// meanwhile, so they do not count.
fn may_be_replaced_elsewhere(subject: Subject<'_>, pod: &Pod) -> bool {
    let lost = Taint { key: taints::UNREACHABLE.into(), effect: taints::NO_EXECUTE.into(), ..Taint::default() };
    if !subject.is_rescheduled() || toleration(subject.pod, &lost).is_none() {
        return false;
    }
    let cache = subject.cache;
    let Some(own) = node_of(subject.pod).and_then(|name| cache.get::<Node>("", name)) else { return true };
    let Some(spec) = &pod.spec else { return true };
    // Any label but the hostname can be given to another node.
    let mut labels = Host::of(own).labels.clone();
    labels.insert(HOSTNAME_LABEL.to_owned(), String::new());
    let relabeled = Host { name: "", labels: &labels, ..Host::of(own) };
    let mut others = cache.all::<Node>().filter(|node| node.name() != own.name());
    others.any(|node| fits(subject, spec, relabeled) || fits(subject, spec, Host::of(node)))
}

fn fits(subject: Subject<'_>, spec: &PodSpec, host: Host<'_>) -> bool {
    node_affinity::matches(spec, host.name, host.labels) && subject.volumes().all(|volume| is_reachable(volume, host))
}
