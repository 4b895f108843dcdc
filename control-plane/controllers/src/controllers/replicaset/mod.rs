//! ReplicaSet and ReplicationController: as many Pods as asked for, adopted by label and controller reference.
//!
//! One plan is one transaction with a check of the ReplicaSet's revision, so that Pods are made
//! or deleted only for the spec that was read: a Deployment that counts Pods and specs of one
//! revision can rely on never being overtaken.
//!
//! Cost of a plan: O(Pods without controller in the namespace). Its own Pods are only counted, unless some must be
//! released, deleted, or replaced after the loss of a node or a node's refusal.

mod controller;
pub mod rank;
mod refused;
pub(crate) mod replacement;
mod replication;
pub mod status;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use controller::{ReplicaSetController, Replicated, ReplicationManager};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Pod, Toleration};
use trellis_model::Typed as _;
use trellis_model::selector::LabelSelector;
use trellis_model::{AnyObject, Resource, defaults, names, node_loss};
use trellis_store::MAX_OBJECT_BYTES;

use self::replacement::Chains;
use super::pods;
use super::workload::FailureBackoff;
use crate::reconcile::builtin::node_of;
use crate::reconcile::cache::OwnerCounts;
use crate::reconcile::{
    EventRecord, Item, MetaEdit, Now, ObjectKey, Plan, PodSummary, TRANSACTION_BYTES, Write, controller_ref,
};

/// Pods made or deleted in one transaction: the API's limit is 1,000 objects, and half a
/// megabyte of Pods keeps one log entry short for everybody else.
pub(crate) const BURST: usize = 250;
/// Bytes of Pods in it: what is left is for the ReplicaSet's own status beside them.
const POD_BYTES: usize = TRANSACTION_BYTES - MAX_OBJECT_BYTES;
/// How soon a node that keeps no Pods is looked at again for a template that names it.
const NODE_RETRY: Duration = Duration::from_secs(5);
/// The same for a node on which a Pod of the same `Recreate` Deployment may still run.
const PREDECESSOR_RETRY: Duration = Duration::from_secs(1);
/// One event a Pod is kind to a small cluster; a burst is told once.
const EVENTS_EACH: usize = 10;

/// What a plan is made from.
#[derive(Debug)]
pub struct Input<'a> {
    /// The kind that `set` stands for.
    pub kind: Resource,
    /// The ReplicaSet, or a view of a ReplicationController.
    pub set: &'a Item<ReplicaSet>,
    /// Of the Pods whose controller it is.
    pub counts: &'a OwnerCounts,
    /// Pods of its namespace without a controller.
    pub orphans: &'a [Arc<Item<PodSummary>>],
    /// Why the last Pods could not be made, if admission refused them.
    pub refused: Option<&'a str>,
    /// Pods of all ReplicaSets of the same owner (itself included), for the ranking.
    pub related: &'a dyn RelatedPods,
}

/// Pods of the same Deployment, listed only when counters are not enough, and the nodes they are on.
pub trait RelatedPods: std::fmt::Debug {
    /// Whether a node is gone or not Ready.
    fn is_lost(&self, node: &str) -> bool;
    /// The ReplicaSet's own Pods.
    fn owned(&self) -> Vec<Arc<Item<PodSummary>>>;
    /// Whether a Pod with these tolerations can stay on a node: it exists, and would neither evict nor replace it at once.
    fn can_stay(&self, node: &str, tolerations: &[Toleration]) -> bool;
    /// They.
    fn related(&self) -> Vec<Arc<Item<PodSummary>>>;
    /// Whether this node has a replaced or stopping Pod of the same `Recreate` Deployment, or one of a deleted
    /// `Recreate` Deployment with one of the template's claims.
    fn has_predecessor_on(&self, _node: &str) -> bool {
        false
    }
}

impl RelatedPods for Vec<Arc<Item<PodSummary>>> {
    fn is_lost(&self, _: &str) -> bool {
        false
    }

    fn owned(&self) -> Vec<Arc<Item<PodSummary>>> {
        self.clone()
    }

    fn can_stay(&self, _: &str, _: &[Toleration]) -> bool {
        true
    }

    fn related(&self) -> Vec<Arc<Item<PodSummary>>> {
        self.clone()
    }
}

/// Plans one step towards the wanted number of Pods. `random` gives the names' suffixes.
pub fn plan(input: &Input<'_>, backoff: &mut FailureBackoff, now: &Now, random: &mut dyn FnMut() -> u64) -> Plan {
    let mut plan = Plan::default();
    let spec = &input.set.object.spec;
    let Ok(selector) = LabelSelector::from_k8s(&spec.selector) else { return plan };
    let mut failure = None;
    if !input.set.deleting() && !selector.is_everything() {
        claim(input, &selector, &mut plan.writes);
        if !plan.writes.is_empty() {
            plan.writes.insert(0, check(input));
            return plan;
        }
        // A refusal is told first, in a transaction of its own: it would be refused with the Pods. Then they are tried again.
        let untold = input.refused.filter(|why| !status::tells_failure(input.set, why));
        failure = match untold {
            Some(why) => Some(why.to_owned()),
            None => scale(input, backoff, now, random, &mut plan),
        };
        if plan.writes.iter().any(|write| matches!(write, Write::Create(_))) {
            // The condition stays until the Pods exist, because the status may be committed without them.
            failure = status::failure(input.set).and_then(|condition| condition.message.clone());
        }
    }
    let (mut new_status, again) = status::compute(input, now);
    status::set_failure(&mut new_status, failure, now);
    if let Some(after) = again {
        plan.requeue(now.mono + after);
    }
    match status::write(input.set, new_status) {
        // First: it guards the others, whatever of them must wait for the next transaction.
        Some(update) => plan.writes.insert(0, update),
        None if !plan.writes.is_empty() => plan.writes.insert(0, check(input)),
        None => {}
    }
    plan
}

