#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::{strategy::Strategy, *};
use crate::{
    Error,
    objects::{Objects, Workload, fixtures},
    record::FaultKind,
    topology::Topology,
};

const CHECK: &str = "[[check]]\nhttp = 'http://web.default/'\nmax_outage = '1s'\nmin_success = 99.0\n";

fn load(text: &str, topology: &Topology) -> (tempfile::TempDir, Result<Scenario>) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("app.toml");
    std::fs::write(&path, text).unwrap();
    (directory, Scenario::load_without_faults(&path, topology))
}

/// A Pod of a StatefulSet on each of the nodes.
fn database(nodes: &[&str]) -> Vec<Value> {
    let pod = |(ordinal, node): (usize, &&str)| {
        let mut pod = fixtures::pod(&format!("db-{ordinal}"), node);
        pod["metadata"]["ownerReferences"] = json!([{"kind": "StatefulSet", "name": "db", "controller": true}]);
        pod["spec"]["volumes"] = json!([{"persistentVolumeClaim": {"claimName": "data"}}]);
        pod["spec"]["containers"] = json!([{"name": "db", "image": "registry.example:5000/db:1"}]);
        pod
    };
    nodes.iter().enumerate().map(pod).collect()
}

fn settings(destructive: bool) -> Explore {
    let rollout_image = Some("registry.example:5000/db:2".to_owned());
    Explore { destructive, rollout_image, ..Explore::new(Duration::ZERO, PathBuf::new()) }
}

/// The first 60 schedules, and the reasons for those that are left out. `others` has the Pods.
fn plan(others: Vec<Value>, nodes: usize, destructive: bool) -> (Vec<Schedule>, BTreeSet<String>) {
    let mut topology = Topology::simple("lab", 1, nodes - 1).unwrap();
    topology.nodes[0].devices = 1;
    let (_directory, base) = load(CHECK, &topology);
    let (base, application) = (base.unwrap(), Objects::with(others.clone()).pods().map(Workload::of).collect());
    let set = json!({"kind": "StatefulSet", "metadata": {"name": "db", "namespace": "default", "uid": "db"}});
    let mut service = fixtures::service();
    service["spec"]["ports"] = json!([{"port": 80}]);
    let objects = Objects::with(others.into_iter().chain([service, set, fixtures::deployment(1)]));
    let (components, settings) = (Component::all(&objects, &application, &BTreeSet::new()), settings(destructive));
    let mut planner = Planner::new(&base, &topology, 1, &settings);
    let schedules = (0..60).map(|_| planner.next(&components, |_| Ok(())).unwrap()).collect();
    (schedules, planner.omissions().into_iter().map(|omission| omission.reason).collect())
}

fn field<'a>(schedule: &'a Schedule, key: &str) -> Vec<&'a str> {
    let values = schedule.scenario.document.tables("fault").filter_map(|fault| fault.get(key));
    values.flat_map(crate::scenario::document::strings).collect()
}

#[test]
fn every_strategy_gives_a_valid_scenario() {
    let (schedules, omitted) = plan(database(&["n1", "n2", "n3"]), 3, true);
    let names: BTreeSet<_> = schedules[..Strategy::ALL.len() - 1].iter().map(|schedule| &schedule.name).collect();
    assert_eq!(names.len(), Strategy::ALL.len() - 1);
    assert_eq!(Vec::from_iter(omitted), ["the replicas' nodes have volumes, which would be lost for good"]);
    let (schedules, _) = plan(vec![fixtures::pod("web-1", "n1"), fixtures::pod("web-2", "n2")], 3, true);
    let wipe = schedules.iter().find(|schedule| field(schedule, "kind") == ["wipe"]).unwrap();
    assert_eq!(field(wipe, "node"), ["n2"]);
    let (schedules, omitted) = plan(vec![fixtures::pod("web-1", "n1")], 1, true);
    assert_eq!(field(&schedules[0], "kind"), ["partition-pod"]);
    assert_eq!(field(&schedules[1], "kind"), ["kill"]);
    let expected = [
        "it needs --rollout-image with another version of the Pods' image",
        "it needs replicas on 2 nodes",
        "it needs replicas on 3 nodes",
        "the Pods have no claims",
    ];
    assert_eq!(Vec::from_iter(omitted), expected);
}

