#![allow(clippy::unwrap_used)]

use k8s_openapi::api::core::v1::{Event, NodeCondition};
use serde_json::{Value, json};
use trellis_model::Resource;

use super::*;
use crate::controllers::node::AGENT_READY;
use crate::reconcile::Item;
use crate::simulation::{Sim, World, node};

const ALL: [&str; 3] = ["192.0.2.0", "192.0.2.1", "192.0.2.2"];

fn set_address(node: &mut Node, address: &str) {
    let addresses = json!([{"type": "Hostname", "address": "n"}, {"type": "InternalIP", "address": address}]);
    node.status.as_mut().unwrap().addresses = serde_json::from_value(addresses).unwrap();
}

fn cluster() -> Sim {
    let mut sim = Sim::with_nodes(3);
    for (i, address) in ALL.into_iter().enumerate() {
        sim.update::<Node>("", &format!("n{i}"), |node| set_address(node, address));
    }
    sim
}

fn balancer(name: &str, port: u16, extra: Value) -> Value {
    let mut spec = json!({"type": "LoadBalancer", "selector": {"app": name}, "ports": [{"name": "a", "port": port}]});
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "default", "name": name}, "spec": spec})
}

fn pod(app: &str, node: &str, ports: Value) -> Value {
    let metadata = json!({"namespace": "default", "name": format!("{app}-{node}"), "labels": {"app": app}});
    let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "web", "ports": ports}]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}

fn set_ports(sim: &mut Sim, name: &str, ports: &[u16]) {
    let ports: Vec<Value> = ports.iter().map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
    let ports = serde_json::from_value(ports.into()).unwrap();
    sim.update::<Service>("default", name, |service| service.spec.as_mut().unwrap().ports = ports);
}

fn ips(sim: &Sim, name: &str) -> Vec<String> {
    ingress(&sim.find("default", name).unwrap()).iter().filter_map(|entry| entry.ip.clone()).collect()
}

fn assigned(sim: &Sim, name: &str) -> String {
    condition(&sim.find("default", name).unwrap(), PORTS_ASSIGNED).unwrap_or_default().to_owned()
}

fn publish(sim: &mut Sim, name: &str, entries: Value) {
    let balancer = serde_json::from_value(json!({"ingress": entries})).unwrap();
    sim.update::<Service>("default", name, |service| service.status.as_mut().unwrap().load_balancer = balancer);
    sim.run();
}

#[test]
fn a_service_gets_the_live_nodes_addresses_unless_a_port_is_taken() {
    let mut sim = cluster();
    sim.apply(balancer("first", 80, json!({})));
    sim.apply(balancer("second", 80, json!({})));
    sim.apply(balancer("api", 6443, json!({})));
    sim.apply(balancer("foreign", 81, json!({"loadBalancerClass": "example.com/lb"})));
    sim.apply(balancer("plain", 82, json!({"type": "NodePort", "ports": [{"port": 82, "nodePort": 30082}]})));
    sim.apply(balancer("high", 30082, json!({})));
    sim.run();
    assert_eq!(ips(&sim, "first"), ALL);
    assert!(["second", "api", "foreign", "high"].iter().all(|name| ips(&sim, name).is_empty()));
    let messages: Vec<String> = sim.list::<Event>().into_iter().filter_map(|event| event.message).collect();
    for (port, holder) in [(80, "first"), (30082, "plain")] {
        let expected = format!("{port}/TCP of the nodes is used by Service default/{holder}");
        assert!(messages.iter().any(|message| message.contains(&expected)), "{messages:?}");
    }

    sim.kill_node("n1");
    sim.settle();
    assert_eq!(ips(&sim, "first"), [ALL[0], ALL[2]]);
    sim.delete(&ObjectKey::new(Resource::Service, "default", "first"));
    sim.settle();
    assert_eq!(ips(&sim, "second"), [ALL[0], ALL[2]]);
}

