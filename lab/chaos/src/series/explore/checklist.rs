//! The fixed list of schedules for a scenario with `resilience = true`.

use std::collections::BTreeSet;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use toml::Table;
use trellis_model::k8s_openapi::api::core::v1::{Pod, Service};

use super::{
    Explore,
    aim::Aim,
    pace,
    strategy::Strategy,
    survey::{Calls, Component},
};
use crate::{
    call_graph::CallGraph,
    causes,
    dependencies::Graph,
    derive::Derived,
    impact::{self, Storage},
    objects::{self, Metadata, Objects, Workload},
    report::exploration::Omission,
    scenario::{Probe, Scenario, document},
    topology::Topology,
};

const MAX_CALLERS: usize = 32;
/// Resetting comes first, because it shows who calls a workload. Restarts come last, because they may lose state.
const ORDER: [Strategy; 7] = [
    Strategy::ResetCalls,
    Strategy::FailCalls,
    Strategy::HangCalls,
    Strategy::AbortReplies,
    Strategy::Replace,
    Strategy::Rollout,
    Strategy::CrashAll,
];

pub(super) struct Item {
    pub name: String,
    pub strategy: Strategy,
    pub workload: Workload,
    /// The Service whose calls it disturbs.
    pub service: Option<String>,
    /// It drops packets, for the callers that an HTTP fault has missed.
    pub is_fallback: bool,
    pub faults: Vec<Table>,
    /// The `[[data]]` tables to run with it. They slow a run down, so only a crash of their database has them.
    pub data: Vec<Table>,
}

impl Item {
    /// Its faults, with durations that suit the scenario's checks.
    pub(crate) fn faults_for(&self, scenario: &Scenario) -> Vec<Table> {
        let mut faults = self.faults.clone();
        if self.strategy.needs_callers() {
            pace::lengthen(&mut faults, scenario);
        }
        faults
    }
}

#[derive(Default)]
pub(super) struct Checklist {
    pub items: Vec<Item>,
    pub omissions: Vec<Omission>,
    pub notes: Vec<String>,
    pub calls: CallGraph,
    /// The workloads that the verdict is about.
    pub subjects: BTreeSet<Workload>,
    /// Those whose Pods may be replaced.
    pub replaceable: BTreeSet<Workload>,
    /// The Pods whose containers must not lose a file.
    pub protected: Vec<Pod>,
}

pub(super) struct Surroundings<'a> {
    pub graph: Graph,
    pub calls: CallGraph,
    /// The objects from before the test. Only their data needs protection.
    pub older: &'a Objects,
    pub topology: &'a Topology,
    pub seed: u64,
}

impl Checklist {
    pub fn plan(derived: &Derived, surroundings: &Surroundings<'_>, settings: &Explore) -> Self {
        let (Surroundings { graph, older, topology, seed, .. }, scenario) = (surroundings, &derived.scenario);
        let (mut list, mut rng) = (Self::default(), StdRng::seed_from_u64(*seed));
        let mut components = Component::all(&graph.0, &derived.workloads, &BTreeSet::new());
        components.shuffle(&mut rng);
        components.sort_by_key(|component| !component.is_stateless(&graph.0));
        list.calls = surroundings.calls.clone();
        let mut covered = covered(scenario, graph);
        list.subjects = &covered & &derived.workloads;
        // A written scenario may leave workloads out on purpose.
        if !derived.candidates.is_empty() {
            let connected = components.iter().filter(|one| one.service.is_some() || list.calls.contains(&one.workload));
            covered.extend(connected.map(|one| one.workload.clone()));
            list.subjects.clone_from(&derived.workloads);
        }
        for workload in derived.workloads.difference(&covered) {
            list.omit(workload, "no check depends on it");
        }
        for mut component in components.clone() {
            let workload = component.workload.clone();
            let is_protected = !settings.destructive && older.pods().any(|pod| Workload::of(pod) == workload);
            if is_protected {
                list.protected.extend(objects::ready_pods(&graph.0, &workload).cloned());
            }
            let shares_volume = !settings.destructive && component.shares_volume_with_replacement(&graph.0);
            let risk = if shares_volume && !component.is_recreated(&graph.0) {
                Some("the old and the new Pod would write to one volume")
            } else if is_protected && component.has_writable_files(&graph.0) {
                Some("the files in its containers would be deleted with the Pods")
            } else {
                (is_protected && component.has_volatile_data(&graph.0))
                    .then_some("its data would be deleted with the Pods")
            };
            if risk.is_none() && !shares_volume && workload.kind != "Pod" {
                list.replaceable.insert(workload.clone());
            }
            if !covered.contains(&workload) {
                continue;
            }
            list.notes.extend(notes(&component, &graph.0));
            component.calls = calls(&component, &components, scenario, graph);
            let is_own =
                |table: &&Table| graph.of_texts(table.values().flat_map(document::strings)).direct.contains(&workload);
            let data: Vec<Table> = scenario.document.tables("data").filter(is_own).cloned().collect();
            let rollout_image = settings.rollout_image.as_deref();
            let services = services(graph, &workload);
            for (strategy, component, is_fallback) in variants(&component, &services) {
                let applies = match strategy {
                    Strategy::ResetCalls | Strategy::HangCalls => components.len() > 1,
                    Strategy::FailCalls | Strategy::AbortReplies => component.calls.as_ref().is_some_and(|c| c.is_http),
                    Strategy::Rollout => rollout_image.is_some(),
                    Strategy::CrashAll => !data.is_empty(),
                    _ => true,
                };
                let aim = Aim {
                    component: &component,
                    topology,
                    scale: rng.random_range(1.0..1.1),
                    variant: 0,
                    rollout_image,
                };
                let mut name = strategy.describe(&component);
                let service = component.service.clone().filter(|_| strategy.needs_callers());
                name.extend(
                    service.iter().filter(|_| services.len() > 1).map(|service| format!(" at Service {service}")),
                );
                name.extend(is_fallback.then_some(", in any protocol"));
                match (aim.faults(strategy), risk.filter(|_| matches!(strategy, Strategy::Replace | Strategy::Rollout)))
                {
                    _ if !applies => {}
                    (Err(why), _) => list.omit(name, why),
                    (_, Some(risk)) => list.omit(name, format!("{risk}, so it needs --destructive")),
                    (Ok(faults), None) => {
                        let data = if strategy == Strategy::CrashAll { data.clone() } else { Vec::new() };
                        list.items.push(Item {
                            name,
                            strategy,
                            workload: workload.clone(),
                            service,
                            is_fallback,
                            faults,
                            data,
                        });
                    }
                }
            }
        }
        // A data check that names no workload could concern any.
        for table in scenario.document.tables("data") {
            if !list.items.iter().any(|item| item.data.contains(table)) {
                list.items.iter_mut().for_each(|item| item.data.push(table.clone()));
            }
        }
        list.items.sort_by_key(|item| ORDER.iter().position(|strategy| *strategy == item.strategy));
        list
    }

