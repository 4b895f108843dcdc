#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Endpoints, Namespace, Node, Pod, PodIP, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use serde_json::{Value, json};
use trellis_model::dual_stack::{Ranges, node_pod_range};
use trellis_model::service::cluster_ips;

use super::slices::SERVICE_NAME;
use crate::simulation::Sim;

const RANGES: &str = "fd42::/96,fd43::/112";

fn declare(sim: &mut Sim, name: &str, features: &[&str]) {
    let features = features.iter().map(ToString::to_string).collect();
    sim.update::<Node>("", name, |node| node.status.as_mut().unwrap().declared_features = Some(features));
}

/// n0 and n1 support IPv6, and n2 does not. All have an IPv6 address.
fn cluster() -> Sim {
    let mut sim = Sim::with_nodes(3);
    sim.apply(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kube-system"}}));
    for i in 0..3 {
        let addresses = [format!("192.0.2.{i}"), format!("2001:db8::1{i}")];
        let addresses = json!(addresses.map(|address| json!({"type": "InternalIP", "address": address})));
        sim.update::<Node>("", &format!("n{i}"), |node| {
            node.status.as_mut().unwrap().addresses = serde_json::from_value(addresses).unwrap();
        });
    }
    declare(&mut sim, "n0", &["IPv6"]);
    declare(&mut sim, "n1", &["IPv6"]);
    sim.converge();
    sim.set("ipv6", RANGES);
    sim.restart_leader();
    sim.converge();
    sim
}

fn add_service(sim: &mut Sim, name: &str, mut spec: Value) {
    spec["selector"] = json!({"app": "web"});
    spec["ports"] = json!([{"port": 80}]);
    let metadata = json!({"namespace": "default", "name": name});
    sim.apply(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}));
    sim.converge();
}

fn add_pod(sim: &mut Sim, name: &str, node: &str, ipv6: Option<&str>) {
    let metadata = json!({"namespace": "default", "name": name, "labels": {"app": "web"}});
    let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "web"}]});
    sim.apply(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}));
    sim.converge();
    sim.update::<Pod>("default", name, |pod| {
        let addresses = pod.status.as_mut().unwrap().pod_ips.as_mut().unwrap();
        addresses.extend(ipv6.map(|ip| PodIP { ip: ip.to_owned() }));
    });
    sim.converge();
}

/// The Pods in the slices of the Service `web`, by address type.
fn slices(sim: &Sim) -> Value {
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for slice in sim.list::<EndpointSlice>() {
        if slice.metadata.labels.as_ref().unwrap()[SERVICE_NAME] == "web" {
            let pods = slice.endpoints.unwrap().into_iter().map(|endpoint| endpoint.target_ref.unwrap().name.unwrap());
            found.entry(slice.address_type).or_default().extend(pods);
        }
    }
    json!(found)
}

fn ingress(sim: &Sim, name: &str) -> Vec<String> {
    let status = sim.find::<Service>("default", name).unwrap().status.unwrap();
    status.load_balancer.unwrap().ingress.into_iter().flatten().map(|entry| entry.ip.unwrap()).collect()
}

#[test]
fn a_node_has_the_matching_ipv6_range_while_it_has_the_capability() {
    let mut sim = cluster();
    let ranges: Ranges = RANGES.parse().unwrap();
    let has_range = |sim: &Sim| {
        ["n0", "n1", "n2"].map(|name| {
            let node = sim.find::<Node>("", name).unwrap();
            let ipv4 = node.spec.as_ref().unwrap().pod_cidr.as_ref().unwrap().parse().unwrap();
            node_pod_range(&node).inspect(|range| assert_eq!(*range, ranges.pod_range(ipv4))).is_some()
        })
    };
    assert_eq!(has_range(&sim), [true, true, false]);
    assert_eq!(Ranges::of(&sim.find::<Namespace>("", "kube-system").unwrap().metadata), Some(ranges));
    declare(&mut sim, "n1", &[]);
    declare(&mut sim, "n2", &["IPv6"]);
    sim.converge();
    assert_eq!(has_range(&sim), [true, false, true]);
}

