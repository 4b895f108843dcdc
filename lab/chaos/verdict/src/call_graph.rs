//! Who calls whom, and which of those calls the faults have tested.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use trellis_model::k8s_openapi::api::core::v1::Pod;

pub use crate::report::{Coverage, Edge};
use crate::{
    dependencies::{Graph, SYSTEM_NAMESPACE},
    objects::{self, Workload, text},
    preset::preset_of_image,
    record::{CallEffect, Contact, DependencyRecord},
    report::{Report, Verdict},
    resilience::{HANG, was_disturbed},
};

const ADD_REQUEST: &str = "with --url, --har, --header or --allow-writes";

/// What a run did to the calls to a workload. An edge must meet a failure and a hang.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disturbance {
    Failure,
    Hang,
}

/// How much of a workload's own work the checks ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// A connection or a probe.
    Port,
    /// Its home page, which a back end may have too.
    Page,
    /// The start of a route from outside the cluster.
    Route,
    /// A request that the user named.
    Entry,
}

#[derive(Clone, Default)]
struct Evidence {
    is_observed: bool,
    had_fault: bool,
    was_bypassed: bool,
    was_still_waiting: bool,
    has_failed: bool,
    /// The causes of findings that a later run may explain otherwise.
    suspected: BTreeSet<String>,
    met: BTreeSet<Disturbance>,
}

/// By caller and callee.
#[derive(Clone, Default)]
pub struct CallGraph(BTreeMap<(Workload, Workload), Evidence>);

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
                let is_open = disturbance == Some(Disturbance::Hang) && !shows_timeout(caller, dependency, report);
                let edge = self.edge(caller, target);
                edge.is_observed = true;
                edge.was_bypassed |= *contact == Contact::Bypassed;
                edge.was_still_waiting |= *contact == Contact::Met && is_open;
                if *contact == Contact::Met && !is_open && verdict != Verdict::Incomplete {
                    edge.met.extend(disturbance);
                    edge.has_failed |= verdict == Verdict::Failed && report.findings.is_empty();
                }
            }
        }
        for (_, edge) in self.0.iter_mut().filter(|((_, callee), _)| callee == target) {
            edge.had_fault |= disturbance.is_some();
        }
        for finding in &report.findings {
            let Some(edge) = self.0.get_mut(&(finding.workload.clone(), target.clone())) else { continue };
            edge.has_failed |= finding.inferred_from.is_empty();
            edge.suspected.insert(finding.cause.clone());
        }
    }

    /// Call it for each finding that remains after all runs.
    pub fn confirm(&mut self, cause: &str) {
        self.0.values_mut().for_each(|edge| edge.has_failed |= edge.suspected.contains(cause));
    }

    /// `entries` are those of the `workloads` that serve a port. `accepted` has `CALLEE` or `CALLER:CALLEE`.
    pub fn judge(
        &self,
        workloads: &BTreeSet<Workload>,
        entries: &BTreeMap<Workload, Reach>,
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
            } else if !evidence.had_fault {
                "its faults did not run; see what was not covered".to_owned()
            } else if evidence.was_bypassed {
                "the calls went around the fault; test it in a lab".to_owned()
            } else if evidence.was_still_waiting && !evidence.met.contains(&Disturbance::Hang) {
                format!(
                    "no call was seen to time out; set timeouts of up to 10 s, request the caller itself {ADD_REQUEST}"
                )
            } else if evidence.is_observed {
                format!("its calls did not meet both a failure and a hang; cause more {ADD_REQUEST}")
            } else {
                format!("it is configured, but no call was seen; cause one {ADD_REQUEST}")
            };
            edges.push(untested(Some(caller), callee, why));
        }
        let uncalled = Vec::from_iter(workloads.iter().filter(|one| one.kind != "Job" && !self.has_callers(one)));
        let front_ends = uncalled.iter().filter(|one| entries.get(**one) >= Some(&Reach::Page)).count();
        for workload in uncalled {
            let makes_calls = self.contains(workload);
            let why = match entries.get(workload) {
                Some(Reach::Entry) => continue,
                Some(_) if workloads.len() == 1 => continue,
                Some(Reach::Route) if makes_calls => continue,
                // Its other pages may call a workload that has a tested caller already.
                Some(Reach::Route) => "it made no call; name one of its pages",
                Some(Reach::Page) if makes_calls && front_ends == 1 => continue,
                None if makes_calls => continue,
                Some(Reach::Page) => "no workload called it; name a front end's page with --url, cause a call",
                _ => "nothing reached it; add a request",
            };
            edges.push(untested(None, workload, format!("{why} {ADD_REQUEST}")));
        }
        edges
    }
}

/// Whether a hang has shown if the caller times out. A call may start too late, and a subscriber may only listen.
/// A check through another workload may show only the timeout of that one.
fn shows_timeout(caller: &Workload, dependency: &DependencyRecord, report: &Report) -> bool {
    let mut own = dependency.callers.iter().filter(|one| one.workload.as_ref() == Some(caller));
    let mut disturbed = report.availability.iter().filter(|one| was_disturbed(one)).flat_map(|one| one.samples.last());
    let is_checked = disturbed.any(|sample| report.input.checks[sample.check].dependencies.direct.contains(caller));
    own.any(|one| one.gave_up > 0 || one.longest_wait >= HANG.as_secs_f64())
        || (dependency.effect == CallEffect::Drops && is_checked)
}
