//! After healing, the cluster returns to its desired state, and no node keeps anything of a Pod that is gone.

use std::collections::{BTreeMap, BTreeSet};

use sha2::{Digest, Sha256};
use trellis_model::{
    Resource,
    k8s_openapi::api::core::v1::{Node, Pod, Service},
};
use trellis_proto::{api::StatusReply, node_config::Role};

use super::{Outcome, Violation};
use crate::{
    clock::Seconds,
    history,
    objects::{self, Metadata, Objects, PodState, Replicas, Workload, has_taint, text},
    observer::ControlPlane,
    topology::Topology,
};

pub(crate) const NAME: &str = "Converged without leaks";
pub(crate) const NAME_WITHOUT_LEAK_CHECK: &str = "Converged";

/// Prints one line for each thing that a node holds for a Pod: what it is, a tab, and the Pod's UID or interface.
pub(crate) const LIST_RESOURCES: &str = r#"list() { ls "$2" 2>/dev/null | sed -n "s/^\($3\)\$/$1\t\1/p"; }
list directory /var/lib/trellis/node-agent/pods '[0-9a-f-]\{36\}'
list shim /run/trellis/shims '[0-9a-f-]\{36\}'
list interface /sys/class/net 'trl[0-9a-f]\{12\}'
find /sys/fs/cgroup -maxdepth 6 -type d -path '*/trellis/pod*' -prune 2>/dev/null | sed 's/.*\/pod/cgroup\t/'
echo end"#;

/// Something that keeps the cluster from having converged.
#[derive(Clone, Debug)]
pub(crate) struct Problem {
    /// The one that lacks Ready Pods.
    pub workload: Option<Workload>,
    pub message: String,
    /// It concerns the objects with which the test checks the cluster.
    pub is_of_test: bool,
}

impl Problem {
    pub(crate) fn of_cluster(message: String) -> Self {
        Self { workload: None, message, is_of_test: false }
    }

    /// The workload, if it is one of the application's.
    pub(crate) fn workload_of(&self, application: &BTreeSet<Workload>) -> Option<&Workload> {
        self.workload.as_ref().filter(|workload| application.contains(workload))
    }

    pub(crate) fn violation(&self, at: Seconds, application: &BTreeSet<Workload>) -> Violation {
        let mut violation = Violation::at(at, format!("After healing, {}.", self.message));
        if let Some(workload) = self.workload_of(application) {
            violation.causes.push(format!("{workload} of your application did not recover; see its Events and logs."));
        }
        violation
    }
}

pub(crate) fn problems(all: &Objects, control_plane: ControlPlane<'_>, topology: &Topology) -> Vec<Problem> {
    let nodes = node_problems(all, control_plane, topology).into_iter().map(Problem::of_cluster);
    let of_workload = |(workload, message): (Workload, String)| {
        let is_of_test = workload.namespace == objects::CANARY_NAMESPACE;
        Problem { workload: Some(workload), message, is_of_test }
    };
    let workloads = workload_problems(all).into_iter().map(of_workload);
    nodes.chain(workloads).chain(endpoint_problems(all)).collect()
}

pub(crate) fn node_problems(all: &Objects, control_plane: ControlPlane<'_>, topology: &Topology) -> Vec<String> {
    let mut problems = Vec::new();
    for node in &topology.nodes {
        let name = &node.name;
        let is_voter = |status: &StatusReply| {
            status.members.iter().any(|member| member.name == *name && member.reachable() && member.role != "learner")
        };
        if node.is_control_plane() && matches!(control_plane, ControlPlane::Members(Some(status)) if !is_voter(status))
        {
            problems.push(format!("{name} is not a reachable voter"));
        }
        let is_ready = |node: &Node| {
            let absent = ["node.kubernetes.io/unreachable", "node.kubernetes.io/not-ready"];
            objects::has_condition(node, "Ready") && !absent.iter().any(|key| has_taint(node, key))
        };
        if node.roles.contains(&Role::Worker) && !all.get::<Node>("", name).is_some_and(is_ready) {
            problems.push(format!("node {name} is not Ready"));
        }
    }
    match control_plane {
        ControlPlane::Members(Some(_)) => {}
        ControlPlane::Members(None) => {
            problems.push("the control plane has no leader, or answers too slowly to confirm one".to_owned())
        }
        // One reason is enough, because they usually share it.
        ControlPlane::Opaque(stale) => problems.extend(
            stale.first_key_value().map(|(kind, why)| format!("{} are not being watched: {why}", kind.plural())),
        ),
    }
    problems
}