#[test]
fn a_new_node_gets_no_cidr_until_its_families_are_known() {
    let mut sim = cluster();
    let count = |sim: &Sim, name| sim.get_node(name).spec.and_then(|spec| spec.pod_cidrs).unwrap_or_default().len();
    let counts = |sim: &Sim| ["new", "old", "absent"].map(|name| count(sim, name));
    for name in ["new", "old", "absent"] {
        sim.apply(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}}));
    }
    for name in ["new", "old"] {
        sim.update::<Node>("", name, |node| node.status.get_or_insert_default().node_info = Some(Default::default()));
    }
    sim.settle();
    assert_eq!(counts(&sim), [0, 0, 0]);
    declare(&mut sim, "new", &["IPv6"]);
    sim.settle();
    assert_eq!(counts(&sim), [2, 0, 0]);
    sim.catch_up();
    for _ in 0..31 {
        sim.pass(Duration::from_secs(1));
        sim.settle();
    }
    assert_eq!(counts(&sim), [2, 1, 0]);
}

#[test]
fn a_lost_nodes_pods_leave_the_slices_of_both_families() {
    let mut sim = cluster();
    add_service(&mut sim, "web", json!({"ipFamilyPolicy": "RequireDualStack"}));
    add_pod(&mut sim, "kept", "n0", Some("fd42::af4:2"));
    add_pod(&mut sim, "lost", "n1", Some("fd42::af4:102"));
    assert_eq!(slices(&sim), json!({"IPv4": ["kept", "lost"], "IPv6": ["kept", "lost"]}));
    sim.kill_node("n1");
    for _ in 0..60 {
        sim.pass(Duration::from_secs(1));
        sim.settle();
    }
    assert_eq!(slices(&sim), json!({"IPv4": ["kept"], "IPv6": ["kept"]}));
}

#[test]
fn slices_follow_the_services_families_and_the_pods_real_addresses() {
    let mut sim = cluster();
    add_service(&mut sim, "web", json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6"]}));
    add_pod(&mut sim, "early", "n0", None);
    add_pod(&mut sim, "mapped", "n0", Some("::ffff:10.0.0.1"));
    assert_eq!(slices(&sim), json!({"IPv4": ["early", "mapped"], "IPv6": []}));
    add_pod(&mut sim, "late", "n1", Some("fd42::af4:102"));
    assert_eq!(slices(&sim), json!({"IPv4": ["early", "late", "mapped"], "IPv6": ["late"]}));
    let endpoints = json!(sim.find::<Endpoints>("default", "web").unwrap().subsets);
    assert_eq!(endpoints[0]["addresses"].as_array().unwrap().len(), 1);
    assert_eq!(endpoints[0]["addresses"][0]["ip"], "fd42::af4:102");

    declare(&mut sim, "n1", &[]);
    sim.converge();
    assert_eq!(slices(&sim), json!({"IPv4": ["early", "late", "mapped"], "IPv6": []}));
    declare(&mut sim, "n1", &["IPv6"]);
    sim.update::<Service>("default", "web", |service| {
        let spec = service.spec.as_mut().unwrap();
        spec.ip_family_policy = Some("SingleStack".into());
        spec.ip_families.as_mut().unwrap().truncate(1);
        spec.cluster_ips.as_mut().unwrap().truncate(1);
    });
    sim.converge();
    assert_eq!(slices(&sim), json!({"IPv6": ["late"]}));
}

#[test]
fn a_load_balancer_has_the_nodes_addresses_in_each_of_its_families() {
    let mut sim = cluster();
    add_service(&mut sim, "web", json!({"type": "LoadBalancer", "ipFamilyPolicy": "PreferDualStack"}));
    assert_eq!(ingress(&sim, "web"), ["192.0.2.0", "192.0.2.1", "192.0.2.2", "2001:db8::10", "2001:db8::11"]);

    add_pod(&mut sim, "early", "n0", None);
    add_pod(&mut sim, "late", "n1", Some("fd42::af4:102"));
    sim.update::<Service>("default", "web", |service| {
        service.spec.as_mut().unwrap().external_traffic_policy = Some("Local".into());
    });
    sim.update::<Node>("", "n1", |node| {
        node.status.as_mut().unwrap().addresses.as_mut().unwrap()[1].address = "2001:db8:1::11".into();
    });
    sim.converge();
    assert_eq!(ingress(&sim, "web"), ["192.0.2.0", "192.0.2.1", "2001:db8:1::11"]);

    sim.set("load-balancer-pool", "192.0.2.100-192.0.2.101");
    sim.restart_leader();
    sim.converge();
    add_service(&mut sim, "six", json!({"type": "LoadBalancer", "ipFamilies": ["IPv6"]}));
    assert_eq!(ingress(&sim, "web"), ["192.0.2.100"]);
    assert_eq!(ingress(&sim, "six"), ["2001:db8::10", "2001:db8:1::11"]);
}

#[test]
fn both_families_have_their_records_across_leader_changes() {
    for seed in 0..3 {
        let mut sim = cluster();
        sim.apply(json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
            "metadata": {"name": "kubernetes"}, "spec": {"cidrs": ["10.96.0.0/16"]}}));
        add_service(&mut sim, "web", json!({"ipFamilyPolicy": "RequireDualStack"}));
        sim.chaos(seed, 30, |_| {});
        sim.converge();
        let specs: Vec<_> = sim.list::<Service>().into_iter().filter_map(|service| service.spec).collect();
        let used: BTreeSet<String> = specs.iter().flat_map(cluster_ips).map(|ip| ip.to_string()).collect();
        let recorded = sim.list::<IPAddress>().into_iter().filter_map(|address| address.metadata.name);
        assert_eq!(recorded.collect::<BTreeSet<_>>(), used);
        assert!(used.iter().any(|ip| ip.starts_with("fd43::")));
        let default = sim.find::<ServiceCIDR>("", "kubernetes").unwrap();
        assert_eq!(default.spec.unwrap().cidrs.unwrap(), ["10.96.0.0/16", "fd43::/112"]);
    }
}

