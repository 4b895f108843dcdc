#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};

use proptest::prelude::*;
use serde_json::{Value, json};

use super::frontends::{self, Action, Claim, Exposure, Frontend, Target, Topology};
use super::planner::{Owner, Planner};
use super::*;
use crate::kernel::table::{Set, Snapshot, Update};
use crate::state::catalog::Catalog;

const KEY: &str = "default/web";

fn set_service(catalog: &mut Catalog, key: &str, ip: &str) -> bool {
    let service = json!({"spec": {"clusterIP": ip, "ports": [{"port": 80}]}});
    catalog.set_service(key, Some(&serde_json::from_value(service).unwrap()))
}

fn set_slice(catalog: &mut Catalog, service: &str, endpoints: &[Value]) -> bool {
    let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": service}}, "addressType": "IPv4",
                       "ports": [{"port": 8080}], "endpoints": endpoints});
    catalog.set_slice("default/slice", Some(&serde_json::from_value(slice).unwrap()))
}

fn endpoint(n: u8) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 244, 0, n), 8080)
}

#[test]
fn the_catalog_reports_only_real_changes_and_survives_a_restart() {
    let mut catalog = Catalog::default();
    assert!(set_service(&mut catalog, KEY, "10.96.0.9") && set_slice(&mut catalog, "web", &[]));
    assert_eq!(Vec::from_iter(catalog.take_changed()), [KEY]);
    assert!(!set_service(&mut catalog, KEY, "10.96.0.9") && !set_slice(&mut catalog, "web", &[]));
    assert!(catalog.take_changed().is_empty());
    let mut catalog: Catalog = serde_json::from_str(&serde_json::to_string(&catalog).unwrap()).unwrap();
    catalog.restored();
    assert_eq!(Vec::from_iter(catalog.take_changed()), [KEY]);
    assert!(set_slice(&mut catalog, "db", &[]), "the slice moves to another Service");
    assert_eq!(Vec::from_iter(catalog.take_changed()), ["default/db", KEY]);
    assert_eq!((catalog.slices(KEY).count(), catalog.slices("default/db").count()), (0, 1));
    for (key, ip) in [("a/a", "10.96.0.14"), ("a/b", "10.97.255.255"), ("a/c", "10.97.0.1"), ("a/d", "10.98.4.4")] {
        set_service(&mut catalog, key, ip);
    }
    let ranges = |catalog: &Catalog| catalog.cluster_ip_ranges().iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(ranges(&catalog), ["10.96.0.8/29", "10.97.0.0/16", "10.98.4.4/32"]);
    catalog.retain_services(&BTreeSet::from([KEY.into()]));
    assert_eq!(ranges(&catalog), ["10.96.0.9/32"]);
}

