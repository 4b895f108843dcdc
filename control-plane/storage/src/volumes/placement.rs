//! Decides which volumes move together and where they can go. The scheduler itself judges whether their Pods fit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Node, NodeSelectorRequirement, NodeSelectorTerm, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use trellis_base::reader::is_ready;
use trellis_controllers::reconcile::Item;
use trellis_controllers::scheduler::{Decision, Scheduler};
use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::node_affinity::{self, NAME_FIELD};
use trellis_model::volume_move;
use trellis_model::{backup, storage};

use super::snapshot::{Snapshot, full_name, may_run, node_of_pod};
use super::{Refusal, Volume, claim_name, claim_of, node_of};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Alone,
    /// With the volumes on the same node that a Pod mounts together with it, directly or through others.
    WithSiblings,
}

/// Volumes that change their node together.
#[derive(Debug)]
pub(super) struct Group {
    pub source: String,
    /// The first is the one that was asked for.
    pub volumes: Vec<Volume>,
    /// The Pods that refer to them, scheduled or not.
    pub pods: Vec<Arc<Item<Pod>>>,
    scope: Scope,
}

impl Group {
    fn contains(&self, volume: &Volume) -> bool {
        self.volumes.iter().any(|member| member.name() == volume.name())
    }
}

pub(super) fn group(snapshot: &Snapshot, volume: Volume, scope: Scope) -> Group {
    let mut group = Group { source: node_of(&volume).to_owned(), volumes: vec![volume], pods: Vec::new(), scope };
    let mut next = 0;
    while let Some(member) = group.volumes.get(next) {
        next += 1;
        let is_released = storage::volume_phase(&member.object) == "Released";
        let Some((namespace, claim)) = claim_of(member).filter(|_| !is_released) else { continue };
        let mut siblings = template_siblings(snapshot, &claim);
        for pod in snapshot.pods.iter().filter(|pod| pod.namespace() == namespace) {
            let uses = storage::claims_of(&pod.object).any(|(_, name)| name == claim);
            if uses && group.pods.iter().all(|known| known.uid() != pod.uid()) {
                group.pods.push(Arc::clone(pod));
                siblings.extend(lasting_claims(&pod.object));
            }
        }
        for sibling in siblings.iter().filter_map(|name| snapshot.volume_of(&namespace, name)) {
            if scope == Scope::WithSiblings && node_of(sibling) == group.source && !group.contains(sibling) {
                group.volumes.push(sibling.clone());
            }
        }
    }
    group
}

/// A recreated Pod gets new ephemeral volumes.
fn lasting_claims(pod: &Pod) -> impl Iterator<Item = String> {
    storage::claims_of(pod).filter(|(volume, _)| volume.ephemeral.is_none()).map(|(_, name)| name)
}

/// The claims of the same StatefulSet member, which may have no Pod at present.
fn template_siblings(snapshot: &Snapshot, claim: &str) -> Vec<String> {
    let Some((_, ordinal)) = claim.rsplit_once('-') else { return Vec::new() };
    let claims_of_member = snapshot.stateful_sets.iter().map(|set| {
        let templates = set.object.spec.volume_claim_templates.iter().flatten();
        let names = templates.filter_map(|template| template.metadata.name.as_deref());
        names.map(|template| format!("{template}-{}-{ordinal}", set.name())).collect::<Vec<_>>()
    });
    claims_of_member.filter(|claims| claims.iter().any(|name| name == claim)).flatten().collect()
}

/// The checks that do not depend on the target.
pub(super) fn check_movable(snapshot: &Snapshot, group: &Group, force: bool) -> Result<(), Refusal> {
    for volume in &group.volumes {
        let name = volume.name().to_owned();
        super::refuse_if_busy(volume)?;
        if backup::unlocated_since(&volume.object).is_some() {
            return Err(Refusal::Unlocated(name));
        }
        if volume.deleting() {
            return Err(Refusal::Deleting(name));
        }
        if storage::volume_phase(&volume.object) != "Bound" {
            return Err(Refusal::Unbound(name));
        }
        if backup::awaits_restore(&volume.object) {
            return Err(Refusal::AwaitsRestore(name));
        }
        if !storage::is_provisioned_directory(&volume.object) {
            return Err(Refusal::Static(name));
        }
        check_directory(&snapshot.volumes, volume, &group.source)?;
    }
    let asked = claim_name(&group.volumes[0]);
    for pod in &group.pods {
        if storage::claims_of(&pod.object).any(|(volume, name)| volume.ephemeral.is_some() && name == asked) {
            return Err(Refusal::Ephemeral { claim: asked, pod: full_name(pod) });
        }
        if !force && pod.controller().is_none() && may_run(&pod.object) && !pod.deleting() {
            return Err(Refusal::BarePod(full_name(pod)));
        }
    }
    Ok(())
}