#[test]
fn a_node_that_cannot_carry_ipv6_gets_it_only_as_a_last_resort() {
    let mut sim = cluster();
    add_service(&mut sim, "web", json!({"type": "LoadBalancer", "ipFamilyPolicy": "RequireDualStack"}));
    add_pod(&mut sim, "a", "n0", Some("fd42::af4:2"));
    add_pod(&mut sim, "b", "n1", Some("fd42::af4:102"));
    let ready_after = |sim: &mut Sim, node: &str, status: &str| {
        sim.update::<Node>("", node, |node| {
            let conditions = node.status.as_mut().unwrap().conditions.get_or_insert_default();
            conditions.retain(|condition| condition.type_ != "IPv6Unavailable");
            conditions.push(serde_json::from_value(json!({"type": "IPv6Unavailable", "status": status})).unwrap());
        });
        sim.converge();
        let mut ready = Vec::new();
        for slice in sim.list::<EndpointSlice>() {
            for endpoint in slice.endpoints.unwrap() {
                if endpoint.conditions.unwrap().ready == Some(true) {
                    ready
                        .extend(endpoint.target_ref.map(|pod| format!("{}/{}", pod.name.unwrap(), slice.address_type)));
                }
            }
        }
        ready.sort();
        ready.join(" ")
    };
    assert_eq!(ready_after(&mut sim, "n1", "True"), "a/IPv4 a/IPv6 b/IPv4");
    assert!(!ingress(&sim, "web").contains(&"2001:db8::11".to_owned()));
    assert_eq!(ready_after(&mut sim, "n0", "True"), "a/IPv4 a/IPv6 b/IPv4 b/IPv6");
    assert_eq!(ready_after(&mut sim, "n1", "False"), "a/IPv4 b/IPv4 b/IPv6");
    assert!(ingress(&sim, "web").contains(&"2001:db8::11".to_owned()));
}

#[test]
fn load_balancers_of_different_families_share_a_port() {
    let mut sim = cluster();
    add_service(&mut sim, "four", json!({"type": "LoadBalancer", "ipFamilies": ["IPv4"]}));
    add_service(&mut sim, "six", json!({"type": "LoadBalancer", "ipFamilies": ["IPv6"]}));
    let spec = json!({"type": "LoadBalancer", "ipFamilyPolicy": "RequireDualStack", "ports": [{"port": 80}]});
    let metadata = json!({"namespace": "default", "name": "third"});
    sim.apply(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}));
    // Not `converge`: each new leader reports the conflict again.
    sim.run();
    assert_eq!(ingress(&sim, "four"), ["192.0.2.0", "192.0.2.1", "192.0.2.2"]);
    assert_eq!(ingress(&sim, "six"), ["2001:db8::10", "2001:db8::11"]);
    assert!(ingress(&sim, "third").is_empty());

    sim.update::<Service>("default", "four", |service| {
        let spec = service.spec.as_mut().unwrap();
        spec.ip_family_policy = Some("RequireDualStack".into());
        spec.ip_families = Some(vec!["IPv4".into(), "IPv6".into()]);
    });
    sim.run();
    assert_eq!(ingress(&sim, "six"), ["2001:db8::10", "2001:db8::11"], "an edit takes no other Service's port");
    assert!(ingress(&sim, "four").is_empty());
}
