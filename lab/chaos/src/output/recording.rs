//! Turns a run's faults into `[[fault]]` tables that repeat them, as a whole or in part.

use std::time::Duration;

use toml::{Table, Value};
pub(crate) use trellis_chaos_verdict::recording::{Failure, RecordedFault, Recording};

use crate::{
    impact::Impact,
    record::{FaultKind, FaultRecord},
    scenario::{
        document::{Document, duration_value},
        parse_duration,
    },
    topology::Topology,
};

const NODE_KEYS: [&str; 3] = ["node", "nodes", "groups"];
/// The targets for which the seed chooses the node.
const RANDOM_TARGETS: [&str; 2] = ["any", "worker"];

/// How a repeated fault finds its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Targeting {
    /// It hits the same nodes.
    ByNode,
    /// It hits the nodes that now have the same Pods or roles.
    ByRole,
}

/// `rank` orders the workloads that a fault hit: the lowest is the one to follow, and `None` is never followed.
pub(crate) fn of_run(
    document: &Document,
    faults: &[FaultRecord],
    topology: &Topology,
    rank: impl Fn(&Impact) -> Option<u8>,
) -> Recording {
    let tables: Vec<&Table> = document.tables("fault").collect();
    let record = |fault: &FaultRecord| {
        let candidates = if fault.nodes.is_empty() { &fault.impacts } else { &fault.residents };
        let mut followed: Vec<&Impact> = candidates.iter().filter(|impact| is_identified(impact)).collect();
        followed.retain(|impact| rank(impact).is_some());
        followed.sort_by_key(|impact| rank(impact));
        Some(of_fault(tables.get(fault.entry)?, fault, &followed))
    };
    let mut scenario = document.clone();
    for key in ["fault", "seed", "shuffle"] {
        scenario.0.remove(key);
    }
    let control_planes = topology.control_planes().count();
    let workers = topology.nodes.len() - control_planes;
    Recording {
        scenario: scenario.0,
        control_planes,
        workers,
        faults: faults.iter().filter_map(record).collect(),
        failures: Vec::new(),
    }
}

/// A scenario with the faults at these indexes, which are ascending.
pub(crate) fn document(recording: &Recording, faults: &[usize], targeting: Targeting) -> Document {
    let table = |index: &usize| match targeting {
        Targeting::ByNode => recording.faults[*index].by_node.clone(),
        Targeting::ByRole => recording.faults[*index].by_role.clone(),
    };
    let mut tables: Vec<Table> = faults.iter().map(table).collect();
    // The first timed fault that remains starts when the first of all did.
    let original = recording.faults.iter().filter_map(|fault| start_of(&fault.by_node)).min();
    let remaining = tables.iter().filter_map(start_of).min();
    let advance = remaining.unwrap_or_default().saturating_sub(original.unwrap_or_default());
    for table in &mut tables {
        if let Some(at) = start_of(table).filter(|_| !advance.is_zero()) {
            table.insert("at".to_owned(), duration_value(at.saturating_sub(advance)));
        }
    }
    let mut document = Document(recording.scenario.clone());
    if tables.iter().filter(|table| !table.contains_key("at")).count() > 1 {
        document.set("shuffle", false);
    }
    document.set("fault", tables);
    document
}