#[test]
fn every_kind_of_fault_is_used_before_one_is_repeated() {
    let used = Vec::from_iter(Strategy::ALL.iter().map(|strategy| strategy.kind()));
    assert_eq!(
        Vec::from_iter(FaultKind::ALL.iter().filter(|kind| !used.contains(kind)).map(FaultKind::to_string)),
        ["command", "http", "shutdown"]
    );
    let (schedules, _) = plan(database(&["n1", "n2", "n3"]), 3, true);
    let first_kinds = Vec::from_iter(schedules.iter().map(|schedule| field(schedule, "kind")[0]));
    let distinct = BTreeSet::from_iter(&first_kinds).len();
    assert_eq!(BTreeSet::from_iter(&first_kinds[..distinct]).len(), distinct, "{first_kinds:?}");
    let jumps = schedules.iter().find(|schedule| field(schedule, "kind")[0] == "clock-jump").unwrap();
    assert_eq!(BTreeSet::from_iter(field(jumps, "offset")), ["+30m", "-30m"].into());
}

#[test]
fn an_existing_pod_with_a_claim_keeps_its_empty_dir() {
    let mut pods = database(&["n1"]);
    pods[0]["spec"]["volumes"] = json!([{"persistentVolumeClaim": {"claimName": "db"}}, {"emptyDir": {}}]);
    let objects = Objects::with(pods);
    let application: BTreeSet<Workload> = objects.pods().map(Workload::of).collect();
    let destroys = |protected: &BTreeSet<Workload>| {
        let mut component = Component::all(&objects, &application, &BTreeSet::new()).remove(0);
        component.protect_empty_dirs(&objects, protected);
        [Strategy::KillPod, Strategy::RollingRestart, Strategy::Drain]
            .map(|strategy| strategy.destroys_data(&component))
    };
    assert_eq!(destroys(&BTreeSet::new()), [false; 3]);
    assert_eq!(destroys(&application), [true; 3]);
}

#[test]
fn pods_are_not_deleted_if_they_or_their_data_would_not_return() {
    let kinds = |change: fn(&mut Value)| {
        let (mut objects, mut other) = (database(&["n1", "n2", "n3"]), fixtures::pod("other", "n1"));
        // It is on the node, but not a target.
        other["status"]["conditions"] = json!([]);
        change(&mut other);
        objects.push(other);
        let (schedules, _) = plan(objects, 3, false);
        let all: Vec<&str> = schedules.iter().flat_map(|schedule| field(schedule, "kind")).collect();
        ["drain", "disk-full"].map(|kind| all.contains(&kind))
    };
    assert_eq!(kinds(|_| {}), [true, true]);
    assert_eq!(kinds(|pod| pod["metadata"]["ownerReferences"] = json!([])), [false, false]);
    assert_eq!(kinds(|pod| pod["spec"]["volumes"] = json!([{"emptyDir": {}}])), [false, false]);
    assert_eq!(kinds(|object| object["kind"] = json!("PodDisruptionBudget")), [false, true]);

    let mut cache = fixtures::pod("web-1", "n1");
    cache["spec"]["volumes"] = json!([{"emptyDir": {}}]);
    let deletes = |kind: &&str| ["kill-pod", "restart-pod", "rolling-restart", "rollout", "drain"].contains(kind);
    assert!(!plan(vec![cache], 3, false).0.iter().any(|schedule| field(schedule, "kind").iter().any(deletes)));
}

#[test]
fn the_primary_of_the_database_comes_first_and_then_all_its_replicas() {
    let mut pods = database(&["n1", "n2", "n3"]);
    pods.push(fixtures::pod("web-1", "n4"));
    let all = ["pod:default/db-0", "pod:default/db-1", "pod:default/db-2"];
    assert_eq!(field(&plan(pods.clone(), 5, false).0[0], "node"), all);
    pods[1]["metadata"]["labels"]["role"] = "master".into();
    let (schedules, _) = plan(pods, 5, false);
    assert_eq!(field(&schedules[0], "node"), ["pod:default/app=web,role=master"]);
    assert_eq!(field(&schedules[1], "nodes"), [all, all].concat());
    assert!(schedules[1].scenario.faults.iter().all(crate::scenario::Fault::waits_for_sync));
    // Only the blackout excuses an outage.
    let [partition, blackout] = [0, 1].map(|index| &schedules[index].scenario.checks[0]);
    assert_eq!((partition.max_outage, partition.min_success), (Duration::from_secs(1), Some(99.0)));
    assert!(blackout.max_outage > schedules[1].scenario.converge_within && blackout.min_success.is_none());
}

