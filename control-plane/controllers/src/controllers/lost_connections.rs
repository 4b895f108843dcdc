//! Publishes a dead node's [`LostPods`], so that netd, which does not watch other nodes' Pods, can reset connections.
//!
//! A Pod is given up once another does its work, or it is finished or removed.

#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_model::Resource;
use trellis_model::lost_pods::LostPods;
use trellis_model::settings::{RESET_LOST_CONNECTIONS, Settings};

use crate::reconcile::builtin::{is_dead, node_of};
use crate::reconcile::{Cache, Change, Context, Controller, Item, ObjectKey, Plan, PodSummary, Priority, Watch};
use crate::subject::Subject;

/// Bounds the annotation. Connections to further ports of one node are left alone.
const MAX_HOST_PORTS: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct LostConnectionsController {
    /// `None` until the settings have been read.
    enabled: Option<bool>,
    /// The dead nodes with a replaced Pod that is not given up yet.
    undecided: BTreeSet<ObjectKey>,
}

impl Controller for LostConnectionsController {
    fn name(&self) -> &'static str {
        "lost-connections-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::primary::<Node>(), Watch::observed::<PodSummary>(), Watch::observed::<Service>()]
    }

    fn priority(&self) -> Priority {
        Priority::Critical
    }

    fn pauses_for_restore(&self) -> bool {
        false
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if let Some(node) = change.versions::<PodSummary>().find_map(|pod| node_of(pod))
            && cx.cache.is_node_lost(node)
        {
            cx.enqueue(ObjectKey::new(Resource::Node, "", node));
        }
        if let Some(pod) = change.after::<PodSummary>().filter(|_| !self.undecided.is_empty())
            && pod.controller().is_some_and(|owner| cx.cache.pod_counts(pod.namespace(), &owner.uid).replaced > 0)
        {
            self.undecided.iter().for_each(|node| cx.enqueue(node.clone()));
        }
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        let Some(settings) = input.downcast_ref::<Settings>() else { return };
        let enabled = settings.get(&RESET_LOST_CONNECTIONS);
        if self.enabled.replace(enabled) != Some(enabled) {
            cx.cache.all::<Node>().for_each(|node| cx.enqueue(node.key()));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        self.undecided.remove(key);
        let (Some(enabled), Some(node)) = (self.enabled, cx.cache.by_key::<Node>(key)) else { return Plan::default() };
        let published = LostPods::of(&node.object.metadata);
        let wanted = (enabled && is_dead(&node.object)).then(|| lost_pods(node, published.as_ref(), cx.cache));
        let is_undecided = |pod: &Item<PodSummary>| pod.object.replaced && !is_given_up(pod, node, cx.cache);
        if wanted.is_some() && cx.cache.pods_on(node.name()).any(|pod| is_undecided(pod)) {
            self.undecided.insert(key.clone());
        }
        if wanted == published {
            return Plan::default();
        }
        let mut updated = node.object.clone();
        LostPods::set(&mut updated.metadata, wanted.as_ref());
        Plan::new([node.update(updated)])
    }
}

fn is_given_up(pod: &Item<PodSummary>, node: &Item<Node>, cache: &Cache) -> bool {
    Subject { pod, cache }.untimed_decision(&node.object).is_some_and(|decision| decision.resets_connections)
}

fn lost_pods(node: &Item<Node>, published: Option<&LostPods>, cache: &Cache) -> LostPods {
    let mut lost = LostPods::default();
    // Only the annotation remembers the ports of Pods that have been removed.
    lost.host_ports.extend(published.iter().flat_map(|published| &published.host_ports));
    for pod in cache.pods_on(node.name()).filter(|pod| !pod.object.is_finished()) {
        let ports = host_ports(pod, cache);
        if !is_given_up(pod, node, cache) {
            lost.awaited.extend(pod.object.ip);
            lost.awaited_host_ports.extend(&ports);
        }
        lost.host_ports.extend(ports);
    }
    lost.host_ports = lost.host_ports.into_iter().take(MAX_HOST_PORTS).collect();
    lost.awaited_host_ports.retain(|port| lost.host_ports.contains(port));
    lost
}

/// The TCP ports that the Pod serves on its node's address.
fn host_ports(pod: &Item<PodSummary>, cache: &Cache) -> BTreeSet<u16> {
    let Some(spec) = pod.object.spec() else { return BTreeSet::new() };
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let declared = containers.flat_map(|c| c.ports.iter().flatten()).filter(|port| is_tcp(port.protocol.as_deref()));
    let ports: Vec<i32> = if spec.host_network == Some(true) {
        declared.map(|port| port.container_port).chain(target_ports(pod, cache)).collect()
    } else {
        declared.filter_map(|port| port.host_port).collect()
    };
    let ports = ports.into_iter().filter_map(|port| u16::try_from(port).ok());
    ports.filter(|port| !trellis_proto::ports::is_reserved(*port)).collect()
}

/// The numbered TCP ports to which Services lead. A container need not declare them.
fn target_ports(pod: &Item<PodSummary>, cache: &Cache) -> Vec<i32> {
    let Some(labels) = &pod.object.metadata.labels else { return Vec::new() };
    let mut targets = Vec::new();
    for spec in cache.in_namespace::<Service>(pod.namespace()).filter_map(|service| service.object.spec.as_ref()) {
        let selector = spec.selector.as_ref().filter(|selector| !selector.is_empty());
        if !selector.is_some_and(|selector| selector.iter().all(|(key, value)| labels.get(key) == Some(value))) {
            continue;
        }
        for port in spec.ports.iter().flatten().filter(|port| is_tcp(port.protocol.as_deref())) {
            if let Some(IntOrString::Int(number)) = port.target_port {
                targets.push(number);
            }
        }
    }
    targets
}

fn is_tcp(protocol: Option<&str>) -> bool {
    protocol.is_none_or(|protocol| protocol == "TCP")
}