pub(crate) fn workload_problems(all: &Objects) -> Vec<(Workload, String)> {
    let mut pods: BTreeMap<Workload, Vec<&Pod>> = BTreeMap::new();
    for pod in all.pods() {
        // A flapping node's replaced Pods are held back on purpose.
        let flapping =
            || all.get::<Node>("", objects::node_of(pod)).is_some_and(|n| has_taint(n, "trellis.dev/flapping"));
        match PodState::of(pod) {
            PodState::Gone => {}
            PodState::NodeLost if flapping() => {}
            _ => pods.entry(Workload::of(pod)).or_default().push(pod),
        }
    }
    let mut problems = Vec::new();
    let of_kind = |kind| all.0.values().filter(move |object| object.kind() == kind);
    for object in [Resource::Deployment, Resource::StatefulSet, Resource::DaemonSet].into_iter().flat_map(of_kind) {
        if objects::is_client(object.meta()) {
            continue;
        }
        let workload = Workload::named(object);
        let (pods, desired) = (pods.remove(&workload).unwrap_or_default(), Replicas::of(object).desired);
        if let Some(pod) = pods.iter().find(|pod| PodState::of(pod) != PodState::Ready) {
            let why = history::obstacle(pod).map(|obstacle| format!(" ({obstacle})")).unwrap_or_default();
            let problem = format!("Pod {} of {workload} is {:?}{why}", pod.name(), PodState::of(pod));
            problems.push((workload, problem));
        } else if i32::try_from(pods.len()) != Ok(desired) {
            let problem = format!("{workload} has {} Ready Pods instead of {desired}", pods.len());
            problems.push((workload, problem));
        }
    }
    problems
}

/// Compares each Service's ready endpoints with its Ready Pods.
fn endpoint_problems(all: &Objects) -> Vec<Problem> {
    let mismatch = |service: &&Service| {
        let pods = all.pods().filter(|pod| objects::selects(service, pod));
        let ready: BTreeSet<&str> =
            pods.filter(|pod| PodState::of(pod) == PodState::Ready).map(Metadata::uid).collect();
        let endpoints = all.slices_of(service).flat_map(|slice| &slice.endpoints).flatten();
        let endpoints =
            endpoints.filter(|endpoint| endpoint.conditions.as_ref().and_then(|all| all.ready) == Some(true));
        let published =
            endpoints.filter_map(|endpoint| endpoint.target_ref.as_ref()?.uid.as_deref()).filter(|uid| !uid.is_empty());
        let published: BTreeSet<&str> = published.collect();
        if objects::service_spec(service).publish_not_ready_addresses == Some(true) {
            !ready.is_subset(&published)
        } else {
            ready != published
        }
    };
    let managed = all.of::<Service>().filter(|service| {
        let spec = objects::service_spec(service);
        spec.selector.is_some() && text(&spec.type_) != "ExternalName"
    });
    let describe = |service: &Service| Problem {
        workload: None,
        message: format!("the endpoints of Service {}/{} are not its Ready Pods", service.namespace(), service.name()),
        is_of_test: service.namespace() == objects::CANARY_NAMESPACE,
    };
    managed.filter(mismatch).map(describe).collect()
}

/// The lines of a node's [`LIST_RESOURCES`] that belong to none of its Pods.
pub(crate) fn leaks(node: &str, listing: &str, all: &Objects) -> Vec<String> {
    let uids = all.pods().filter(|pod| objects::node_of(pod) == node).map(Metadata::uid);
    let owned: BTreeSet<String> = uids.flat_map(|uid| [uid.to_owned(), interface_of(uid)]).collect();
    let held: BTreeSet<(&str, &str)> = listing.lines().filter_map(|line| line.split_once('\t')).collect();
    let leaked = held.into_iter().filter(|(_, owner)| !owned.contains(*owner));
    leaked.map(|(what, owner)| format!("{node} keeps the {what} {owner} of a Pod that is gone")).collect()
}

/// Why a node's [`LIST_RESOURCES`] cannot show that nothing leaked: it is cut short, or lacks a Ready Pod's resources.
pub(crate) fn gap(node: &str, listing: &str, all: &Objects) -> Option<String> {
    if listing.lines().next_back() != Some("end") {
        return Some(format!("the listing of {node} is empty or incomplete"));
    }
    let held: BTreeSet<(&str, &str)> = listing.lines().filter_map(|line| line.split_once('\t')).collect();
    for pod in all.pods().filter(|pod| objects::node_of(pod) == node && PodState::of(pod) == PodState::Ready) {
        let (uid, interface) = (pod.uid(), interface_of(pod.uid()));
        let mut expected = vec![("directory", uid), ("shim", uid), ("cgroup", uid)];
        if !objects::uses_host_network(pod) {
            expected.push(("interface", interface.as_str()));
        }
        if let Some((what, _)) = expected.into_iter().find(|resource| !held.contains(resource)) {
            return Some(format!("the listing of {node} lacks the {what} of the running Pod {}", pod.name()));
        }
    }
    None
}

