//! What happened to the cluster's Pods, Nodes and leadership during the test.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;
use trellis_model::{Typed, k8s_openapi::api::core::v1::Pod};

use super::{
    checks::addresses::Addresses,
    clock::Seconds,
    dependencies,
    objects::{self, Objects, PodState, Workload, items, text},
};
use crate::cluster::api::condition;

const EXIT_CODE_OF_SIGKILL: i32 = 137;

#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub objects: Objects,
    /// Keyed by UID.
    pub pods: BTreeMap<String, PodRecord>,
    /// The changes of each node's Ready condition.
    pub nodes: BTreeMap<String, Vec<(Seconds, bool)>>,
    pub leaders: Vec<Leadership>,
    pub addresses: Addresses,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct PodRecord {
    pub name: String,
    pub workload: Workload,
    pub node: String,
    pub states: Vec<(Seconds, PodState)>,
    /// The last reported reason why it could not be scheduled or started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    #[serde(skip)]
    pub belongs_to_test: bool,
    /// When each restart of a container was seen.
    #[serde(skip)]
    pub restarts: Vec<Seconds>,
    #[serde(skip)]
    pub grace_period: Option<Seconds>,
    /// A container whose last run ended with SIGKILL.
    #[serde(skip)]
    pub killed_container: Option<String>,
}

/// From the first to the last time that a quorum confirmed the leader of a term.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Leadership {
    pub node: String,
    pub term: u64,
    pub from: Seconds,
    pub until: Seconds,
}

impl PodRecord {
    fn follow_containers(&mut self, pod: Pod, now: Seconds) {
        self.grace_period = pod.spec.and_then(|spec| spec.termination_grace_period_seconds).map(|grace| grace as f64);
        let statuses = pod.status.and_then(|status| status.container_statuses).unwrap_or_default();
        let restarts: usize = statuses.iter().map(|status| usize::from(status.restart_count as u16)).sum();
        self.restarts.resize(restarts.max(self.restarts.len()), now);
        self.killed_container = statuses
            .into_iter()
            .find_map(|status| (status.state?.terminated?.exit_code == EXIT_CODE_OF_SIGKILL).then_some(status.name));
    }

    pub fn state_at(&self, at: Seconds) -> PodState {
        self.states.iter().rev().find(|(since, _)| *since <= at).map_or(PodState::Gone, |(_, state)| *state)
    }
}

impl History {
    pub fn update(&mut self, object: Value, now: Seconds) {
        self.record(&object, false, now);
        self.objects.0.insert(objects::uid(&object).to_owned(), object);
    }

    pub fn remove(&mut self, object: &Value, now: Seconds) {
        self.record(object, true, now);
        self.objects.0.remove(objects::uid(object));
    }

    /// Takes over a complete list.
    pub fn replace(&mut self, all: Objects, now: Seconds) {
        for (uid, old) in std::mem::take(&mut self.objects.0) {
            if !all.0.contains_key(&uid) {
                self.record(&old, true, now);
            }
        }
        all.0.into_values().for_each(|object| self.update(object, now));
    }

    pub fn confirm_leader(&mut self, node: &str, term: u64, now: Seconds) {
        match self.leaders.last_mut() {
            Some(last) if last.term > term => {}
            Some(last) if last.term == term && last.node == node => last.until = now,
            _ => self.leaders.push(Leadership { node: node.to_owned(), term, from: now, until: now }),
        }
    }

    /// The first time, at or after `from`, at which the node was Ready.
    pub fn ready_after(&self, node: &str, from: Seconds) -> Option<Seconds> {
        let changes = self.nodes.get(node)?;
        if changes.iter().rev().find(|(at, _)| *at <= from).is_some_and(|(_, ready)| *ready) {
            return Some(from);
        }
        changes.iter().find(|(at, ready)| *at > from && *ready).map(|(at, _)| *at)
    }

    fn record(&mut self, object: &Value, deleted: bool, now: Seconds) {
        self.addresses.observe(object, deleted, now);
        let name = objects::name(object).to_owned();
        if object["kind"] == "Node" {
            let ready = !deleted && condition(object, "Ready") == Some("True");
            push_change(self.nodes.entry(name).or_default(), now, ready);
        } else if object["kind"] == "Pod" {
            let pod = self.pods.entry(objects::uid(object).to_owned()).or_insert_with(|| PodRecord {
                name,
                workload: Workload::of(object),
                node: String::new(),
                states: Vec::new(),
                obstacle: None,
                belongs_to_test: dependencies::belongs_to_test(object),
                restarts: Vec::new(),
                grace_period: None,
                killed_container: None,
            });
            if let Ok(typed) = Pod::from_manifest(object) {
                pod.follow_containers(typed, now);
            }
            objects::node_of(object).clone_into(&mut pod.node);
            pod.obstacle = obstacle(object).or(pod.obstacle.take());
            push_change(&mut pod.states, now, if deleted { PodState::Gone } else { PodState::of(object) });
        }
    }
}

fn push_change<T: PartialEq>(changes: &mut Vec<(Seconds, T)>, now: Seconds, value: T) {
    // During setup the clock stands still, and only the last state matters.
    changes.pop_if(|(at, _)| *at >= now);
    if changes.last().is_none_or(|(_, last)| *last != value) {
        changes.push((now, value));
    }
}

pub(crate) fn obstacle(pod: &Value) -> Option<String> {
    let status = &pod["status"];
    let unscheduled = items(&status["conditions"]).filter(|c| c["type"] == "PodScheduled" && c["status"] == "False");
    let containers = items(&status["initContainerStatuses"]).chain(items(&status["containerStatuses"]));
    let normal = ["", "ContainerCreating", "PodInitializing"];
    let waiting = containers.map(|c| &c["state"]["waiting"]).filter(|w| !normal.contains(&text(&w["reason"])));
    unscheduled.chain(waiting).next().map(|found| format!("{}: {}", text(&found["reason"]), text(&found["message"])))
}
