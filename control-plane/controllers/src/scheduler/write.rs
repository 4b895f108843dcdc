//! What the scheduler's decisions write.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, PodCondition};
use trellis_model::Typed as _;
use trellis_model::{AnyObject, Resource, conditions};

use super::pod::PodInfo;
use crate::reconcile::{Cache, EventRecord, Item, Now, Plan, PodSummary, Write, pod_deletion};

const COMPONENT: &str = "default-scheduler";
const SCHEDULED: &str = "PodScheduled";

/// The binding: spec.nodeName, topology labels and PodScheduled=True, only from the version that was scheduled.
pub fn bind(pod: &PodInfo, node: &str, cache: &Cache, now: &Now) -> (Write, EventRecord) {
    let (item, node_name) = (&pod.item, node.to_owned());
    let message = format!("Successfully assigned {}/{} to {node}", pod.key.0, pod.key.1);
    let event = EventRecord::new(Resource::Pod, &item.object.metadata, COMPONENT, "Scheduled", message);
    let node = cache.get::<Node>("", node).cloned();
    (Write::Bind { key: item.key(), revision: item.revision, node_name, node, time: now.time() }, event)
}

/// Why it is pending, as condition and Event; no write when the condition says so already.
pub fn unschedulable(item: &Item<PodSummary>, message: &str, now: &Now) -> Option<(Write, EventRecord)> {
    let mut told = item.object.decode();
    let list = told.status.as_ref().and_then(|s| s.conditions.as_ref());
    let same = conditions::find(list, SCHEDULED).is_some_and(|c| {
        c.status == "False"
            && c.message.as_deref() == Some(message)
            && c.observed_generation == told.metadata.generation
    });
    if same {
        return None;
    }
    set_unschedulable(&mut told, message, now);
    let event =
        EventRecord::new(Resource::Pod, told.meta(), COMPONENT, "FailedScheduling", message.to_owned()).warning();
    Some((Write::Update { object: AnyObject::Pod(Box::new(told)), revision: item.revision }, event))
}

/// Nominates the node for the Pod and deletes the victims, each with its grace period.
pub(crate) fn preempt(pod: &PodInfo, node: &str, victims: &[Arc<PodInfo>], now: &Now) -> Plan {
    let mut nominated = pod.item.object.decode();
    let previous = nominated.status.get_or_insert_default().nominated_node_name.replace(node.to_owned());
    let mut plan =
        Plan::new((previous.as_deref() != Some(node) || !victims.is_empty()).then(|| pod.item.update(nominated)));
    let message = format!("Preempted by pod {}/{} on node {node}", pod.key.0, pod.key.1);
    for victim in victims {
        let mut object = victim.item.object.decode();
        let mut disrupted = conditions::disruption_target("PreemptionByScheduler", &message);
        disrupted.observed_generation = object.metadata.generation;
        conditions::set(&mut object.status.get_or_insert_default().conditions, disrupted, now.time());
        let victim = Item { revision: victim.item.revision, object: PodSummary::from(object) };
        plan.writes.extend(pod_deletion::delete(&victim, now));
        plan.events.push(EventRecord::new(
            Resource::Pod,
            &victim.object.metadata,
            COMPONENT,
            "Preempted",
            message.clone(),
        ));
    }
    plan
}

fn set_unschedulable(pod: &mut Pod, message: &str, now: &Now) {
    let new = PodCondition {
        type_: SCHEDULED.to_owned(),
        status: "False".to_owned(),
        reason: Some("Unschedulable".to_owned()),
        message: Some(message.to_owned()),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    };
    conditions::set(&mut pod.status.get_or_insert_default().conditions, new, now.time());
}
