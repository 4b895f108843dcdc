//! Who calls whom, and which of those calls the faults have tested.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use serde::Serialize;
use trellis_model::k8s_openapi::api::core::v1::Pod;

use crate::{
    Report, Verdict,
    dependencies::{Graph, SYSTEM_NAMESPACE},
    objects::{self, Workload, text},
    preset::preset_of_image,
    record::{CallerRecord, Contact},
    resilience::HANG,
};

const ADD_REQUEST: &str = "with --url, --har, --header or --allow-writes";

/// What a run did to the calls to a workload. An edge must meet a failure and a hang.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disturbance {
    Failure,
    Hang,
}

#[derive(Clone, Default)]
struct Evidence {
    is_observed: bool,
    was_bypassed: bool,
    has_failed: bool,
    met: BTreeSet<Disturbance>,
}

/// By caller and callee.
#[derive(Clone, Default)]
pub struct CallGraph(BTreeMap<(Workload, Workload), Evidence>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Coverage {
    Passed,
    Failed,
    NotTested,
    /// Not tested, which the user has accepted.
    Accepted,
}

#[derive(Debug, Serialize)]
pub struct Edge {
    /// `None` for a workload that nothing reached.
    pub caller: Option<Workload>,
    pub callee: Workload,
    pub status: Coverage,
    /// Why it was not tested, and how to test it.
    pub advice: Option<String>,
}

impl CallGraph {
    /// `servers` are those to which the Pod has connections.
    pub fn add_caller(&mut self, graph: &Graph, pod: &Pod, servers: &[SocketAddr]) {
        let caller = Workload::of(pod);
        let connected = BTreeSet::from_iter(servers.iter().flat_map(|one| graph.of_host(&one.ip().to_string()).direct));
        // A database's variables have its clients' names, as users and schemas.
        let is_database =
            objects::pod_spec(pod).containers.iter().any(|one| preset_of_image(text(&one.image)).is_some());
        let named = if is_database { BTreeSet::new() } else { graph.addressed_by(pod) };
        for callee in named.union(&connected).filter(|one| **one != caller && one.namespace != SYSTEM_NAMESPACE) {
            self.edge(&caller, callee).is_observed |= connected.contains(callee);
        }
    }

    fn edge(&mut self, caller: &Workload, callee: &Workload) -> &mut Evidence {
        self.0.entry((caller.clone(), callee.clone())).or_default()
    }

    pub fn has_callers(&self, workload: &Workload) -> bool {
        self.0.keys().any(|(_, callee)| callee == workload)
    }

    pub fn contains(&self, workload: &Workload) -> bool {
        self.0.keys().any(|(caller, callee)| caller == workload || callee == workload)
    }

    /// Adds what a run with faults of `target` has shown.
    pub fn record(&mut self, target: &Workload, disturbance: Option<Disturbance>, report: &Report) {
        let verdict = report.verdict();
        for dependency in report.faults.iter().filter_map(|fault| fault.dependency.as_ref()) {
            for (caller, contact) in &dependency.contacts {
                // The fault ended before a held call could time out.
                let is_late = |one: &CallerRecord| {
                    one.workload.as_ref() == Some(caller)
                        && one.affected > 0
                        && one.gave_up == 0
                        && one.longest_wait < HANG.as_secs_f64()
                };
                let is_undecided = verdict == Verdict::Incomplete
                    || (disturbance == Some(Disturbance::Hang) && dependency.callers.iter().any(is_late));
                let edge = self.edge(caller, target);
                edge.is_observed = true;
                edge.was_bypassed |= *contact == Contact::Bypassed;
                if *contact == Contact::Met && !is_undecided {
                    edge.met.extend(disturbance);
                    edge.has_failed |= verdict == Verdict::Failed && report.findings.is_empty();
                }
            }
        }
        for finding in &report.findings {
            self.0.entry((finding.workload.clone(), target.clone())).and_modify(|edge| edge.has_failed = true);
        }
    }

    /// `entries` are those of the `workloads` that the checks reach. `accepted` has `CALLEE` or `CALLER:CALLEE`.
    pub fn judge(
        &self,
        workloads: &BTreeSet<Workload>,
        entries: &BTreeSet<Workload>,
        accepted: &[String],
    ) -> Vec<Edge> {
        let untested = |caller: Option<&Workload>, callee: &Workload, why: String| {
            let name = caller.map_or(callee.name.clone(), |caller| format!("{}:{}", caller.name, callee.name));
            let (status, advice) = if accepted.contains(&name) || accepted.contains(&callee.name) {
                (Coverage::Accepted, why)
            } else {
                (Coverage::NotTested, format!("{why}, or pass --accept-untested {name}"))
            };
            Edge { caller: caller.cloned(), callee: callee.clone(), status, advice: Some(advice) }
        };
        let mut edges = Vec::new();
        for ((caller, callee), evidence) in &self.0 {
            if evidence.has_failed || evidence.met.len() == 2 {
                let status = if evidence.has_failed { Coverage::Failed } else { Coverage::Passed };
                edges.push(Edge { caller: Some(caller.clone()), callee: callee.clone(), status, advice: None });
                continue;
            }
            let why = if !workloads.contains(callee) {
                "it leaves the application; explore a scenario that checks both".to_owned()
            } else if evidence.was_bypassed {
                "the calls went around the fault; test it in a lab".to_owned()
            } else if evidence.is_observed {
                format!("its calls did not meet both a failure and a hang; cause more {ADD_REQUEST}")
            } else {
                format!("it is configured, but no call was seen; cause one {ADD_REQUEST}")
            };
            edges.push(untested(Some(caller), callee, why));
        }
        for workload in workloads.difference(entries).filter(|one| one.kind != "Job" && !self.contains(one)) {
            edges.push(untested(None, workload, format!("nothing reached it; add a request {ADD_REQUEST}")));
        }
        edges
    }
}