/// `followed` are the workloads whose Pod it could follow, best first.
fn of_fault(written: &Table, fault: &FaultRecord, followed: &[&Impact]) -> RecordedFault {
    let mut by_role = written.clone();
    by_role.remove("count");
    by_role.extend(fault.seed.map(|seed| ("seed".to_owned(), Value::from(seed))));
    // A fixed duration stays as it is written.
    if written.get("duration").and_then(Value::as_str).is_none_or(|duration| duration.contains("..")) {
        by_role.insert("duration".to_owned(), duration_value(Duration::from_secs_f64(fault.planned)));
    }
    let mut by_node = by_role.clone();
    let selector = |impact: &Impact| format!("{}/{}", impact.workload.namespace, impact.selector);
    if !fault.groups.concat().is_empty() {
        set_nodes(&mut by_node, &fault.groups);
        let target = written.get("node").and_then(Value::as_str).unwrap_or_default();
        let pod_target = target.strip_prefix("pod:");
        let chosen = match pod_target {
            Some(pod) => fault.residents.iter().find(|impact| is_any_of(pod, impact)),
            None => followed.first().copied().filter(|_| RANDOM_TARGETS.contains(&target)),
        };
        let is_generated = pod_target.is_some_and(|pod| !pod.contains('=') && !is_stable_name(pod, fault));
        if let Some(impact) = chosen.filter(|impact| is_identified(impact)) {
            set_node(&mut by_role, format!("pod:{}", selector(impact)));
        } else if target == "any" && fault.hit_leader {
            set_node(&mut by_role, "leader".to_owned());
        } else if is_generated || !names_only_roles(written) || fault.kind == FaultKind::RollingRestart {
            by_role = by_node.clone();
        }
        // The scheduler may place the Pod elsewhere next time, and the scenario meant the Pod. Among replicas
        // that cannot be told apart, the target would draw another node.
        let names_pod = pod_target.is_some() || written.get("node").is_some_and(Value::is_table);
        if names_pod && chosen.is_none_or(is_identified) {
            by_node = by_role.clone();
        }
    } else if let (Some(target), Some(impact)) = (written.get("pod"), followed.first()) {
        by_node.insert("pod".to_owned(), selector(impact).into());
        by_node.remove("except");
        if target.as_str().is_some_and(|pod| is_any_of(pod, impact)) {
            by_role = by_node.clone();
        }
    }
    RecordedFault { label: fault.label.clone(), by_node, by_role }
}

/// Whether the impact's selector finds the same Pod in another run, and no other.
fn is_identified(impact: &Impact) -> bool {
    !impact.selector.is_empty() && (!impact.selector.contains('=') || impact.ready == 1)
}

/// Whether a Pod target selects all Pods of the workload, so that the seed chose among them. `role=primary` does not.
fn is_any_of(target: &str, impact: &Impact) -> bool {
    let namespace = &impact.workload.namespace;
    let qualified = target.strip_prefix(&format!("{namespace}/"));
    let Some(labels) = qualified.or((namespace == "default").then_some(target)) else { return false };
    labels.split(',').all(|label| impact.shared_labels.iter().any(|shared| shared == label))
}

/// Whether a target's `[NAMESPACE/]NAME` is that of a Pod which has the same name in another run.
fn is_stable_name(target: &str, fault: &FaultRecord) -> bool {
    let (namespace, name) = target.split_once('/').unwrap_or(("default", target));
    let set = name.rsplit_once('-').map(|(set, _)| set);
    let mut workloads = fault.residents.iter().map(|impact| &impact.workload);
    workloads.any(|workload| match workload.kind.as_str() {
        _ if workload.namespace != namespace => false,
        "StatefulSet" => set == Some(workload.name.as_str()),
        "Pod" => workload.name == name,
        _ => false,
    })
}

fn names_only_roles(table: &Table) -> bool {
    fn is_role(value: &Value) -> bool {
        match value {
            Value::Array(targets) => targets.iter().all(is_role),
            Value::String(target) => !RANDOM_TARGETS.contains(&target.as_str()),
            _ => true,
        }
    }
    let mut targets = NODE_KEYS.iter().filter_map(|key| table.get(*key)).peekable();
    targets.peek().is_some() && targets.all(is_role)
}

fn set_node(table: &mut Table, target: String) {
    table.remove("except");
    table.insert("node".to_owned(), target.into());
}

fn set_nodes(table: &mut Table, groups: &[Vec<String>]) {
    for key in NODE_KEYS.iter().chain(&["except"]) {
        table.remove(*key);
    }
    let (key, value): (&str, Value) = match groups {
        [group] if group.len() == 1 => ("node", group[0].clone().into()),
        [group] => ("nodes", group.clone().into()),
        _ => ("groups", groups.to_vec().into()),
    };
    table.insert(key.to_owned(), value);
}

