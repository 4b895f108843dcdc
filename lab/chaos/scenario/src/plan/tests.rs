#![allow(clippy::unwrap_used)]

use std::{collections::BTreeSet, path::Path};

use serde_json::{Value, json};

use super::*;
use crate::{objects::fixtures, scenario::Scenario};

fn pod(namespace: &str, name: &str, node: &str, address: &str) -> Value {
    let mut pod = fixtures::pod(name, node);
    pod["metadata"]["namespace"] = json!(namespace);
    pod["metadata"]["uid"] = json!(address);
    pod["status"]["podIP"] = json!(address);
    pod["status"]["containerStatuses"] =
        json!([{"name": "web", "containerID": "trellis://1", "state": {"running": {}}}]);
    pod
}

/// The targets of each step of one fault, whose commands all print `answer`.
fn choose(fault: &str, answer: &str, seed: u64) -> Result<Vec<String>, SelectError> {
    let names = |targets: &Targets| [targets.nodes(), targets.pods.iter().map(PodTarget::to_string).collect()].concat();
    Ok(select(fault, answer, seed)?.iter().map(|targets| names(targets).join(",")).collect())
}

/// The application is in the namespace `shop`.
fn select(fault: &str, answer: &str, seed: u64) -> Result<Vec<Targets>, SelectError> {
    let topology = Topology::simple("lab", 3, 2).unwrap();
    let faults = Scenario::parse(&format!("[[fault]]\n{fault}"), Path::new("s.toml"), &topology).unwrap().faults;
    let mut client = pod("default", "client", "n1", "10.0.0.9");
    client["metadata"]["labels"][objects::CLIENT_LABEL] = json!("");
    let objects = Objects::with([
        pod("default", "a", "n2", "10.0.0.1"),
        pod("default", "b", "n4", "10.0.0.2"),
        pod("shop", "b", "n5", "10.0.0.3"),
        pod("shop", "c", "n3", "10.0.0.4"),
        client,
    ]);
    let answer = |target: &Target| match target {
        Target::Command(command) => Some((command.clone(), answer.to_owned())),
        _ => None,
    };
    let answers = faults[0].targets().filter_map(answer).collect();
    let (topology, objects, application) = (&topology, &objects, &[Workload::new("Deployment", "shop", "web")].into());
    let view = View { topology, objects, leader: Some("n2"), busy: &[], stopped: &[], answers: &answers, application };
    let mut selector = Selector::default();
    steps(&faults, seed, true).iter().map(|step| selector.select(step, &view)).collect()
}

#[test]
fn an_event_is_awaited_in_the_pods_that_the_fault_is_aimed_at() {
    let watched = |fault: &str, on: &str| {
        let targets = select(&format!("{fault}\non = {{ {on} }}"), "", 0).map_err(|error| error.to_string())?;
        Ok::<_, String>(Vec::from_iter(targets[0].watched.iter().map(PodTarget::to_string)).join(" "))
    };
    let log = "event = 'log', pattern = 'a'";
    assert_eq!(watched("kind = 'kill-pod'\npod = 'b'", log).unwrap(), "default/b");
    assert_eq!(watched("kind = 'kill'\nnode = 'pod:a'", log).unwrap(), "default/a");
    assert_eq!(watched("kind = 'kill'\nnodes = ['n2', 'n3']", log).unwrap(), "shop/c");
    assert_eq!(watched("kind = 'dns-failure'", log).unwrap(), "shop/b shop/c");
    let elsewhere = format!("{log}, pod = 'app=web'");
    assert_eq!(watched("kind = 'kill'\nnode = 'n1'", &elsewhere).unwrap(), "default/a default/b");
    assert!(watched("kind = 'kill'\nnode = 'n1'", log).unwrap_err().contains("no Ready Pod to watch"));
    assert!(watched("kind = 'kill-pod'\npod = 'b'", "event = 'sync'").unwrap_err().contains("with a volume"));
}

fn kill(fields: &str) -> Result<Vec<String>, SelectError> {
    choose(&format!("kind = 'kill'\n{fields}"), "", 0)
}