#[test]
fn an_edit_never_takes_the_port_of_another_service() {
    for seed in 0..6 {
        let mut sim = cluster();
        sim.apply(balancer("blog", 81, json!({})));
        // Under the Local policy it has the port but, without Pods, no address.
        let policy = if seed % 2 == 0 { "Cluster" } else { "Local" };
        sim.apply(balancer("shop", 80, json!({"externalTrafficPolicy": policy})));
        sim.run();
        set_ports(&mut sim, "blog", &[81, 80, 82]);
        sim.apply(balancer("late", 81, json!({})));
        let owners = |sim: &Sim| ["blog", "shop", "late"].map(|name| assigned(sim, name));
        sim.chaos(seed, 40, |sim| assert_eq!(owners(sim), ["81/TCP", "80/TCP", ""]));
        sim.run();
        assert_eq!(owners(&sim), ["81/TCP", "80/TCP", ""]);
        assert!(ips(&sim, "blog").is_empty(), "its port 80 would lead to the shop");

        sim.update::<Service>("default", "shop", |shop| shop.spec.as_mut().unwrap().type_ = Some("NodePort".into()));
        sim.run();
        assert_eq!(owners(&sim), ["81/TCP, 80/TCP, 82/TCP", "", ""]);
        assert!(!ips(&sim, "blog").is_empty());
    }
}

#[test]
fn a_service_that_an_earlier_release_published_keeps_its_port() {
    let mut sim = cluster();
    sim.apply(balancer("older", 80, json!({})));
    sim.apply(balancer("published", 80, json!({})));
    let status = serde_json::from_value(json!({"loadBalancer": {"ingress": [{"ip": ALL[0]}]}})).unwrap();
    sim.update::<Service>("default", "published", |service| service.status = status);
    sim.run();
    assert_eq!(["older", "published"].map(|name| assigned(&sim, name)), ["", "80/TCP"]);
}

#[test]
fn only_addresses_that_lead_to_the_services_pods_are_listed() {
    let mut sim = cluster();
    sim.apply(balancer("local", 80, json!({"externalTrafficPolicy": "Local"})));
    sim.apply(balancer("web", 81, json!({})));
    sim.run();
    assert!(ips(&sim, "local").is_empty());
    let host_port = |ip: &str| json!([{"containerPort": 8080, "hostPort": 81, "hostIP": ip}]);
    sim.apply(pod("local", "n1", host_port("")));
    sim.apply(pod("web", "n0", host_port("")));
    sim.apply(pod("other", "n2", host_port("127.0.0.1")));
    sim.converge();
    assert_eq!(ips(&sim, "local"), [ALL[1]]);
    assert_eq!(ips(&sim, "web"), [ALL[0], ALL[2]]);
    sim.delete(&ObjectKey::new(Resource::Pod, "default", "local-n1"));
    sim.converge();
    assert!(ips(&sim, "local").is_empty());
    assert_eq!(ips(&sim, "web"), ALL);
}

#[test]
fn a_node_is_listed_for_as_long_as_it_forwards() {
    let condition = |type_: &str, status: &str, reason: &str| NodeCondition {
        type_: type_.into(),
        status: status.into(),
        reason: Some(reason.into()),
        ..NodeCondition::default()
    };
    let ready = |status, reason| condition("Ready", status, reason);
    let unavailable = |reason| vec![ready("True", ""), condition("NetworkUnavailable", "True", reason)];
    // The conditions and the agent's last report; then whether a new and a published Service list the node.
    for (conditions, last_report, expected) in [
        (vec![ready("False", "AgentLeaseExpired")], Some("True"), [true, true]),
        (vec![ready("False", "NetworkNotReady")], None, [false, true]),
        (vec![ready("Unknown", "NodeStatusUnknown")], Some("True"), [false, false]),
        (unavailable("GossipUnreachable"), None, [true, true]),
        (unavailable("NoRouteCreated"), None, [false, false]),
        (unavailable("PodTrafficDropped"), None, [true, true]),
    ] {
        let mut object = node("n0", "4", "8Gi");
        set_address(&mut object, ALL[0]);
        object.status.as_mut().unwrap().conditions = Some(conditions.clone());
        object.metadata.annotations = last_report.map(|status: &str| [(AGENT_READY.into(), status.into())].into());
        let mut world = World::new();
        world.create(object);
        let listed = [json!([]), json!([{"ip": ALL[0]}])].map(|published| {
            let mut service = balancer("web", 80, json!({}));
            service["status"] = json!({"loadBalancer": {"ingress": published}});
            let service = Item { object: serde_json::from_value(service).unwrap(), revision: 1 };
            !nodes::addresses(&service, &world.cache).is_empty()
        });
        assert_eq!(listed, expected, "{conditions:?}");
    }
}