fn start_of(table: &Table) -> Option<Duration> {
    parse_duration(table.get("at")?.as_str()?).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use serde_json::json;

    use super::*;
    use crate::{
        impact,
        objects::{Objects, fixtures::pod},
        plan,
        scenario::{KillNodes, Request, Scenario},
    };

    fn topology() -> Topology {
        Topology::simple("lab", 3, 2).unwrap()
    }

    /// Each occurrence is its table's index, its nodes by group, and its duration. `db-0` runs on n4, and n1 leads.
    fn record(scenario: &Scenario, occurrences: &[(usize, &[&[&str]], f64)]) -> Recording {
        let mut database = pod("db-0", "n4");
        database["metadata"]["ownerReferences"] = json!([{"kind": "StatefulSet", "name": "db", "controller": true}]);
        let mut replica = pod("db-1", "n5");
        replica["metadata"]["ownerReferences"] = database["metadata"]["ownerReferences"].clone();
        database["metadata"]["labels"]["role"] = json!("primary");
        let web = [("a", "n2"), ("b", "n3"), ("c", "n4")].map(|(name, node)| {
            let mut pod = pod(name, node);
            pod["metadata"]["labels"]["tier"] = json!("front");
            pod
        });
        let objects = Objects::with([database, replica].into_iter().chain(web));
        let fault = |(entry, groups, planned): &(usize, &[&[&str]], f64)| {
            let groups: Vec<Vec<String>> = groups.iter().map(|g| g.iter().map(ToString::to_string).collect()).collect();
            let (kind, nodes) = (scenario.faults[*entry].action.kind(), groups.concat());
            let (entry, planned, hit_leader) = (*entry, *planned, nodes == ["n1"]);
            let mut fault = FaultRecord { kind, entry, nodes, groups, planned, hit_leader, ..FaultRecord::default() };
            impact::assess_fault(&objects, &mut fault);
            fault
        };
        let faults: Vec<FaultRecord> = occurrences.iter().map(fault).collect();
        let recording = of_run(&scenario.document, &faults, &topology(), |_| Some(0));
        serde_json::from_str(&serde_json::to_string(&recording).unwrap()).unwrap()
    }

    fn parse(text: &str) -> Scenario {
        Scenario::parse(text, Path::new("s.toml"), &topology()).unwrap()
    }

    /// The faults in the order in which any seed runs them.
    fn planned(recording: &Recording, faults: &[usize], targeting: Targeting) -> Vec<String> {
        let scenario = document(recording, faults, targeting).scenario("replay", &topology()).unwrap();
        let describe = |step: &plan::Step<'_>| {
            let list = |group: &Vec<_>| group.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
            let groups: Vec<String> = step.fault.groups.iter().map(list).collect();
            let at = step.at.map(|at| format!(" at {at:?}")).unwrap_or_default();
            format!("{} {} {:?}{at}", step.fault.action.kind(), groups.join("|"), step.duration)
        };
        let order = |seed| plan::steps(&scenario.faults, seed, scenario.shuffle).iter().map(describe).collect();
        assert!((1..10).all(|seed| order(seed) == order(0)));
        order(0)
    }

    #[test]
    fn a_replay_has_the_same_faults_in_the_same_order() {
        let scenario = parse(
            "[[fault]]\nkind = 'kill'\nnode = 'any'\nexcept = 'n5'\ncount = 3\nduration = '1s..9s'\n\
             [[fault]]\nkind = 'partition'\ngroups = [['leader'], ['any', 'worker']]\nduration = '2s'\n\
             [[fault]]\nkind = 'pause'\nnode = 'leader'\nduration = '3s'",
        );
        let recording = record(
            &scenario,
            &[
                (2, &[&["n3"]], 3.0),
                (0, &[&["n4"]], 1.25),
                (1, &[&["n1"], &["n2", "n5"]], 2.0),
                (0, &[&["n1"]], 8.0),
                (0, &[&["n2"]], 4.0),
            ],
        );
        assert_eq!(
            planned(&recording, &[0, 1, 2, 3, 4], Targeting::ByNode),
            ["pause n3 3s", "kill n4 1.25s", "partition n1|n2,n5 2s", "kill n1 8s", "kill n2 4s"]
        );
        assert_eq!(
            planned(&recording, &[0, 1, 2, 3, 4], Targeting::ByRole),
            ["pause leader 3s", "kill pod:default/db-0 1.25s", "partition n1|n2,n5 2s", "kill leader 8s", "kill n2 4s"]
        );
    }

    #[test]
    fn a_role_is_chosen_anew_and_a_random_pod_is_not() {
        let fault = |labels: &str| format!("[[fault]]\nkind = 'kill'\nnode = 'pod:{labels}'\nduration = '1s'\n");
        let scenario = parse(&(fault("role=primary") + &fault("app=web")));
        let recording = record(&scenario, &[(0, &[&["n4"]], 1.0), (1, &[&["n5"]], 1.0)]);
        let faults = planned(&recording, &[0, 1], Targeting::ByRole);
        assert_eq!(faults, ["kill pod:default/role=primary 1s", "kill pod:default/db-1 1s"]);
        assert_eq!(planned(&recording, &[0, 1], Targeting::ByNode), faults);
    }

    #[test]
    fn every_node_fault_follows_a_pod_that_can_be_found_again_and_no_other() {
        for kind in ["kill", "drain", "disk-full"] {
            let fault = |pod: &str| format!("[[fault]]\nkind = '{kind}'\nnode = 'pod:{pod}'\nduration = '1s'\n");
            let scenario = parse(&["db-0", "tier=front", "c"].map(fault).concat());
            let recording = record(&scenario, &[(0, &[&["n4"]], 1.0), (1, &[&["n4"]], 1.0), (2, &[&["n4"]], 1.0)]);
            let expected = ["pod:default/db-0", "n4", "n4"].map(|target| format!("{kind} {target} 1s"));
            assert_eq!(planned(&recording, &[0, 1, 2], Targeting::ByNode), expected);
        }
    }

    #[test]
    fn timed_faults_keep_their_distance_but_do_not_wait_for_removed_ones() {
        let fault =
            |node: &str, at: u32| format!("[[fault]]\nkind = 'kill'\nnode = '{node}'\nat = '{at}s'\nduration = '5s'\n");
        let scenario = parse(&[fault("n1", 2), fault("n2", 60), fault("n3", 61)].concat());
        let recording = record(&scenario, &[(0, &[&["n1"]], 5.0), (1, &[&["n2"]], 5.0), (2, &[&["n3"]], 5.0)]);
        assert_eq!(planned(&recording, &[0, 2], Targeting::ByNode), ["kill n1 5s at 2s", "kill n3 5s at 61s"]);
        assert_eq!(planned(&recording, &[1, 2], Targeting::ByNode), ["kill n2 5s at 2s", "kill n3 5s at 3s"]);
    }

    #[test]
    fn kill_nodes_is_replayed_with_its_checks_and_flags() {
        let requests = vec![Request::http("http://web.shop:8080/a?b=c").unwrap()];
        let test = KillNodes { requests, max_outage: Some(Duration::from_millis(1500)), ..KillNodes::default() };
        let mut scenario = test.scenario(&topology()).unwrap();
        scenario.disable_cluster_checks();
        let recording = record(&scenario, &[(0, &[&["n5"]], 10.0)]);
        let replay = document(&recording, &[0], Targeting::ByNode).scenario("replay", &topology()).unwrap();
        assert_eq!((replay.name.as_str(), replay.cluster_checks), ("kill-nodes", false));
        assert_eq!(replay.checks[0].name, "http://web.shop:8080/a?b=c");
        assert_eq!(replay.checks[0].max_outage, Duration::from_millis(1500));
    }
}