#[test]
fn exactly_the_virtual_ips_that_no_node_has_are_closed() {
    let mut catalog: Catalog = Catalog::default();
    for host in [7, 8, 9, 10, 11, 12, 13, 14] {
        let assigned = json!({"type": trellis_model::virtual_ip::ASSIGNED, "status": "True", "reason": "Assigned",
            "message": format!("192.0.2.{host}"), "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let service = json!({"spec": {}, "status": {"conditions": [assigned]}});
        catalog.set_service(&format!("default/s{host}"), Some(&serde_json::from_value(service).unwrap()));
    }
    let mut catalog: Catalog = serde_json::from_str(&serde_json::to_string(&catalog).unwrap()).unwrap();
    catalog.restored();
    let topology = Topology {
        name: "n1".into(),
        pod_cidr: "10.244.1.0/24".parse().unwrap(),
        gateway: Ipv4Addr::new(10, 244, 1, 1),
        addresses: BTreeSet::new(),
        peers: BTreeSet::from([Ipv4Addr::new(192, 0, 2, 13)]),
        dead: BTreeMap::new(),
        avoided: Vec::new(),
    };
    let ranges: Vec<_> = frontends::virtual_ip_ranges(&catalog, &topology).iter().map(ToString::to_string).collect();
    assert_eq!(ranges, ["192.0.2.7/32", "192.0.2.8/30", "192.0.2.12/32", "192.0.2.14/32"]);
}

#[test]
fn an_external_ip_is_not_served_while_it_is_a_virtual_ip() {
    let topology = Topology {
        name: "n1".into(),
        pod_cidr: "10.244.1.0/24".parse().unwrap(),
        gateway: Ipv4Addr::new(10, 244, 1, 1),
        addresses: BTreeSet::new(),
        peers: BTreeSet::new(),
        dead: BTreeMap::new(),
        avoided: Vec::new(),
    };
    let mut catalog = Catalog::default();
    let spec = json!({"clusterIP": "10.96.0.9", "externalIPs": ["192.0.2.7", "192.0.2.8"], "ports": [{"port": 443}]});
    catalog.set_service(KEY, Some(&serde_json::from_value(json!({"spec": spec})).unwrap()));
    catalog.take_changed();
    for owner in ["shop/web", trellis_model::virtual_ip::API_SERVICE] {
        for (taken, expected) in [(Some(7), vec![9, 8]), (Some(8), vec![9, 7]), (None, vec![9, 7, 8])] {
            let service = taken.map(|host| {
                let assigned = json!({"type": trellis_model::virtual_ip::ASSIGNED, "status": "True", "reason": "Assigned",
                    "message": format!("192.0.2.{host}"), "lastTransitionTime": "2026-01-01T00:00:00Z"});
                serde_json::from_value(json!({"spec": {}, "status": {"conditions": [assigned]}})).unwrap()
            });
            catalog.set_service(owner, service.as_ref());
            assert!(catalog.take_changed().contains(KEY));
            let claims = frontends::of_service(KEY, &catalog, &topology);
            assert_eq!(claims.iter().map(|claim| claim.frontend.address.octets()[3]).collect::<Vec<_>>(), expected);
        }
    }
}

#[test]
fn a_node_that_the_built_in_load_balancer_lists_serves_it_on_each_ipv6_address() {
    let [fixed, global, peer] = ["fd00::1", "2001:db8::1", "2001:db8::2"].map(|ip| ip.parse::<Ipv6Addr>().unwrap());
    let topology: Topology<Ipv6Addr> = Topology {
        name: "n1".into(),
        pod_cidr: "fd42::af4:100/120".parse().unwrap(),
        gateway: "fd42::af4:101".parse().unwrap(),
        addresses: BTreeSet::from([fixed, global]),
        peers: BTreeSet::from([peer]),
        dead: BTreeMap::new(),
        avoided: Vec::new(),
    };
    let served = |listed: Ipv6Addr, assigned: Option<&str>| {
        let condition = assigned.map(|ports| {
            json!({"type": "trellis.dev/LoadBalancerPortsAssigned", "status": "True", "reason": "Assigned",
                   "message": ports, "lastTransitionTime": "2026-01-01T00:00:00Z"})
        });
        let spec = json!({"type": "LoadBalancer", "clusterIP": "fd43::9", "clusterIPs": ["fd43::9"],
                          "ports": [{"port": 80}], "loadBalancerSourceRanges": ["fd00::/64"]});
        let status = json!({"conditions": Vec::from_iter(condition), "loadBalancer": {"ingress": [{"ip": listed}]}});
        let mut catalog = Catalog::<Ipv6Addr>::default();
        catalog.set_service(KEY, Some(&serde_json::from_value(json!({"spec": spec, "status": status})).unwrap()));
        let mut claims = frontends::of_service(KEY, &catalog, &topology);
        claims.retain(|claim| claim.rank.0 != Exposure::ClusterIp);
        assert!(claims.iter().all(|claim| claim.target.source_ranges.is_some()));
        Vec::from_iter(claims.iter().map(|claim| claim.frontend.address))
    };
    assert_eq!(served(global, Some("80/TCP")), [global, fixed]);
    assert_eq!(served(global, None), [global], "another controller's address");
    assert!(served(global, Some("81/TCP")).is_empty(), "another Service's port");
    assert!(served(peer, Some("80/TCP")).is_empty(), "the node is excluded");
}

#[test]
fn new_source_ranges_keep_the_endpoints_of_open_udp_flows() {
    let mut planner = Planner::default();
    let mut open = claim(99, (Exposure::LoadBalancer, 0), [1]);
    open.frontend.protocol = UDP;
    open.target.serving.insert(endpoint(1));
    for ranges in [None, Some(Vec::new())] {
        open.target.source_ranges = ranges;
        planner.set_claims(&owner(1), vec![open.clone()]);
        assert_ne!(planner.take_update(), Update::default());
        assert!(planner.take_drained().is_empty() && planner.is_serving(open.frontend, endpoint(1)));
    }
}

#[test]
fn endpoints_are_preferred_by_readiness_and_by_the_liveness_of_their_node() {
    let topology = Topology {
        name: "n1".into(),
        pod_cidr: "10.244.1.0/24".parse().unwrap(),
        gateway: Ipv4Addr::new(10, 244, 1, 1),
        addresses: BTreeSet::new(),
        peers: BTreeSet::new(),
        dead: BTreeMap::from([("dead".into(), false), ("restarting".into(), true)]),
        avoided: [1, 3].map(|n| (*endpoint(n).ip()).into()).into(),
    };
    // Node, ready, serving, terminating; from the most to the least preferred.
    let states = [
        ("n2", true, true, false),
        ("avoided", true, true, false),
        ("n2", false, true, true),
        ("avoided", false, true, true),
        ("restarting", true, true, false),
        ("dead", true, true, false),
        ("n2", false, false, true),
        ("n2", false, false, false),
    ];
    let endpoints: Vec<Value> = (0..)
        .zip(states)
        .map(|(n, (node, ready, serving, terminating))| {
            json!({"addresses": [endpoint(n).ip()], "nodeName": node,
                   "conditions": {"ready": ready, "serving": serving, "terminating": terminating}})
        })
        .collect();
    let mut catalog = Catalog::default();
    set_service(&mut catalog, KEY, "10.96.0.9");
    for first in 0..6 {
        set_slice(&mut catalog, "web", &endpoints[usize::from(first)..]);
        let expected = if first < 5 { Action::Forward(vec![endpoint(first)]) } else { Action::Reject };
        assert_eq!(frontends::of_service(KEY, &catalog, &topology)[0].target.any, Some(expected));
    }
}

fn claim(port: u16, rank: (Exposure, i64), endpoints: impl IntoIterator<Item = u8>) -> Claim {
    let endpoints: Vec<_> = endpoints.into_iter().map(endpoint).collect();
    let action = if endpoints.is_empty() { Action::Reject } else { Action::Forward(endpoints) };
    let frontend = Frontend { address: Ipv4Addr::new(10, 96, 0, 9), protocol: TCP, port };
    Claim { frontend, rank, target: Target { any: Some(action), ..Target::default() } }
}

fn owner(n: impl ToString) -> Owner {
    Owner::Service(n.to_string())
}

#[test]
fn an_update_is_proportional_to_the_change() {
    let mut planner = Planner::default();
    let rank = (Exposure::ClusterIp, 0);
    (0..100).for_each(|n| planner.set_claims(&owner(n), vec![claim(n, rank, 0..100)]));
    planner.take_update();
    let mut cost = |endpoints: std::ops::Range<u8>| {
        planner.set_claims(&owner(7), vec![claim(7, rank, endpoints)]);
        let update = planner.take_update();
        (update.remove.len(), update.add.len())
    };
    assert_eq!(cost(0..100), (0, 0));
    assert_eq!(cost(1..101), (1, 1), "a replacement takes the free slot");
    assert_eq!(cost(2..101), (3, 2), "the last endpoint fills the gap, and the frontend gets another chain");
    assert_eq!(cost(1..101), (1, 2));
}

#[test]
fn a_contested_frontend_goes_to_the_cluster_ip_and_then_to_the_older_service() {
    let mut planner = Planner::default();
    let ranks = [(Exposure::ClusterIp, 9), (Exposure::LoadBalancer, 1), (Exposure::LoadBalancer, 2)];
    (0..3).rev().for_each(|n: u8| planner.set_claims(&owner(9 - n), vec![claim(80, ranks[usize::from(n)], [n])]));
    for n in 0..3 {
        planner.take_update();
        assert_eq!(planner.endpoints(claim(80, ranks[0], []).frontend, false), Some(&[endpoint(n)][..]));
        planner.set_claims(&owner(9 - n), Vec::new());
    }
}

/// Applies an update as strictly as the kernel does.
fn apply(table: &mut Snapshot, update: Update) {
    table.chains.extend(update.write_chains.iter().map(|chain| (chain.name.clone(), (chain.hook, chain.tags()))));
    assert!(update.remove.iter().all(|element| table.elements.remove(element)));
    for element in update.add {
        assert!(!table.elements.iter().any(|other| (&other.set, &other.key) == (&element.set, &element.key)));
        table.elements.insert(element);
    }
    assert!(update.delete_chains.iter().all(|name| table.chains.remove(name).is_some()));
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default()
    })]

    #[test]
    fn incremental_updates_add_up_to_the_whole_table(
        changes in prop::collection::vec(
            (0..4_i64, prop::option::of(0..3_u16), prop::collection::btree_set(0..6_u8, 0..5), any::<[bool; 4]>()),
            1..30,
        )
    ) {
        let mut planner = Planner::default();
        let sets = ruleset::sets::<Ipv4Addr>().iter().map(Set::summary).collect();
        let mut table = Snapshot { well_formed: true, sets, ..Snapshot::default() };
        for (n, port, endpoints, [sticky, internal, restricted, commit]) in changes {
            let mut claims = Vec::from_iter(port.map(|port| claim(port, (Exposure::ExternalIp, n), endpoints)));
            for Claim { target, .. } in &mut claims {
                target.affinity_seconds = sticky.then_some(60);
                target.internal = target.any.clone().filter(|_| internal);
                target.source_ranges = restricted.then(Vec::new);
            }
            planner.set_claims(&owner(n), claims);
            if commit {
                apply(&mut table, planner.take_update());
                prop_assert_eq!(planner.repair(Some(&table)), Update::default());
            }
        }
    }
}

#[test]
fn the_health_check_port_reports_local_endpoints() {
    let port = trellis_test_support::ports::reserve().unwrap().port();
    let (checks, receiver) = tokio::sync::watch::channel(HealthChecks::new());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.spawn(serve_health_checks(receiver));
    let get = || -> std::io::Result<String> {
        let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: node\r\n\r\n")?;
        stream.read_to_string(&mut response).map(|_| response)
    };
    let wait_until = |condition: &dyn Fn() -> bool| {
        let deadline = Instant::now() + Duration::from_secs(15);
        while !condition() {
            assert!(Instant::now() < deadline, "{:?}", get());
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    for (local_endpoints, status) in [(2, "HTTP/1.1 200"), (0, "HTTP/1.1 503")] {
        checks.send_replace(HealthChecks::from([(KEY.into(), HealthCheck { port, local_endpoints })]));
        let count = format!("\"localEndpoints\":{local_endpoints}");
        wait_until(&|| get().is_ok_and(|response| response.starts_with(status) && response.contains(&count)));
    }
    checks.send_replace(HealthChecks::new());
    wait_until(&|| get().is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused));
}