fn check(input: &Input<'_>) -> Write {
    Write::Check { key: ObjectKey::of(input.kind, input.set.object.meta()), revision: input.set.revision }
}

/// Adopts matching Pods that nobody controls, releases own ones that match no more.
fn claim(input: &Input<'_>, selector: &LabelSelector, writes: &mut Vec<Write>) {
    let matches = |p: &Item<PodSummary>| selector.matches(&p.object.metadata.labels);
    // A replaced Pod becomes a replica again if its node returns.
    let is_claimable = |p: &Item<PodSummary>| !p.object.is_finished() && !p.deleting();
    let mut mismatched = input.counts.groups.iter().filter(|(group, _)| !selector.matches(&group.labels[..]));
    let may_release = mismatched.any(|(_, counts)| counts.active > 0 || input.counts.replaced > 0);
    let owned = if may_release { input.related.owned() } else { Vec::new() };
    for pod in owned.iter().filter(|p| is_claimable(p) && !matches(p)) {
        let edit = MetaEdit { drop_owners: vec![input.set.uid().to_owned()], drop_finalizer: None };
        writes.push(Write::EditMeta { key: pod.key(), revision: pod.revision, edit });
    }
    for pod in input.orphans.iter().filter(|p| is_claimable(p) && matches(p)) {
        let mut adopted = pod.object.decode();
        let reference = controller_ref(input.kind, input.set.object.meta());
        adopted.metadata.owner_references.get_or_insert_default().push(reference);
        writes.push(Write::Update { object: AnyObject::Pod(Box::new(adopted)), revision: pod.revision });
    }
    writes.truncate(BURST);
}

/// Makes or deletes Pods; answers why missing ones cannot be made.
fn scale(
    input: &Input<'_>,
    backoff: &mut FailureBackoff,
    now: &Now,
    random: &mut dyn FnMut() -> u64,
    plan: &mut Plan,
) -> Option<String> {
    let (counts, wanted) = (input.counts, wanted(input.set));
    let [replicas, stopping] = [counts.active, counts.stopping].map(|count| usize::try_from(count).unwrap_or(0));
    let present = replicas + stopping;
    let needs_pods = replicas > wanted || counts.unbound_replacements > 0 || counts.replaced > 0 || counts.refused > 0;
    let owned = if needs_pods { input.related.owned() } else { Vec::new() };
    let active: Vec<&Arc<Item<PodSummary>>> = owned.iter().filter(|p| pods::active(p)).collect();
    // The scheduler keeps these off their original's node, which may be the only one that suits them.
    let redundant = replacement::redundant(&active);
    let unscheduled = active.iter().filter(|pod| node_of(pod).is_none() && redundant.contains(pod.name()));
    let mut obsolete: Vec<Write> = unscheduled.filter_map(|pod| pods::delete(pod, now)).take(BURST).collect();
    let chains = Chains::new(&owned);
    let is_back = |pod: &Item<PodSummary>| node_of(pod).is_some_and(|node| !input.related.is_lost(node));
    // If the original's node is lost again, a new Pod must still not run beside the replacement that is stopping.
    let is_stopping = |pod: &Item<PodSummary>| {
        let has_grace = pod.object.metadata.deletion_grace_period_seconds.is_some_and(|seconds| seconds > 0);
        has_grace && !pod.object.is_finished() && is_back(pod)
    };
    let keeps_place = |pod: &Item<PodSummary>| {
        if is_back(pod) {
            return chains.awaits_stop(pod);
        }
        let is_held = pod.object.replaced && !pod.deleting() && pod.object.start_allowed == Some(false);
        let replacements = if is_held { chains.replacements(pod) } else { Vec::new() };
        replacements.iter().any(|other| is_stopping(other)) && !replacements.iter().any(|other| pods::active(other))
    };
    let present = present + owned.iter().filter(|pod| keeps_place(pod)).count();
    let refused = refused::sort(input.set.uid(), &owned, wanted.saturating_sub(present), backoff, now.mono);
    refused.waiting.iter().for_each(|due| plan.requeue(*due));
    let present = present + refused.waiting.len();
    obsolete.extend(refused.to_delete.into_iter().filter_map(|pod| pods::delete(pod, now)));
    obsolete.truncate(BURST);
    if !obsolete.is_empty() {
        plan.writes.extend(obsolete);
        tell(input, plan, "SuccessfulDelete", "Deleted pod");
    } else if present < wanted {
        if let Some(node) = barred_node(input) {
            let message = format!(
                "Not creating Pods: spec.template.spec.nodeName is {node}, which does not exist or would evict them; \
                 restore the node, change or remove nodeName, or tolerate its NoExecute taints"
            );
            plan.requeue(now.mono + NODE_RETRY);
            plan.events.push(event(input.kind, input.set, "FailedCreate", message.clone()).warning());
            return Some(message);
        }
        if named_node(input).is_some_and(|node| input.related.has_predecessor_on(node)) {
            plan.requeue(now.mono + PREDECESSOR_RETRY);
            return None;
        }
        let missing = (wanted - present).min(BURST);
        // A Pod that joined the chain of a returning original would be deleted at once, again and again.
        let returning = owned.iter().filter(|pod| replacement::is_next_to_start(pod) && is_back(pod));
        let in_their_chains = returning.flat_map(|pod| chains.replacements(pod).into_iter().chain([pod]));
        let closed: HashSet<&str> = in_their_chains.map(|pod| pod.name()).collect();
        let mut originals = chains.uncovered().into_iter().map(|pod| pod.name()).filter(|name| !closed.contains(name));
        let mut new = || Write::Create(new_pod(input.kind, input.set, originals.next(), random()));
        let first = new();
        // They are all of one size.
        let fit = (POD_BYTES / first.size().max(1)).max(1);
        plan.writes.push(first);
        plan.writes.extend(std::iter::repeat_with(new).take(missing.min(fit) - 1));
        tell(input, plan, "SuccessfulCreate", "Created pod");
    } else {
        let mut victims = Vec::new();
        if replicas > wanted {
            let lost = |node: &str| input.related.is_lost(node);
            victims = rank::victims(&active, &input.related.related(), &lost, (replicas - wanted).min(BURST), now);
        }
        // A replaced Pod loses its place together with its replacement. It goes first, so that no later Pod is linked to it.
        let unneeded = if replicas >= wanted { chains.without_replacement(&victims) } else { Vec::new() };
        plan.writes.extend(unneeded.into_iter().chain(victims).filter_map(|p| pods::delete(p, now)));
        plan.truncate(BURST, POD_BYTES);
        tell(input, plan, "SuccessfulDelete", "Deleted pod");
    }
    None
}