#[test]
fn a_foreign_address_stays_and_frees_the_port_but_a_former_node_address_goes() {
    for foreign in [json!([{"ip": "198.51.100.7", "ipMode": "VIP"}]), json!([{"hostname": "lb.example.com"}])] {
        let mut sim = cluster();
        sim.apply(balancer("first", 80, json!({})));
        sim.apply(balancer("second", 80, json!({})));
        sim.run();
        publish(&mut sim, "first", foreign.clone());
        sim.update::<Node>("", "n2", |node| set_address(node, "192.0.2.9"));
        sim.restart_leader();
        sim.run();
        assert_eq!(json!(ingress(&sim.find("default", "first").unwrap())), foreign);
        assert_eq!(assigned(&sim, "first"), "");
        assert_eq!(ips(&sim, "second"), [ALL[0], ALL[1], "192.0.2.9"]);

        set_ports(&mut sim, "first", &[81]);
        publish(&mut sim, "first", json!([]));
        assert_eq!(ips(&sim, "first"), ips(&sim, "second"));
    }
}

#[test]
fn addresses_that_keep_being_removed_return_with_backoff() {
    let mut sim = cluster();
    sim.apply(balancer("web", 80, json!({})));
    sim.run();
    for restored in [3, 0] {
        publish(&mut sim, "web", json!([]));
        assert_eq!(ips(&sim, "web").len(), restored);
    }
    sim.pass(std::time::Duration::from_secs(1));
    sim.run();
    assert_eq!(ips(&sim, "web"), ALL);
}

#[test]
fn the_setting_withdraws_only_the_built_in_addresses() {
    let mut sim = cluster();
    sim.apply(balancer("web", 80, json!({})));
    sim.run();
    sim.set(BUILTIN_LOAD_BALANCER.name, "false");
    sim.run();
    assert!(ips(&sim, "web").is_empty() && assigned(&sim, "web").is_empty());
    publish(&mut sim, "web", json!([{"ip": ALL[1]}]));
    assert_eq!(ips(&sim, "web"), [ALL[1]]);
    sim.set(BUILTIN_LOAD_BALANCER.name, "true");
    sim.run();
    assert_eq!(ips(&sim, "web"), ALL);
}

fn with_pool(sim: &mut Sim, pool: &str) {
    sim.set("load-balancer-pool", pool);
    sim.restart_leader();
    sim.settle();
}

fn pending_reason(sim: &Sim, name: &str) -> Option<String> {
    virtual_ip::pending(&sim.find("default", name).unwrap()).map(|condition| condition.reason.clone())
}

#[test]
fn virtual_ips_stay_unique_while_leaders_change() {
    let names = ["a", "b", "c", "d"];
    for seed in 0..4 {
        let mut sim = cluster();
        with_pool(&mut sim, "192.0.2.200-192.0.2.202");
        for name in names {
            sim.apply(balancer(name, 443, json!({})));
        }
        let all = |sim: &Sim| {
            let mut all = names.map(|name| ips(sim, name)).concat();
            all.sort();
            all
        };
        sim.chaos(seed, 40, |sim| assert!(all(sim).windows(2).all(|pair| pair[0] != pair[1])));
        sim.converge();
        assert_eq!(all(&sim), ["192.0.2.200", "192.0.2.201", "192.0.2.202"]);
        let (waiting, served): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| ips(&sim, name).is_empty());
        assert_eq!(pending_reason(&sim, waiting[0]).as_deref(), Some(virtual_ip::POOL_EXHAUSTED));
        let freed = ips(&sim, served[0]);
        sim.delete(&ObjectKey::new(Resource::Service, "default", served[0]));
        sim.settle();
        assert_eq!(ips(&sim, waiting[0]), freed);
    }
}

#[test]
fn a_service_keeps_its_addresses_until_it_can_have_the_one_that_it_needs() {
    let mut sim = cluster();
    sim.apply(balancer("any", 80, json!({})));
    sim.apply(balancer("fixed", 81, json!({"loadBalancerIP": "192.0.2.200"})));
    sim.run();
    with_pool(&mut sim, "192.0.2.200");
    assert_eq!(ips(&sim, "fixed"), ["192.0.2.200"]);
    assert_eq!(ips(&sim, "any"), ALL);

    with_pool(&mut sim, "192.0.2.200-192.0.2.201");
    sim.update::<Service>("default", "any", |s| s.spec.as_mut().unwrap().load_balancer_ip = Some("192.0.2.200".into()));
    sim.apply(balancer("outside", 82, json!({"loadBalancerIP": "192.0.2.99"})));
    sim.settle();
    assert_eq!(ips(&sim, "any"), ["192.0.2.201"]);
    assert_eq!(pending_reason(&sim, "outside").as_deref(), Some(virtual_ip::ADDRESS_UNAVAILABLE));

    sim.update::<Service>("default", "fixed", |s| s.spec.as_mut().unwrap().type_ = Some("NodePort".into()));
    sim.settle();
    assert_eq!(ips(&sim, "any"), ["192.0.2.200"]);
}