#[test]
fn a_seed_fixes_an_order_with_each_node_once_before_any_repeats() {
    let order = |seed| choose("kind = 'kill'\nnode = 'any'\ncount = 15", "", seed).unwrap();
    let orders: BTreeSet<Vec<String>> = (0..8).map(order).collect();
    assert!(orders.len() > 4);
    assert!(orders.contains(&order(3)));
    for round in orders.iter().flat_map(|order| order.chunks(5)) {
        assert_eq!(round.iter().collect::<BTreeSet<_>>().len(), 5, "{round:?}");
    }
}

#[test]
fn a_kill_takes_a_node_once_however_many_named_pods_it_has() {
    assert_eq!(kill("nodes = ['n2', 'pod:a', 'pod:b']").unwrap(), ["n2,n4"]);
    assert!(kill("nodes = ['n2', 'n4', 'pod:app=web']").is_err());
}

#[test]
fn targets_follow_the_leader_and_pods() {
    assert_eq!(kill("node = 'pod:b'").unwrap(), ["n4"]);
    assert_eq!(kill("node = 'pod:app=web'\nexcept = 'leader'\ncount = 2").unwrap(), ["n4", "n4"]);
    assert!(kill("nodes = ['any', 'leader']\ncount = 9").unwrap().iter().all(|nodes| nodes.starts_with("n2,")));
    assert!(kill("node = 'pod:other/b'").unwrap_err().to_string().contains("pod:other/b"));
}

#[test]
fn a_rolling_restart_takes_its_nodes_in_turn() {
    let restart = |fields: &str| choose(&format!("kind = 'rolling-restart'\n{fields}"), "", 0).unwrap();
    assert_eq!(restart(""), ["n1", "n2", "n3", "n4", "n5"]);
    assert_eq!(restart("nodes = ['n4', 'leader']\ncount = 2"), ["n4", "n2", "n4", "n2"]);
}

#[test]
fn a_pod_fault_takes_each_pod_once_but_never_a_client() {
    let freeze = |fields: &str| choose(&format!("kind = 'freeze-pod'\n{fields}"), "b", 0);
    let both = BTreeSet::from_iter(freeze("pod = 'app=web'\ncount = 2").unwrap());
    assert_eq!(Vec::from_iter(both), ["default/a", "default/b"]);
    assert_eq!(freeze("pods = ['app=web', 'pod:a']").unwrap(), ["default/a,default/b"]);
    assert_eq!(freeze("pod = 'app=web'\nexcept = 'leader'").unwrap(), ["default/b"]);
    assert_eq!(freeze("pod = 'app=web'\nexcept = { command = ['x'] }").unwrap(), ["default/a"]);
    assert!(freeze("pod = 'client'").is_err());
    let error = choose("kind = 'kill-container'\npod = 'a'\ncontainer = 'db'", "", 0).unwrap_err();
    assert!(error.to_string().contains("with a running container \"db\""), "{error}");
}

#[test]
fn a_command_may_print_any_name_or_address() {
    let node = |answer: &str| choose("kind = 'kill'\nnode = { command = ['x'] }", answer, 0);
    let address = Topology::simple("lab", 3, 2).unwrap().nodes[0].address.to_string();
    for (answer, expected) in [
        ("n1\n", "n1"),
        (&address, "n1"),
        ("\n10.0.0.2\r\n6379\n", "n4"),
        ("10.0.0.3:5432", "n5"),
        ("b", "n4"),
        ("c", "n3"),
        ("shop/b", "n5"),
        ("b.db.shop.svc.cluster.local", "n5"),
        ("a.db", "n2"),
    ] {
        assert_eq!(node(answer).unwrap(), [expected], "{answer}");
    }
    for answer in ["", "10.0.0.77", "other/b", "(nil)"] {
        assert!(node(answer).unwrap_err().to_string().contains(&format!("printed {answer:?}")), "{answer}");
    }
    let pod = |answer| choose("kind = 'kill-pod'\npod = { command = ['x'], namespace = 'shop' }", answer, 0);
    assert_eq!(pod("b").unwrap(), ["shop/b"]);
    assert!(pod("n1").unwrap_err().to_string().contains("needs a Pod"));
}
