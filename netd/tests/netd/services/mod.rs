//! Services and host ports, with real packets between network namespaces.

mod custom_dns;
pub(crate) mod dual_stack;
pub(crate) mod fixture;
mod lost_pods;
mod reuse;
mod saved_ruleset;
mod selection;
mod tunnels;

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::sync::Arc;

use serde_json::json;
use trellis_gossip::{Liveness, MemberView, NodeIdentity, View};
use trellis_netd::engine::Event;
use trellis_netd::state::cluster::Kind;
use trellis_netd::subsystems::services::{DNS_SERVER_PORT, open_table};

use self::fixture::*;
use crate::support::{AS_SEEN_OUTSIDE, Netns, OUTSIDE, eventually, node_object, policy_object};

const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 1);

fn every_path_works(test: &str, fast_path: bool) {
    let Some(mut pair) = Pair::new(test) else { return };
    if !fast_path {
        for node in [&mut pair.n1, &mut pair.n2] {
            node.stop();
            node.short_path = false;
            node.start();
        }
    }
    let (n1, n2) = (&pair.n1, &pair.n2);
    let (client, near, far) = (pair.pod(n1, "client"), pair.pod(n1, "near"), pair.pod(n2, "far"));
    let outside = n1.outside();
    let external_ip = Ipv4Addr::new(203, 0, 113, 5);
    pair.service(json!({"externalIPs": [external_ip]}));
    if fast_path {
        for server in [&near, &far] {
            let direct = client.netns.connect_within(LIMIT, server.ip, TARGET_PORT).unwrap();
            eventually("the fast path is on", LIMIT * 4, || {
                let before = n1.forwarded() + n2.forwarded();
                (0..300).for_each(|_| drop(ask(&direct).unwrap()));
                n1.forwarded() + n2.forwarded() - before < 150
            });
        }
    }
    for (server, name, outside_seen_as) in [(&near, "near", OUTSIDE), (&far, "far", n1.address)] {
        pair.endpoints(&[server]);
        for (address, port) in [(VIP, 80), (n1.address, 30080), (external_ip, 80)] {
            expect(&client.netns, address, port, name, client.ip);
        }
        expect(&n1.netns, VIP, 80, name, n1.address);
        expect(&n1.netns, n1.address, 30080, name, n1.address);
        expect(&outside, AS_SEEN_OUTSIDE, 30080, name, outside_seen_as);
        // Enough packets for the fast path to learn the flow, if it wrongly could.
        let (stream, flow) = (client.netns.connect_within(LIMIT, VIP, 80).unwrap(), udp_flow(&client.netns, VIP, 80));
        for _ in 0..200 {
            assert_eq!([ask(&stream).unwrap(), udp(&flow).unwrap()], [0; 2].map(|_| format!("{name} {}", client.ip)));
        }
    }
    expect(&near.netns, n2.address, 30080, "far", near.ip);
    pair.endpoints(&[&near]);
    expect(&client.netns, n2.address, 30080, "near", n2.address);
    expect(&near.netns, VIP, 80, "near", GATEWAY);
    let hairpin = near.netns.connect_within(LIMIT, VIP, 80).unwrap();
    pair.put(Kind::Node, &node_object("n3", "172.30.0.13", "10.244.3.0/24"));
    assert_eq!(ask(&hairpin).unwrap(), format!("near {GATEWAY}"), "survives a rewrite of the masquerade table");
    pair.endpoints(&[&near, &far]);
    assert_eq!(servers(&client.netns, VIP, 80), ["far", "near"]);
    assert_eq!((n1.status().repairs, n2.status().repairs), (0, 0));
}

#[test]
fn every_path_works_with_the_fast_path() {
    every_path_works("every_path_works_with_the_fast_path", true);
}

#[test]
fn every_path_works_without_the_fast_path() {
    every_path_works("every_path_works_without_the_fast_path", false);
}