#[test]
fn other_load_balancers_annotations_request_an_address() {
    let mut sim = cluster();
    with_pool(&mut sim, "192.0.2.200-192.0.2.209");
    for (name, key, value) in [
        ("metallb", "metallb.io/loadBalancerIPs", "2001:db8::1, 192.0.2.205"),
        ("cilium", "lbipam.cilium.io/ips", "192.0.2.206"),
        ("kube-vip", "kube-vip.io/loadbalancerIPs", "192.0.2.207"),
        ("outside", "metallb.universe.tf/loadBalancerIPs", "192.0.2.99"),
        ("invalid", "io.cilium/lb-ipam-ips", "web"),
    ] {
        let mut service = balancer(name, 80, json!({}));
        service["metadata"]["annotations"] = json!({key: value});
        sim.apply(service);
    }
    sim.settle();
    let assigned = ["metallb", "cilium", "kube-vip", "outside", "invalid"].map(|name| ips(&sim, name).concat());
    assert_eq!(assigned, ["192.0.2.205", "192.0.2.206", "192.0.2.207", "", ""]);
    assert_eq!(pending_reason(&sim, "invalid").as_deref(), Some(virtual_ip::ADDRESS_UNAVAILABLE));

    let request = |sim: &mut Sim, address: Option<&str>, reason: Option<&str>| {
        sim.update::<Service>("default", "cilium", |service| {
            service.metadata.annotations = address.map(|text| [("lbipam.cilium.io/ips".into(), text.into())].into());
            for condition in service.status.iter_mut().flat_map(|status| status.conditions.iter_mut().flatten()) {
                if let Some(reason) = reason {
                    condition.reason = reason.into();
                }
            }
        });
        sim.settle();
        ips(sim, "cilium").concat()
    };
    assert_eq!(request(&mut sim, Some("192.0.2.208"), None), "192.0.2.208");
    assert_eq!(request(&mut sim, Some("192.0.2.209"), Some("Assigned")), "192.0.2.208", "as 0.4.0 left it");
    assert_eq!(request(&mut sim, None, None), "192.0.2.208");
    assert_eq!(request(&mut sim, Some("192.0.2.209"), None), "192.0.2.209");
}

const SHARING_KEY: &str = "metallb.io/allow-shared-ip";

fn sharer(name: &str, port: u16, key: &str, extra: Value) -> Value {
    let mut service = balancer(name, port, extra);
    service["metadata"]["annotations"] = json!({SHARING_KEY: key});
    service
}

#[test]
fn services_with_one_key_and_different_ports_share_an_address() {
    let mut sim = cluster();
    with_pool(&mut sim, "192.0.2.200-192.0.2.209");
    let fixed = || json!({"loadBalancerIP": "192.0.2.205"});
    for (name, port, key, extra, expected) in [
        ("a", 53, "home", fixed(), "192.0.2.205"),
        ("b", 80, "home", fixed(), "192.0.2.205"),
        ("c", 53, "home", json!({"ports": [{"port": 53, "protocol": "UDP"}]}), "192.0.2.205"),
        ("same-port", 53, "home", fixed(), ""),
        ("other-key", 81, "work", fixed(), ""),
        ("local", 82, "home", json!({"externalTrafficPolicy": "Local"}), "192.0.2.200"),
    ] {
        sim.apply(sharer(name, port, key, extra));
        sim.settle();
        assert_eq!(ips(&sim, name).concat(), expected, "{name}");
    }
    sim.update::<Service>("default", "b", |service| service.metadata.annotations = None);
    sim.settle();
    assert_eq!(["a", "b", "c"].map(|name| ips(&sim, name).concat()), ["192.0.2.205", "", "192.0.2.205"]);
    sim.delete(&ObjectKey::new(Resource::Service, "default", "a"));
    sim.settle();
    assert_eq!(["same-port", "b", "other-key"].map(|name| ips(&sim, name).concat()), ["192.0.2.205", "", ""]);
}