/// The name that netd gives the node's end of a Pod's veth pair.
fn interface_of(uid: &str) -> String {
    Sha256::digest(uid.as_bytes()).iter().take(6).fold("trl".to_owned(), |name, byte| format!("{name}{byte:02x}"))
}

/// `violations` are the problems that remained at the deadline.
pub(crate) fn check(violations: Vec<Violation>, slowest: Option<Seconds>) -> Outcome {
    let summary = match slowest {
        Some(seconds) if violations.is_empty() => format!("at most {seconds:.1} s after a fault ended"),
        _ => format!("problems at the deadline: {}", violations.len()),
    };
    Outcome::new(NAME, summary, violations)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};
    use trellis_proto::api::Member;

    use super::*;
    use crate::objects::fixtures::{any, deployment, node, pod, service};

    fn judge(change: impl FnOnce(&mut BTreeMap<String, Value>, &mut Member)) -> Outcome {
        let slice = json!({"kind": "EndpointSlice",
            "metadata": {"uid": "slice", "namespace": "default", "labels": {"kubernetes.io/service-name": "web"}},
            "endpoints": [{"conditions": {"ready": true}, "targetRef": {"uid": "a"}}]});
        let all = [node("n1"), deployment(1), pod("a", "n1"), service(), slice];
        let mut all = BTreeMap::from(all.map(|object| (any(&object).uid().to_owned(), object)));
        let mut member =
            Member { name: "n1".into(), role: "leader".into(), reachable: Some(true), ..Member::default() };
        change(&mut all, &mut member);
        let all = Objects::with(all.into_values());
        let status = StatusReply { members: vec![member], ..StatusReply::default() };
        let found = problems(&all, ControlPlane::Members(Some(&status)), &Topology::simple("lab", 1, 0).unwrap());
        check(found.iter().map(|problem| problem.violation(0.0, &BTreeSet::new())).collect(), None)
    }

    fn lost() -> Value {
        let mut pod = pod("b", "n1");
        pod["status"]["conditions"] = json!([{"type": "trellis.dev/NodeLost", "status": "True"}]);
        pod
    }

    #[test]
    fn every_departure_from_the_desired_state_fails() {
        judge(|_, _| {}).assert_passes();
        judge(|_, member| member.role = "learner".into()).assert_fails("n1 is not a reachable voter");
        judge(|all, _| drop(all.remove("n1"))).assert_fails("node n1 is not Ready");
        judge(|all, _| drop(all.remove("a"))).assert_fails("has 0 Ready Pods instead of 1");
        judge(|all, _| drop(all.insert("b".into(), pod("b", "n1")))).assert_fails("has 2 Ready Pods instead of 1");
        judge(|all, _| drop(all.insert("b".into(), lost())))
            .assert_fails("Pod b of Deployment default/web is NodeLost");
        judge(|all, _| drop(all.remove("slice"))).assert_fails("the endpoints of Service default/web");
    }

    #[test]
    fn a_flapping_node_may_keep_its_lost_pods() {
        let outcome = judge(|all, _| {
            all.insert("b".into(), lost());
            all.get_mut("n1").unwrap()["spec"] = json!({"taints": [{"key": "trellis.dev/flapping"}]});
        });
        outcome.assert_passes();
    }

    #[test]
    fn a_listing_that_could_not_show_a_leak_is_no_evidence() {
        let all = Objects::with([pod("a", "n1")]);
        let complete = "directory\ta\nshim\ta\ninterface\ttrlca978112ca1b\ncgroup\ta\nend\n";
        assert_eq!([gap("n1", complete, &all), gap("n2", "end\n", &all)], [None, None]);
        assert!(gap("n2", "", &all).unwrap().contains("empty"));
        assert!(gap("n1", "end\n", &all).unwrap().contains("lacks the directory of the running Pod a"));
        assert!(gap("n1", &complete.replace("cgroup\ta\n", ""), &all).unwrap().contains("lacks the cgroup"));
    }

    #[test]
    fn what_belongs_to_no_pod_of_the_node_is_a_leak() {
        let all = Objects::with([pod("a", "n1"), pod("b", "n2")]);
        let listing = "shim\ta\ninterface\ttrlca978112ca1b\n";
        assert!(leaks("n1", listing, &all).is_empty());
        assert!(leaks("n2", listing, &all)[0].contains("n2 keeps the interface trlca978112ca1b"));
    }
}