/// Refuses if the volume's directory on `node` belongs to another volume as well.
pub(super) fn check_directory(all: &[Volume], volume: &Volume, node: &str) -> Result<(), Refusal> {
    let mut there = volume.object.clone();
    volume_move::relocate(&mut there, node);
    let mut others = all.iter().filter(|other| other.name() != volume.name());
    match others.find(|other| storage::share_directory(&there, &other.object)) {
        Some(other) => Err(Refusal::SharedDirectory(volume.name().to_owned(), other.name().to_owned())),
        None => Ok(()),
    }
}

pub(super) fn check_capable(name: &str, node: Option<&Node>) -> Result<(), Refusal> {
    let node = node.ok_or_else(|| Refusal::NoSuchNode(name.to_owned()))?;
    let capable = Capabilities::of_node(node).contains(Capability::Baseline);
    if capable { Ok(()) } else { Err(Refusal::Outdated(name.to_owned())) }
}

/// Whether the node can hold the volumes, whatever their Pods need.
pub(super) fn check_location(snapshot: &Snapshot, group: &Group, name: &str) -> Result<(), Refusal> {
    let node = snapshot.node(name).ok_or_else(|| Refusal::NoSuchNode(name.to_owned()))?;
    if !is_ready(node) {
        return Err(Refusal::NotReady(name.to_owned()));
    }
    check_capable(name, Some(node))?;
    for volume in &group.volumes {
        check_directory(&snapshot.volumes, volume, name)?;
        let class = storage::volume_class(&volume.object);
        let found = snapshot.classes.iter().find(|candidate| candidate.name() == class);
        if found.is_some_and(|class| !allows(&class.object, node)) {
            return Err(Refusal::Topology { class: class.to_owned(), node: name.to_owned() });
        }
    }
    Ok(())
}

/// Whether the class's `allowedTopologies` include the node.
pub(super) fn allows(class: &StorageClass, node: &Node) -> bool {
    let labels = node.metadata.labels.clone().unwrap_or_default();
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    let allowed = terms.iter().any(|term| {
        let mut all = term.match_label_expressions.iter().flatten();
        all.all(|wanted| labels.get(&wanted.key).is_some_and(|value| wanted.values.contains(value)))
    });
    terms.is_empty() || allowed
}

fn check_target(snapshot: &Snapshot, group: &Group, name: &str) -> Result<(), Refusal> {
    check_location(snapshot, group, name)?;
    let labels = snapshot.node(name).and_then(|node| node.metadata.labels.clone()).unwrap_or_default();
    for pod in &group.pods {
        let own_node = node_of_pod(&pod.object).unwrap_or_default();
        if snapshot.pinned.contains(pod.uid()) && own_node != name {
            return Err(Refusal::Pinned { pod: full_name(pod), node: own_node.to_owned() });
        }
        if pod.object.spec.as_ref().is_some_and(|spec| !node_affinity::matches(spec, name, &labels)) {
            return Err(Refusal::Excluded { pod: full_name(pod), node: name.to_owned() });
        }
        for claim in lasting_claims(&pod.object) {
            let other = snapshot.volume_of(pod.namespace(), &claim).filter(|volume| !group.contains(volume));
            let required =
                other.and_then(|volume| volume.object.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref());
            if required.is_some_and(|selector| !node_affinity::selector_matches(selector, name, &labels)) {
                return Err(Refusal::OtherVolume { pod: full_name(pod), claim, node: name.to_owned() });
            }
        }
    }
    Ok(())
}