#[test]
fn a_service_without_endpoints_rejects_and_udp_flows_follow_the_endpoints() {
    let Some(pair) = Pair::new("a_service_without_endpoints_rejects_and_udp_flows_follow_the_endpoints") else {
        return;
    };
    let (client, a, b) = (pair.pod(&pair.n1, "client"), pair.pod(&pair.n1, "a"), pair.pod(&pair.n2, "b"));
    let outside = pair.n1.outside();
    serve_on(&pair.n1.netns, "node", AS_SEEN_OUTSIDE, 30080);
    let early = udp_flow(&outside, AS_SEEN_OUTSIDE, 30080);
    assert!(udp(&early).unwrap().starts_with("node "));
    pair.service(json!({}));
    assert!(is_refused(&client.netns, VIP, 80) && is_refused(&pair.n1.netns, VIP, 80));
    assert!(is_refused(&outside, AS_SEEN_OUTSIDE, 30080));
    let flow = udp_flow(&client.netns, VIP, 80);
    assert_eq!(udp(&flow).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    for (server, name) in [(&a, "a "), (&b, "b ")] {
        pair.endpoints(&[server]);
        assert!(udp(&flow).unwrap().starts_with(name) && udp(&early).unwrap().starts_with(name));
    }
    assert!(is_refused(&client.netns, VIP, 81), "a port that the Service does not have");
    let open = client.netns.connect_within(LIMIT, VIP, 80).unwrap();
    pair.endpoints(&[]);
    assert_eq!(udp(&flow).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    assert!(ask(&open).unwrap().starts_with("b "), "established TCP connections continue");
    pair.endpoints(&[&a]);
    assert!(udp(&early).unwrap().starts_with("a "));
    pair.send(|revision| Event::Removed {
        kind: Kind::Service,
        revision,
        object: service("default", "web", VIP, json!({})),
    });
    assert!(udp(&early).unwrap().starts_with("node "));
}

#[test]
fn session_affinity_holds_until_the_endpoint_goes_or_it_times_out() {
    let Some(pair) = Pair::new("session_affinity_holds_until_the_endpoint_goes_or_it_times_out") else { return };
    let (client, a, b) = (pair.pod(&pair.n1, "client"), pair.pod(&pair.n1, "a"), pair.pod(&pair.n2, "b"));
    let affinity = |seconds: u32| json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": seconds}}});
    pair.service(affinity(600));
    for (server, name) in [(&a, "a"), (&b, "b")] {
        pair.endpoints(&[server]);
        for from in [&client.netns, &pair.n1.netns] {
            assert_eq!(servers(from, VIP, 80), [name]);
        }
        pair.endpoints(&[&a, &b]);
        for from in [&client.netns, &pair.n1.netns] {
            assert_eq!(servers(from, VIP, 80), [name]);
        }
    }
    assert!(nft(&pair.n1, "list ruleset").contains("pick-2-sticky"));
    let entries = || pair.n1.netns.run(|| open_table().unwrap().elements("affinity").unwrap().len());
    assert_eq!(entries(), 2);
    pair.service(json!({}));
    assert_eq!(entries(), 0);
    assert_eq!(servers(&client.netns, VIP, 80), ["a", "b"]);
    pair.service(affinity(2));
    eventually("an entry", LIMIT, || !tcp(&client.netns, VIP, 80).is_empty() && entries() == 1);
    eventually("its expiry", LIMIT, || entries() == 0);
}

#[test]
fn traffic_policies_and_source_ranges() {
    let Some(pair) = Pair::new("traffic_policies_and_source_ranges") else { return };
    let (n1, n2) = (&pair.n1, &pair.n2);
    let (client, near, far) = (pair.pod(n1, "client"), pair.pod(n1, "near"), pair.pod(n2, "far"));
    let outside = n1.outside();
    let local_endpoints = || n1.running.as_ref().unwrap().outputs.health_checks.borrow()["default/web"].local_endpoints;
    let ingress = [AS_SEEN_OUTSIDE, n1.address, n2.address];
    pair.service(json!({"type": "LoadBalancer", "ingress": ingress, "externalTrafficPolicy": "Local",
                        "internalTrafficPolicy": "Local", "healthCheckNodePort": 30999}));
    pair.endpoints(&[&near, &far]);
    eventually("the new address", LIMIT, || outside.connect(AS_SEEN_OUTSIDE, 30080).is_ok());
    assert_eq!(servers(&client.netns, VIP, 80), ["near"]);
    assert_eq!(servers(&outside, AS_SEEN_OUTSIDE, 80), ["near"]);
    expect(&outside, AS_SEEN_OUTSIDE, 30080, "near", OUTSIDE);
    assert_eq!(servers(&client.netns, n2.address, 80), ["far", "near"], "Pods are exempt from the external policy");
    assert_eq!(local_endpoints(), 1);
    pair.endpoints(&[&far]);
    assert!(is_dropped(&client.netns, VIP, 80) && is_dropped(&outside, AS_SEEN_OUTSIDE, 80));
    expect(&n1.netns, n1.address, 30080, "far", n1.address);
    assert_eq!(local_endpoints(), 0);

    let allow = |range: &str| {
        pair.service(json!({"type": "LoadBalancer", "ingress": ingress, "loadBalancerSourceRanges": [range]}));
    };
    allow("198.51.100.0/24");
    expect(&outside, AS_SEEN_OUTSIDE, 80, "far", n1.address);
    assert!(is_dropped(&client.netns, n1.address, 80) && is_dropped(&client.netns, n2.address, 80));
    allow("192.0.2.0/24");
    assert!(is_dropped(&outside, AS_SEEN_OUTSIDE, 80));
    expect(&outside, AS_SEEN_OUTSIDE, 30080, "far", n1.address);
}

#[test]
fn policy_sees_pod_addresses_and_dns_as_a_pod() {
    let Some(pair) = Pair::new("policy_sees_pod_addresses_and_dns_as_a_pod") else { return };
    let (n1, n2) = (&pair.n1, &pair.n2);
    let (client, other, web) = (pair.pod(n1, "client"), pair.pod(n1, "other"), pair.pod(n2, "web"));
    let dns = Ipv4Addr::new(10, 96, 0, 10);
    serve_on(&n1.netns, "dns", GATEWAY, DNS_SERVER_PORT);
    pair.put(Kind::Namespace, &crate::support::namespace_object("kube-system"));
    pair.put(Kind::Service, &service("kube-system", "kube-dns", dns, json!({"ports": [{"port": 53}]})));
    pair.service(json!({}));
    pair.endpoints(&[&web]);
    expect(&client.netns, dns, 53, "dns", client.ip);
    expect(&n1.netns, dns, 53, "dns", n1.address);
    assert!(is_refused(&client.netns, GATEWAY, DNS_SERVER_PORT));

    let policy = |name: &str, spec| pair.put(Kind::NetworkPolicy, &policy_object(name, spec));
    let app = |name: &str| json!({"matchLabels": {"app": name}});
    policy("deny", json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}));
    assert!(is_dropped(&client.netns, dns, 53) && is_dropped(&client.netns, VIP, 80));
    expect(&web.netns, VIP, 80, "web", Ipv4Addr::new(10, 244, 2, 1));
    let to_dns = json!({
        "to": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
                "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}],
        "ports": [{"protocol": "UDP", "port": "dns"}, {"protocol": "TCP", "port": 53}],
    });
    policy(
        "out",
        json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [to_dns, {"to": [{"podSelector": app("web")}]}]}),
    );
    policy("in", json!({"podSelector": app("web"), "ingress": [{"from": [{"podSelector": app("client")}]}]}));
    expect(&client.netns, dns, 53, "dns", client.ip);
    expect(&client.netns, VIP, 80, "web", client.ip);
    assert!(is_dropped(&other.netns, VIP, 80));
}