fn named_node<'a>(input: &Input<'a>) -> Option<&'a str> {
    input.set.object.spec.template.as_ref()?.spec.as_ref()?.node_name.as_deref()
}

/// The node that the template names, if its Pods would be gone as soon as they are made: nothing would
/// limit how many are.
fn barred_node(input: &Input<'_>) -> Option<String> {
    let mut spec = input.set.object.spec.template.as_ref()?.spec.clone()?;
    let node = spec.node_name.take().filter(|n| !n.is_empty())?;
    // As admission completes them; any time limit bars a lost node.
    defaults::tolerations(&mut spec, false);
    (!input.related.can_stay(&node, &spec.tolerations.unwrap_or_default())).then_some(node)
}

/// spec.replicas as a count.
fn wanted(set: &Item<ReplicaSet>) -> usize {
    let replicas = set.object.spec.replicas.unwrap_or(1);
    usize::try_from(replicas).unwrap_or(0)
}

fn tell(input: &Input<'_>, plan: &mut Plan, reason: &'static str, what: &str) {
    let Input { kind, set, .. } = *input;
    let names: Vec<String> = plan.writes.iter().map(|w| w.key().name.to_string()).collect();
    if names.len() <= EVENTS_EACH {
        plan.events.extend(names.iter().map(|n| event(kind, set, reason, format!("{what}: {n}"))));
    } else {
        let (first, more) = names.split_at(EVENTS_EACH);
        plan.events.push(event(kind, set, reason, format!("{what}s: {} and {} more", first.join(", "), more.len())));
    }
}

fn component(kind: Resource) -> &'static str {
    if kind == Resource::ReplicaSet { "replicaset-controller" } else { "replication-controller" }
}

fn event(kind: Resource, set: &Item<ReplicaSet>, reason: &'static str, message: String) -> EventRecord {
    EventRecord::new(kind, set.object.meta(), component(kind), reason, message)
}

fn new_pod(kind: Resource, set: &Item<ReplicaSet>, replaces: Option<&str>, random: u64) -> AnyObject {
    let template = set.object.spec.template.clone().unwrap_or_default();
    let prefix = format!("{}-", set.name());
    let mut metadata = template.metadata.unwrap_or_default();
    metadata.name = Some(names::generated_name(&prefix, random));
    metadata.generate_name = Some(prefix);
    metadata.namespace = Some(set.namespace().to_owned());
    metadata.owner_references = Some(vec![controller_ref(kind, set.object.meta())]);
    if let Some(original) = replaces {
        metadata.annotations.get_or_insert_default().insert(node_loss::REPLACES.to_owned(), original.to_owned());
    } else if let Some(annotations) = &mut metadata.annotations {
        annotations.remove(node_loss::REPLACES);
    }
    AnyObject::Pod(Box::new(Pod { metadata, spec: template.spec, status: None }))
}
