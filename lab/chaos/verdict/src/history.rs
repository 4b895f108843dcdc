//! What happened to the cluster's Pods, Nodes and leadership during the test.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use trellis_model::{
    AnyObject,
    k8s_openapi::{
        api::core::v1::{Container, Pod},
        apimachinery::pkg::apis::meta::v1::Time,
    },
};

use super::{
    dependencies,
    objects::{self, Metadata, Objects, PodState, Workload, items, text},
};
use crate::{Seconds, addresses::Addresses, record::FaultRecord};

/// A Deployment's default `progressDeadlineSeconds`.
const MAX_START_TIME: Seconds = 600.0;
const EXIT_CODE_OF_SIGKILL: i32 = 137;
const CRASH_REASONS: [&str; 3] = ["Error", "OOMKilled", "StartError"];

/// The changes of each node's Ready condition.
pub type Readiness = BTreeMap<String, Vec<(Seconds, bool)>>;

#[derive(Clone, Debug, Default)]
pub struct History {
    pub objects: Objects,
    /// Keyed by UID.
    pub pods: BTreeMap<String, PodRecord>,
    pub nodes: Readiness,
    pub leaders: Vec<Leadership>,
    pub addresses: Addresses,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodRecord {
    pub name: String,
    pub workload: Workload,
    pub node: String,
    pub states: Vec<(Seconds, PodState)>,
    /// The last reported reason why it could not be scheduled or started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    pub belongs_to_test: bool,
    /// When each restart of a container was seen.
    pub restarts: Vec<Seconds>,
    pub grace_period: Option<Seconds>,
    /// A container whose last run ended with SIGKILL.
    pub killed_container: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub crashes: Vec<Crash>,
}

/// A container has exited with an error.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Crash {
    /// When it was seen.
    pub at: Seconds,
    pub container: String,
    pub exit_code: i32,
    /// By the node's clock. It tells one run from another.
    #[serde(skip)]
    pub finished: Option<Time>,
}

/// From the first to the last time that a quorum confirmed the leader of a term.
#[derive(Clone, Debug, Serialize)]
pub struct Leadership {
    pub node: String,
    pub term: u64,
    pub from: Seconds,
    pub until: Seconds,
}

impl PodRecord {
    fn follow_containers(&mut self, pod: &Pod, now: Seconds) {
        self.grace_period = objects::pod_spec(pod).termination_grace_period_seconds.map(|grace| grace as f64);
        let mut statuses = items(&objects::pod_status(pod).container_statuses);
        let restarts: usize = statuses.clone().map(|status| usize::from(status.restart_count as u16)).sum();
        self.restarts.resize(restarts.max(self.restarts.len()), now);
        self.killed_container = statuses.find_map(|status| {
            let terminated = status.state.as_ref()?.terminated.as_ref()?;
            (terminated.exit_code == EXIT_CODE_OF_SIGKILL).then(|| status.name.clone())
        });
    }

    /// A container that a power cut or a deletion has stopped has not crashed.
    fn follow_crashes(&mut self, pod: &Pod, now: Seconds) {
        if pod.metadata.deletion_timestamp.is_some() {
            return;
        }
        for status in objects::container_statuses(pod) {
            let states = [&status.last_state, &status.state].into_iter().flatten();
            for end in states.filter_map(|state| state.terminated.as_ref()) {
                let is_same = |known: &Crash| known.container == status.name && known.finished == end.finished_at;
                if CRASH_REASONS.contains(&text(&end.reason)) && !self.crashes.iter().any(is_same) {
                    let container = status.name.clone();
                    self.crashes.push(Crash {
                        at: now,
                        container,
                        exit_code: end.exit_code,
                        finished: end.finished_at.clone(),
                    });
                }
            }
        }
    }

    pub fn state_at(&self, at: Seconds) -> PodState {
        self.states.iter().rev().find(|(since, _)| *since <= at).map_or(PodState::Gone, |(_, state)| *state)
    }
}

impl History {
    pub fn update(&mut self, object: AnyObject, now: Seconds) {
        self.record(&object, false, now);
        self.objects.0.insert(object.uid().to_owned(), object);
    }

    pub fn remove(&mut self, object: &AnyObject, now: Seconds) {
        self.record(object, true, now);
        self.objects.0.remove(object.uid());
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

    /// When a rollout should next replace a Pod: after its last step, and the time that a Pod's probes allow for a start.
    pub fn next_step_due(&self, workload: &Workload, rollout: &FaultRecord) -> Seconds {
        let own = self.pods.values().filter(|pod| pod.workload == *workload);
        // Counting later Pods too would let a workload that keeps replacing them wait for ever.
        let old = own.filter(|pod| pod.state_at(rollout.end.unwrap_or(rollout.start)) != PodState::Gone);
        let steps = old.filter_map(|pod| pod.states.iter().find(|(_, state)| *state >= PodState::Terminating));
        let start_time = |container: &Container| {
            let delays = [&container.startup_probe, &container.readiness_probe]
                .into_iter()
                .flatten()
                .filter_map(|probe| probe.initial_delay_seconds);
            let attempts = container
                .startup_probe
                .iter()
                .filter_map(|probe| probe.period_seconds?.checked_mul(probe.failure_threshold?));
            delays.chain(attempts).map(f64::from).sum::<f64>().min(MAX_START_TIME)
        };
        let containers =
            self.objects.workload(workload).and_then(AnyObject::pod_spec).into_iter().flat_map(objects::containers);
        steps.map(|(at, _)| *at).fold(rollout.start, f64::max) + containers.map(start_time).fold(0.0, f64::max)
    }

    fn record(&mut self, object: &AnyObject, deleted: bool, now: Seconds) {
        self.addresses.observe(object, deleted, now);
        let name = object.name().to_owned();
        if let AnyObject::Node(node) = object {
            let ready = !deleted && objects::has_condition(node, "Ready");
            push_change(self.nodes.entry(name).or_default(), now, ready);
        } else if let AnyObject::Pod(object) = object {
            let pod = self.pods.entry(object.uid().to_owned()).or_insert_with(|| PodRecord {
                name,
                workload: Workload::of(object),
                belongs_to_test: dependencies::belongs_to_test(object),
                ..PodRecord::default()
            });
            pod.follow_containers(object, now);
            pod.follow_crashes(object, now);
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

pub fn obstacle(pod: &Pod) -> Option<String> {
    let status = objects::pod_status(pod);
    let unscheduled =
        items(&status.conditions).filter(|found| found.type_ == "PodScheduled" && found.status == "False");
    let unscheduled = unscheduled.map(|condition| (text(&condition.reason), text(&condition.message)));
    let containers = items(&status.init_container_statuses).chain(items(&status.container_statuses));
    let waiting = containers.filter_map(|container| container.state.as_ref()?.waiting.as_ref());
    let waiting = waiting.map(|state| (text(&state.reason), text(&state.message)));
    let stuck = waiting.filter(|(reason, _)| !["", "ContainerCreating", "PodInitializing"].contains(reason));
    unscheduled.chain(stuck).next().map(|(reason, message)| format!("{reason}: {message}"))
}