#[test]
fn host_ports_work_and_nothing_captures_the_clusters_own_ports() {
    let Some(pair) = Pair::new("host_ports_work_and_nothing_captures_the_clusters_own_ports") else { return };
    let (n1, n2) = (&pair.n1, &pair.n2);
    let (outside, web) = (n1.outside(), pair.pod(n1, "web"));
    let reserved = [6443, 2380, 10250, 7946];
    let mut ports = Vec::new();
    for protocol in ["TCP", "UDP"] {
        let port = |host: u16, ip: &str| json!({"containerPort": TARGET_PORT, "protocol": protocol, "hostPort": host, "hostIP": ip});
        ports.extend([port(81, ""), port(82, "172.30.0.11"), port(83, "172.30.0.12")]);
        ports.extend(reserved.map(|reserved| port(reserved, "")));
    }
    let pod = json!({"metadata": {"namespace": "default", "name": "web", "uid": "web"},
                     "spec": {"containers": [{"name": "c", "ports": ports}]}});
    pair.put(Kind::Pod, &incoming(&pod));
    eventually("the new address", LIMIT, || outside.connect(AS_SEEN_OUTSIDE, 81).is_ok());
    expect(&outside, AS_SEEN_OUTSIDE, 81, "web", OUTSIDE);
    expect(&n1.netns, n1.address, 81, "web", n1.address);
    expect(&web.netns, n1.address, 81, "web", GATEWAY);
    expect(&n2.netns, n1.address, 82, "web", n2.address);
    assert!(is_refused(&outside, AS_SEEN_OUTSIDE, 82), "another address than hostIP");
    assert!(is_refused(&n1.netns, n2.address, 83), "a hostIP of another node");

    pair.endpoints(&[&web]);
    for port in reserved {
        serve(&n1.netns, "node", port);
        let ports = json!([{"name": "tcp", "port": port}, {"name": "udp", "protocol": "UDP", "port": port}]);
        pair.service(
            json!({"type": "LoadBalancer", "ports": ports, "externalIPs": [n1.address], "ingress": [n1.address]}),
        );
        expect(&n2.netns, n1.address, port, "node", n2.address);
        expect(&n1.netns, n1.address, port, "node", n1.address);
        expect(&n2.netns, VIP, port, "web", n2.address);
    }
    n1.detach("web");
    assert!(is_refused(&outside, AS_SEEN_OUTSIDE, 81));
}