/// The nodes that pass every check but the scheduler's: `wanted`, or any other than the source if that is empty.
pub(super) fn candidates(snapshot: &Snapshot, group: &Group, wanted: &str) -> Result<Vec<String>, Refusal> {
    if !wanted.is_empty() {
        return check_target(snapshot, group, wanted).map(|()| vec![wanted.to_owned()]);
    }
    let (mut passed, mut refusal) = (Vec::new(), Refusal::NoTarget);
    for node in snapshot.nodes.iter().filter(|node| node.name() != group.source) {
        match check_target(snapshot, group, node.name()) {
            Ok(()) => passed.push(node.name().to_owned()),
            Err(Refusal::NotReady(_)) => {}
            Err(specific) => refusal = specific,
        }
    }
    if passed.is_empty() { Err(refusal) } else { Ok(passed) }
}

/// The candidate on which the scheduler would put the successors of the group's Pods.
pub(super) fn choose(
    snapshot: &Snapshot,
    group: &Group,
    candidates: &[String],
    wanted: &str,
) -> Result<String, Refusal> {
    let mut models: Vec<Arc<Item<Pod>>> = group.pods.iter().filter(|pod| may_run(&pod.object)).cloned().collect();
    if models.is_empty() {
        models.extend(group.pods.first().cloned());
    }
    if !wanted.is_empty() && (models.is_empty() || (wanted == group.source && group.scope == Scope::Alone)) {
        return Ok(wanted.to_owned());
    }
    if models.is_empty() {
        // A Pod without requirements still avoids cordoned and tainted nodes.
        let mut blank = Pod::default();
        blank.metadata.name = Some("blank".to_owned());
        models.push(Arc::new(Item { revision: 0, object: blank }));
    }
    let now = Instant::now();
    let mut scheduler = scheduler_without(snapshot, group, now);
    let mut allowed = candidates.to_vec();
    for model in models {
        let successor = Arc::new(Item { revision: model.revision, object: successor(&model.object, &allowed) });
        scheduler.pod_changed(&(model.namespace().into(), model.name().into()), Some(&successor), now);
        let why = match scheduler.schedule(1, now).pop() {
            Some(Decision::Bind { node, .. } | Decision::Preempt { node, .. }) => {
                allowed = vec![node.to_string()];
                continue;
            }
            Some(Decision::Unschedulable { message, .. }) if !group.pods.is_empty() => message,
            _ => return Err(Refusal::NoTarget),
        };
        let place = match &allowed[..] {
            [node] => format!("node {node}"),
            _ => "another node".to_owned(),
        };
        return Err(Refusal::DoesNotFit { pod: full_name(&model), place, why });
    }
    allowed.pop().ok_or(Refusal::NoTarget)
}

fn scheduler_without(snapshot: &Snapshot, group: &Group, now: Instant) -> Scheduler {
    let mut scheduler = Scheduler::new();
    for node in &snapshot.nodes {
        scheduler.node_changed(&node.name().into(), Some(&node.object), now);
    }
    for namespace in &snapshot.namespaces {
        scheduler.namespace_changed(&namespace.name().into(), namespace.object.metadata.labels.clone());
    }
    let leaving: BTreeSet<&str> = group.pods.iter().map(|pod| pod.uid()).collect();
    for pod in snapshot.pods.iter().filter(|pod| may_run(&pod.object) && !leaving.contains(pod.uid())) {
        scheduler.pod_changed(&(pod.namespace().into(), pod.name().into()), Some(pod), now);
    }
    scheduler
}

/// The Pod as its controller would recreate it, restricted to `nodes`. Its own node affinity was checked before.
fn successor(pod: &Pod, nodes: &[String]) -> Pod {
    let mut pod = Pod { status: None, ..pod.clone() };
    pod.metadata.deletion_timestamp = None;
    let spec = pod.spec.get_or_insert_default();
    spec.node_name = None;
    spec.scheduler_name = None;
    spec.scheduling_gates = None;
    let term = |node: &String| {
        let values = Some(vec![node.clone()]);
        let on_node = NodeSelectorRequirement { key: NAME_FIELD.into(), operator: "In".into(), values };
        NodeSelectorTerm { match_fields: Some(vec![on_node]), match_expressions: None }
    };
    let affinity = spec.affinity.get_or_insert_default().node_affinity.get_or_insert_default();
    let required = affinity.required_during_scheduling_ignored_during_execution.get_or_insert_default();
    required.node_selector_terms = nodes.iter().map(term).collect();
    pod
}