#[test]
fn data_is_destroyed_only_on_request_and_on_one_of_three_replicas() {
    let damaged = |nodes: &[&str], destructive| {
        let (schedules, _) = plan(database(nodes), 3, destructive);
        let destroys = |kind: &&str| ["corrupt", "disk-error", "wipe"].contains(kind);
        let harmful = schedules.iter().filter(|schedule| field(schedule, "kind").iter().any(destroys));
        harmful.map(|schedule| field(schedule, "pod").join(" ")).collect::<BTreeSet<_>>()
    };
    assert_eq!(Vec::from_iter(damaged(&["n1", "n2", "n3"], true)), ["default/db-0"]);
    assert!(damaged(&["n1", "n2", "n3"], false).is_empty() && damaged(&["n1", "n2"], true).is_empty());
}

#[test]
fn a_scenario_needs_checks_and_pods_and_no_faults() {
    let topology = Topology::simple("lab", 1, 2).unwrap();
    let error = |text: &str| load(text, &topology).1.unwrap_err().to_string();
    assert!(error("name = 'a'").contains("no [[check]] or [[data]]"));
    assert!(error(&format!("{CHECK}[[fault]]\nkind = 'kill'\nnode = 'any'")).contains("app.toml:5: explore chooses"));
    let base = load(CHECK, &topology).1.unwrap();
    let planned = Planner::new(&base, &topology, 1, &settings(false)).next(&[], |_| Ok(()));
    assert!(matches!(planned, Err(Error::Format { why, .. }) if why.contains("no Ready Pod")));
}

/// The checklist for `web`, which the scenario checks, and `db`, which nothing does. Also its text for `chaos init`.
fn checklist(volume: &Value, existed: bool) -> (checklist::Checklist, String) {
    let (mut web, mut db, mut service) =
        (fixtures::pod("web-1", "n1"), database(&["n2"]).remove(0), fixtures::service());
    web["spec"]["volumes"] = json!([volume]);
    web["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data"}]);
    db["metadata"]["labels"] = json!({});
    service["spec"]["ports"] = json!([{"port": 80}]);
    let mut headless = service.clone();
    headless["metadata"] = json!({"name": "a-headless", "namespace": "default", "uid": "headless"});
    headless["spec"]["clusterIP"] = json!("None");
    let graph = crate::dependencies::Graph(Objects::with([web, db, headless, service, fixtures::deployment(1)]));
    let topology = Topology::simple("lab", 1, 1).unwrap();
    let scenario = load(CHECK, &topology).1.unwrap();
    let derived = crate::derive::Derived {
        scenario,
        candidates: Vec::new(),
        workloads: graph.user_workloads(),
        entries: [].into(),
        health_only: [].into(),
    };
    let older = if existed { graph.0.clone() } else { Objects::default() };
    let surroundings =
        checklist::Surroundings { graph, calls: Default::default(), older: &older, topology: &topology, seed: 1 };
    let list = checklist::Checklist::plan(&derived, &surroundings, &Explore::new(Duration::ZERO, PathBuf::new()));
    let text = tour::scenario_text(&derived, &list);
    (list, text)
}

#[test]
fn a_checklist_is_a_valid_scenario_and_names_what_it_leaves_out() {
    let (_, text) = checklist(&json!({}), false);
    let scenario = Scenario::parse(&text, "init".as_ref(), &Topology::simple("lab", 1, 1).unwrap()).unwrap();
    let kinds = Vec::from_iter(scenario.faults.iter().map(|fault| fault.action.kind().to_string()));
    assert_eq!(kinds, ["reset", "http", "http", "http", "rolling-restart"]);
    assert!(text.contains("service = \"default/web\"") && !text.contains("headless"), "{text}");
    assert!(scenario.resilience && text.contains("# Not covered: StatefulSet default/db"), "{text}");
}

#[test]
fn a_checklist_replaces_no_pod_whose_data_is_at_risk() {
    let replaces = |source: &str, existed| {
        let (list, text) = checklist(&json!({"name": "data", source: {}}), existed);
        text.contains("rolling-restart") || list.replaceable.iter().any(|workload| workload.name == "web")
    };
    let (list, text) = checklist(&json!({}), true);
    assert!(list.replaceable.is_empty() && !text.contains("rolling-restart"), "{text}");
    assert!(replaces("configMap", false) && replaces("emptyDir", false));
    assert!(!replaces("emptyDir", true) && !replaces("persistentVolumeClaim", false));
}