fn view_with_n2(liveness: Liveness) -> Event {
    let identity = NodeIdentity {
        name: "n2".into(),
        address: "172.30.0.12:7946".parse().unwrap(),
        pod_cidr: None,
        version: String::new(),
        epoch: 1,
        api_addresses: Vec::new(),
    };
    Event::View(Arc::new(View { members: vec![MemberView { identity, liveness, incarnation: 1 }], healthy: true }))
}

#[test]
fn services_follow_gossip_and_survive_drift_and_restarts_without_a_control_plane() {
    let Some(mut pair) = Pair::new("services_follow_gossip_and_survive_drift_and_restarts_without_a_control_plane")
    else {
        return;
    };
    let (client, near, far) = (pair.pod(&pair.n1, "client"), pair.pod(&pair.n1, "near"), pair.pod(&pair.n2, "far"));
    pair.service(json!({}));
    pair.endpoints(&[&near, &far]);
    let table = |node: &Netns| node.run(|| open_table().unwrap().read().unwrap());
    let intact = table(&pair.n1.netns);
    for damage in [
        "delete table ip trellis-services",
        "flush map ip trellis-services endpoints",
        "insert rule ip trellis-services prerouting accept",
        "add chain ip trellis-services output { policy drop; }",
        "add element ip trellis-services frontends { 10.96.9.9 . tcp . 80 : drop }",
    ] {
        let repairs = pair.n1.status().repairs;
        nft(&pair.n1, damage);
        eventually(damage, LIMIT, || pair.n1.status().repairs > repairs && table(&pair.n1.netns) == intact);
    }
    // A reboot leaves only the saved state.
    pair.n1.stop();
    nft(&pair.n1, "flush ruleset");
    pair.n1.start();
    pair.n1.status();
    assert_eq!(servers(&client.netns, VIP, 80), ["far", "near"]);
    for (liveness, expected) in [(Liveness::Dead, &["near"][..]), (Liveness::Alive, &["far", "near"][..])] {
        pair.n1.send(view_with_n2(liveness));
        pair.send(|revision| Event::Bookmark { revision });
        assert_eq!(servers(&client.netns, VIP, 80), expected);
    }
}

#[test]
fn thousands_of_services_are_written_and_read_back() {
    let Some(pair) = Pair::new("thousands_of_services_are_written_and_read_back") else { return };
    let web = pair.pod(&pair.n2, "web");
    let address = |n: u32| Ipv4Addr::from(0x0a60_0100 + n);
    let ports = json!({"ports": [{"name": "tcp", "port": 80}]});
    let services = (0..2000).map(|n| service("default", &format!("s{n}"), address(n), ports.clone()));
    let slices = (0..2000).map(|n| slice(&format!("s{n}"), vec![json!({"addresses": [web.ip]})]));
    let objects = [(Kind::Service, services.collect()), (Kind::EndpointSlice, slices.collect())];
    pair.send(|revision| Event::Listed { revision, objects: objects.clone().into() });
    for n in [0, 999, 1999] {
        assert_eq!(tcp(&pair.n1.netns, address(n), 80), format!("web {}", pair.n1.address));
    }
    let elements = || pair.n1.netns.run(|| open_table().unwrap().read().unwrap().unwrap().elements.len());
    eventually("two elements per Service", LIMIT, || elements() == 4000);
    pair.send(|revision| Event::Listed { revision, objects: [(Kind::Service, Vec::new())].into() });
    assert_eq!((elements(), pair.n1.status().repairs), (0, 0));
}
