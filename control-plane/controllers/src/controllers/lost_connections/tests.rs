#![allow(clippy::unwrap_used)]

use std::net::Ipv4Addr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use trellis_model::capabilities::Capabilities;

use super::*;
use crate::simulation::{Sim, node, rounds};

/// n1 runs the Deployment `web` and the StatefulSet `db`, with the host ports 8080 and 5432.
fn cluster() -> Sim {
    let mut sim = Sim::new().with_live_nodes();
    add_node(&mut sim, "n1");
    for (kind, name, port) in [("Deployment", "web", 8080), ("StatefulSet", "db", 5432)] {
        let ports = json!([{"containerPort": 80, "hostPort": port}]);
        run(&mut sim, kind, name, &json!({"containers": [{"name": "c", "image": "v1", "ports": ports}]}));
    }
    sim
}

fn add_node(sim: &mut Sim, name: &str) {
    sim.create(node(name, "4", "8Gi"));
    let features = Capabilities::supported().names();
    sim.update("", name, |node: &mut Node| node.status.as_mut().unwrap().declared_features = Some(features));
}

fn run(sim: &mut Sim, kind: &str, name: &str, pod: &Value) {
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
    sim.apply(json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"namespace": "default", "name": name},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": template}}));
    sim.run();
}

fn kill_n1(sim: &mut Sim) {
    ["n2", "n3"].into_iter().for_each(|name| add_node(sim, name));
    sim.run();
    sim.kill_node("n1");
}

/// Not `converge`, because each new leader repeats the Event of the waiting StatefulSet.
fn wait(sim: &mut Sim) {
    for _ in 0..3 {
        sim.run();
        sim.pass(Duration::from_secs(1));
    }
    sim.run();
}

fn published(sim: &Sim) -> Option<LostPods> {
    LostPods::of(&sim.get_node("n1").metadata)
}

#[test]
fn a_stateful_pod_is_awaited_until_it_is_removed() {
    for seed in 0..rounds(2, 6) {
        let mut sim = cluster();
        let db: Ipv4Addr = sim.find::<Pod>("default", "db-0").unwrap().status.unwrap().pod_ip.unwrap().parse().unwrap();
        assert_eq!(published(&sim), None);
        kill_n1(&mut sim);
        sim.chaos(seed, 60, |sim| assert!(published(sim).is_none_or(|lost| lost.awaited.contains(&db))));
        wait(&mut sim);
        let lost = published(&sim).unwrap();
        assert_eq!((lost.awaited, lost.awaited_host_ports), ([db].into(), [5432].into()));

        sim.delete(&ObjectKey::new(Resource::Pod, "default", "db-0"));
        sim.restart_leader();
        wait(&mut sim);
        let lost = published(&sim).unwrap();
        assert!(lost.awaited.is_empty() && lost.awaited_host_ports.is_empty(), "{lost:?}");
        assert_eq!(lost.host_ports, [5432, 8080].into());

        sim.revive_node("n1");
        wait(&mut sim);
        assert_eq!(published(&sim), None);
    }
}

#[test]
fn a_host_network_pod_has_the_ports_of_its_services_but_never_the_clusters_own() {
    let mut sim = cluster();
    run(&mut sim, "Deployment", "edge", &json!({"hostNetwork": true, "containers": [{"name": "c", "image": "v1"}]}));
    for (name, app, port) in [("a", "edge", 9000), ("b", "edge", 6443), ("c", "web", 22)] {
        sim.apply(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "default", "name": name},
            "spec": {"clusterIP": "None", "selector": {"app": app}, "ports": [{"port": port}]}}));
    }
    kill_n1(&mut sim);
    wait(&mut sim);
    assert_eq!(published(&sim).unwrap().host_ports, [5432, 8080, 9000].into());
}

#[test]
fn it_needs_the_setting() {
    let mut sim = cluster();
    kill_n1(&mut sim);
    wait(&mut sim);
    assert!(published(&sim).is_some());
    sim.set(RESET_LOST_CONNECTIONS.name, "false");
    wait(&mut sim);
    assert_eq!(published(&sim), None);
}