    fn omit(&mut self, what: impl ToString, why: impl ToString) {
        self.omissions.push(Omission { schedule: what.to_string(), reason: why.to_string() });
    }
}

/// The workloads that the scenario's checks depend on.
pub(super) fn covered(scenario: &Scenario, graph: &Graph) -> BTreeSet<Workload> {
    let tables = ["check", "data"].into_iter().filter_map(|key| scenario.document.0.get(key));
    graph.of_texts(tables.flat_map(document::strings)).into_all()
}

/// A fault covers a Service's own address and its Pods', so a headless Service adds only ports that no other has.
fn services(graph: &Graph, workload: &Workload) -> Vec<String> {
    let mut all = Vec::from_iter(graph.0.of::<Service>());
    all.sort_by_key(|service| (objects::cluster_ip(service) == "None", service.name()));
    let (mut chosen, mut endpoints) = (Vec::new(), BTreeSet::new());
    for service in all {
        let mut is_needed = false;
        for pod in graph.pods_of(service).into_iter().filter(|pod| Workload::of(pod) == *workload) {
            for port in objects::items(&objects::service_spec(service).ports) {
                let target = port
                    .target_port
                    .as_ref()
                    .and_then(|target| objects::port_number(target, &objects::pod_spec(pod).containers));
                is_needed |= endpoints.insert((pod.uid(), target)) || objects::cluster_ip(service) != "None";
            }
        }
        chosen.extend(is_needed.then(|| format!("{}/{}", service.namespace(), service.name())));
    }
    chosen
}

/// Each strategy with its target, and whether it is a fallback. Those for calls repeat for each Service.
fn variants(component: &Component, services: &[String]) -> Vec<(Strategy, Component, bool)> {
    let mut all = Vec::new();
    for strategy in ORDER {
        if !strategy.needs_callers() {
            all.push((strategy, component.clone(), false));
            continue;
        }
        for service in services {
            let mut target = Component { service: Some(service.clone()), ..component.clone() };
            all.push((strategy, target.clone(), false));
            if let Some(calls) = target.calls.as_mut().filter(|calls| calls.is_http && strategy == Strategy::HangCalls)
            {
                calls.is_http = false;
                all.push((strategy, target, true));
            }
        }
    }
    all
}

/// Any other workload may be a caller, because an address can be part of its code.
fn calls(component: &Component, all: &[Component], scenario: &Scenario, graph: &Graph) -> Option<Calls> {
    let workload = &component.workload;
    let has_own_network = |one: &Component| !one.uses_host_network(&graph.0);
    let others = all.iter().filter(|other| other.workload != *workload && has_own_network(other));
    let callers: Vec<String> = others.take(MAX_CALLERS).map(Component::all_pods).collect();
    let is_http = scenario.checks.iter().any(|check| match &check.probe {
        Probe::Request(request) => {
            request.http.as_ref().is_some_and(|http| http.tls.is_none())
                && graph.of_host(&request.host).direct.contains(workload)
        }
        Probe::Command { .. } => false,
    });
    (!callers.is_empty() && has_own_network(component)).then_some(Calls { callers, is_http })
}

/// The risks that need no fault to be seen.
fn notes(component: &Component, all: &Objects) -> Option<String> {
    let workload = &component.workload;
    let pod = objects::ready_pods(all, workload).next().filter(|_| component.replicas.len() == 1)?;
    let advice = if impact::is_database_without_volume(pod) {
        "Another replica would have other data, so set up its replication first."
    } else {
        causes::replica_advice(Storage::of(pod, all.workload(workload)))
    };
    Some(format!("{workload} has one replica, so it is down whenever that Pod is. {advice}"))
}
