#![allow(clippy::unwrap_used, missing_docs)]

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};
use trellis_model::dual_stack::IpFamily;
use trellis_model::{AnyObject, Resource};

use super::backends::Group;
use super::slices::{MANAGED_BY, SERVICE_NAME};
use super::{endpoints, selection};
use crate::controllers::pods;
use crate::reconcile::{ObjectKey, PodSummary, controller_ref};
use crate::simulation::{Sim, World, deployment, object, rounds};

fn service(name: &str, spec: Value) -> AnyObject {
    object(
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "default", "name": name}, "spec": spec}),
    )
}

fn web_service() -> AnyObject {
    service("web", json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]}))
}

/// A Pod of `web` on n0; `spec` adds to or replaces fields.
fn web_pod(name: &str, spec: Value) -> AnyObject {
    let mut all = json!({"nodeName": "n0", "containers": [{"name": "c", "image": "web"}]});
    all.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    let metadata = json!({"namespace": "default", "name": name, "labels": {"app": "web"}});
    object(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": all}))
}

fn key(kind: Resource, name: &str) -> ObjectKey {
    ObjectKey::new(kind, "default", name)
}

fn slices(sim: &Sim, service: &str) -> Vec<EndpointSlice> {
    let mut all = sim.list::<EndpointSlice>();
    all.retain(|slice| slice.metadata.labels.as_ref().unwrap()[SERVICE_NAME] == service);
    all
}

/// The endpoints of `web` by Pod name. Fails if one is listed twice.
fn by_pod(sim: &Sim) -> BTreeMap<String, Endpoint> {
    let mut all = BTreeMap::new();
    for endpoint in slices(sim, "web").into_iter().flat_map(|slice| slice.endpoints.unwrap()) {
        let name = endpoint.target_ref.clone().unwrap().name.unwrap();
        assert_eq!(all.insert(name, endpoint), None);
    }
    all
}

/// The Pods in the Endpoints of `web`: ready, and not ready.
fn listed(sim: &Sim) -> [BTreeSet<String>; 2] {
    let subsets = sim.find::<Endpoints>("default", "web").unwrap().subsets.unwrap_or_default();
    [true, false].map(|ready| {
        let lists =
            subsets.iter().filter_map(|s| if ready { s.addresses.clone() } else { s.not_ready_addresses.clone() });
        lists.flatten().map(|address| address.target_ref.unwrap().name.unwrap()).collect()
    })
}

fn names(list: &[&str]) -> BTreeSet<String> {
    list.iter().map(ToString::to_string).collect()
}

#[test]
fn conditions_follow_the_pods() {
    let mut sim = Sim::with_nodes(1);
    sim.create(web_service());
    sim.settle();
    let [placeholder] = &slices(&sim, "web")[..] else { panic!("one slice") };
    assert!(placeholder.endpoints.as_ref().unwrap().is_empty() && placeholder.ports.is_none());

    for name in ["ready", "unready", "terminating", "finished", "no-ip", "loopback"] {
        sim.create(web_pod(name, json!({})));
    }
    for name in ["ready", "unready", "terminating", "finished"] {
        sim.agent(&key(Resource::Pod, name));
    }
    sim.report(&key(Resource::Pod, "unready"), "Pending", |_| {});
    sim.report(&key(Resource::Pod, "finished"), "Succeeded", |_| {});
    sim.report(&key(Resource::Pod, "loopback"), "Running", |pod| {
        pod.status.as_mut().unwrap().pod_ip = Some("127.0.0.1".into())
    });
    let now = sim.now.time();
    sim.update::<Pod>("default", "terminating", |pod| {
        pod.metadata.deletion_timestamp = Some(now);
        pod.metadata.deletion_grace_period_seconds = Some(30);
    });
    sim.settle();
    let conditions = |sim: &Sim| {
        let flags = |c: EndpointConditions| [c.ready, c.serving, c.terminating].map(|flag| u8::from(flag.unwrap()));
        json!(by_pod(sim).into_iter().map(|(name, e)| (name, flags(e.conditions.unwrap()))).collect::<BTreeMap<_, _>>())
    };
    assert_eq!(conditions(&sim), json!({"ready": [1, 1, 0], "unready": [0, 0, 0], "terminating": [0, 1, 1]}));
    assert_eq!(listed(&sim), [names(&["ready"]), names(&["unready"])]);
    assert_eq!(slices(&sim, "web")[0].metadata.uid, placeholder.metadata.uid, "the placeholder is reused");

    sim.update::<Service>("default", "web", |s| s.spec.as_mut().unwrap().publish_not_ready_addresses = Some(true));
    sim.settle();
    assert_eq!(conditions(&sim), json!({"ready": [1, 1, 0], "unready": [1, 0, 0], "terminating": [1, 1, 1]}));
    assert_eq!(listed(&sim), [names(&["ready", "terminating", "unready"]), names(&[])]);
}

#[test]
fn named_ports_are_resolved_for_each_pod() {
    let mut sim = Sim::with_nodes(1);
    sim.create(service("web", json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]})));
    let container = |port: u16, protocol: &str| json!({"name": "p", "image": "web", "ports": [{"name": "http", "containerPort": port, "protocol": protocol}]});
    let mut sidecar = container(9090, "TCP");
    sidecar["restartPolicy"] = json!("Always");
    sim.create(web_pod("main", json!({"containers": [container(8080, "TCP")]})));
    sim.create(web_pod("sidecar", json!({"initContainers": [sidecar]})));
    sim.create(web_pod("udp", json!({"containers": [container(8080, "UDP")]})));
    sim.converge();
    let port_of = |slice: EndpointSlice| {
        (
            slice.endpoints.as_ref().unwrap()[0].target_ref.clone().unwrap().name.unwrap(),
            slice.ports.and_then(|ports| ports[0].port),
        )
    };
    let ports: BTreeMap<_, _> = slices(&sim, "web").into_iter().map(port_of).collect();
    assert_eq!(json!(ports), json!({"main": 8080, "sidecar": 9090, "udp": null}));
    assert_eq!(listed(&sim)[0], names(&["main", "sidecar"]));
}

#[test]
fn a_headless_service_lists_hostnames_nodes_and_zones() {
    let mut sim = Sim::with_nodes(1);
    sim.create(service("web", json!({"selector": {"app": "web"}, "clusterIP": "None"})));
    sim.create(web_pod("a", json!({"hostname": "first", "subdomain": "web"})));
    sim.create(web_pod("b", json!({"hostname": "second", "subdomain": "other"})));
    sim.run();
    sim.update::<Node>("", "n0", |node| {
        node.metadata.labels.get_or_insert_default().insert("topology.kubernetes.io/zone".into(), "z1".into());
    });
    sim.converge();
    let all = by_pod(&sim);
    assert_eq!(json!([all["a"].hostname, all["a"].node_name, all["a"].zone]), json!(["first", "n0", "z1"]));
    assert_eq!(all["b"].hostname, None);
    assert!(slices(&sim, "web")[0].metadata.labels.as_ref().unwrap().contains_key("service.kubernetes.io/headless"));
    assert_eq!(listed(&sim)[0], names(&["a", "b"]));
}

#[test]
fn pods_of_a_lost_node_leave_at_once_and_return_with_it() {
    let mut sim = Sim::with_nodes(3);
    sim.create(service(
        "web",
        json!({"selector": {"app": "web"}, "ports": [{"port": 80}], "publishNotReadyAddresses": true}),
    ));
    sim.create(web_pod("a", json!({"tolerations": [{"operator": "Exists"}]})));
    sim.create(web_pod("b", json!({"nodeName": "n1"})));
    sim.run();
    sim.kill_node("n0");
    sim.settle();
    assert_eq!((sim.pods().len(), by_pod(&sim).into_keys().collect()), (2, names(&["b"])));
    assert_eq!(listed(&sim), [names(&["b"]), names(&[])]);
    sim.revive_node("n0");
    sim.run();
    assert_eq!(by_pod(&sim).len(), 2);
}

#[test]
fn slices_hold_a_hundred_endpoints_and_one_pod_rewrites_one() {
    let mut sim = Sim::with_nodes(1);
    for i in 0..250 {
        sim.create(web_pod(&format!("p{i}"), json!({})));
        sim.agent(&key(Resource::Pod, &format!("p{i}")));
    }
    sim.create(web_service());
    sim.settle();
    let mut before = slices(&sim, "web");
    let mut step = |sim: &mut Sim| {
        sim.settle();
        let after = slices(sim, "web");
        let rewritten = after.iter().filter(|slice| !before.contains(slice)).count();
        let mut sizes: Vec<usize> = after.iter().map(|slice| slice.endpoints.as_ref().unwrap().len()).collect();
        sizes.sort_unstable();
        before = after;
        (rewritten, sizes)
    };
    assert_eq!(step(&mut sim), (0, vec![50, 100, 100]));
    let add = |sim: &mut Sim, name: &str| {
        sim.create(web_pod(name, json!({})));
        sim.agent(&key(Resource::Pod, name));
    };
    add(&mut sim, "new");
    assert_eq!(step(&mut sim), (1, vec![51, 100, 100]));
    let full = slices(&sim, "web").into_iter().find(|slice| slice.endpoints.as_ref().unwrap().len() == 100).unwrap();
    let member = |i: usize| {
        key(Resource::Pod, full.endpoints.as_ref().unwrap()[i].target_ref.as_ref().unwrap().name.as_ref().unwrap())
    };
    sim.report(&member(0), "Pending", |_| {});
    assert_eq!(step(&mut sim), (1, vec![51, 100, 100]));
    sim.delete(&member(1));
    add(&mut sim, "replacement");
    assert_eq!(step(&mut sim), (1, vec![51, 100, 100]), "a replacement goes to the slice that changes anyway");
    assert_eq!(by_pod(&sim).len(), 251);
}

#[test]
fn edits_are_reverted_and_a_deleted_service_takes_its_dependents_along() {
    let mut sim = Sim::with_nodes(1);
    sim.create(web_service());
    sim.create(web_pod("a", json!({})));
    sim.apply(
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "endpoints": [],
        "metadata": {"namespace": "default", "name": "custom", "labels": {SERVICE_NAME: "web", MANAGED_BY: "user"}}}),
    );
    let owner = controller_ref(Resource::Service, &sim.find::<Service>("default", "web").unwrap().metadata);
    sim.apply(json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": "default", "name": "owned", "ownerReferences": [owner]}}));
    sim.run();
    let name = slices(&sim, "web").pop().unwrap().metadata.name.unwrap();
    sim.update::<EndpointSlice>("default", &name, |slice| slice.endpoints = Some(Vec::new()));
    sim.delete(&key(Resource::Endpoints, "web"));
    sim.settle();
    assert_eq!((by_pod(&sim).len(), listed(&sim)[0].len()), (1, 1));
    sim.delete(&key(Resource::Service, "web"));
    sim.converge();
    assert_eq!(slices(&sim, "web").into_iter().filter_map(|s| s.metadata.name).collect::<Vec<_>>(), ["custom"]);
    assert!(sim.find::<Endpoints>("default", "web").is_none() && sim.find::<ConfigMap>("default", "owned").is_none());
}

#[test]
fn endpoints_of_a_selectorless_service_are_mirrored() {
    let mut sim = Sim::with_nodes(0);
    sim.apply(json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"namespace": "default", "name": "db"},
        "subsets": [{"addresses": [{"ip": "192.0.2.1", "hostname": "primary"}, {"ip": "2001:db8::1"}],
            "notReadyAddresses": [{"ip": "192.0.2.2"}], "ports": [{"port": 5432}]}]}));
    sim.settle();
    assert!(slices(&sim, "db").is_empty(), "there is no Service yet");
    sim.create(service("db", json!({"ports": [{"port": 5432}]})));
    sim.converge();
    let mirrored: BTreeMap<_, _> = slices(&sim, "db").into_iter().map(|s| (s.address_type.clone(), s)).collect();
    assert_eq!(json!(mirrored["IPv4"].ports), json!([{"name": "", "port": 5432, "protocol": "TCP"}]));
    let expected = json!([{"addresses": ["192.0.2.1"], "conditions": {"ready": true}, "hostname": "primary"},
        {"addresses": ["192.0.2.2"], "conditions": {"ready": false}}]);
    assert_eq!((json!(mirrored["IPv4"].endpoints), mirrored["IPv6"].endpoints.as_ref().unwrap().len()), (expected, 1));

    for (skip, count) in [("true", 0), ("false", 2)] {
        let labels = [("endpointslice.kubernetes.io/skip-mirror".to_owned(), skip.to_owned())];
        sim.update::<Endpoints>("default", "db", |source| source.metadata.labels = Some(labels.into()));
        sim.settle();
        assert_eq!(slices(&sim, "db").len(), count);
    }
    sim.delete(&key(Resource::Service, "db"));
    sim.converge();
    assert!(slices(&sim, "db").is_empty() && sim.find::<Endpoints>("default", "db").is_none());
}

#[test]
fn the_api_servers_slice_is_named_kubernetes_once_that_name_is_free() {
    let names = |sim: &Sim| -> Vec<String> {
        slices(sim, "kubernetes").into_iter().filter_map(|slice| slice.metadata.name).collect()
    };
    let mut sim = Sim::with_nodes(0);
    let metadata = json!({"namespace": "default", "name": "kubernetes", "labels": {SERVICE_NAME: "kubernetes"}});
    sim.apply(json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
        "addressType": "IPv4", "endpoints": []}));
    sim.apply(json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata,
        "subsets": [{"addresses": [{"ip": "192.0.2.1"}], "ports": [{"port": 6443}]}]}));
    sim.create(service("kubernetes", json!({"ports": [{"port": 443}]})));
    sim.converge();
    assert_eq!(names(&sim).len(), 2, "the user's slice stays, and the mirror has a generated name as in 0.5.0");

    for case in ["renamed", "created again"] {
        sim.delete(&key(Resource::EndpointSlice, "kubernetes"));
        sim.converge();
        assert_eq!(names(&sim), ["kubernetes"], "{case}");
        assert_eq!(slices(&sim, "kubernetes")[0].endpoints.as_ref().unwrap()[0].addresses, ["192.0.2.1"], "{case}");
    }
}

#[test]
fn endpoints_are_truncated_with_ready_addresses_first() {
    let endpoint = |i: usize| Endpoint {
        addresses: vec![format!("10.0.{}.{}", i / 256, i % 256)],
        conditions: Some(EndpointConditions { ready: Some(i >= 300), ..Default::default() }),
        ..Endpoint::default()
    };
    let group = Group { address_type: IpFamily::V4, ports: Vec::new(), endpoints: (0..1200).map(endpoint).collect() };
    let (subsets, truncated) = endpoints::subsets(&[group]);
    let sizes = [&subsets[0].addresses, &subsets[0].not_ready_addresses].map(|list| list.as_ref().unwrap().len());
    assert_eq!((sizes, truncated), ([900, 100], true));
}

#[test]
fn the_indexes_agree_with_a_scan() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut random = |count: usize| -> Vec<(&str, BTreeMap<&str, String>)> {
        let one = |_| {
            let values = ["a", "b", "c", "d"].map(|key| (key, rng.random_range(0..4_u8)));
            let labels = values.into_iter().filter(|(_, v)| *v < 2).map(|(key, v)| (key, v.to_string())).collect();
            (if rng.random() { "x" } else { "y" }, labels)
        };
        (0..count).map(one).collect()
    };
    let (services, all_pods) = (random(60), random(60));
    let mut world = World::new();
    let mut expected = BTreeSet::new();
    for (i, (namespace, labels)) in all_pods.iter().enumerate() {
        let metadata = json!({"namespace": namespace, "name": i.to_string(), "labels": labels});
        world.create(object(
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": {"podIP": "10.0.0.1"}}),
        ));
    }
    for (s, (namespace, selector)) in services.iter().enumerate() {
        let metadata = json!({"namespace": namespace, "name": s.to_string()});
        world.create(object(
            json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"selector": selector}}),
        ));
        for (p, (pod_namespace, labels)) in all_pods.iter().enumerate() {
            if namespace == pod_namespace
                && !selector.is_empty()
                && selector.iter().all(|(k, v)| labels.get(k) == Some(v))
            {
                expected.insert((s.to_string(), p.to_string()));
            }
        }
    }
    let cache = &world.cache;
    let (mut from_pods, mut from_services) = (BTreeSet::new(), BTreeSet::new());
    for pod in cache.all::<PodSummary>() {
        from_pods
            .extend(selection::services_of(pod, cache).iter().map(|s| (s.name.to_string(), pod.name().to_owned())));
    }
    for s in cache.all::<Service>() {
        from_services
            .extend(selection::pods_of(s, cache).iter().map(|pod| (s.name().to_owned(), pod.name().to_owned())));
    }
    assert!(expected.len() > 50);
    assert_eq!((&from_pods, &from_services), (&expected, &expected));
}

#[test]
fn the_dns_service_is_created_and_recreated() {
    let mut sim = Sim::new();
    sim.settle();
    let first = sim.find::<Service>("kube-system", "kube-dns").unwrap();
    let spec = first.spec.unwrap();
    let ports: Vec<_> = spec.ports.iter().flatten().map(|p| json!([p.name, p.port, p.protocol])).collect();
    assert_eq!(ports, [json!(["dns", 53, "UDP"]), json!(["dns-tcp", 53, "TCP"])]);
    assert_eq!((spec.selector, json!(first.metadata.labels)), (None, json!({"k8s-app": "kube-dns"})));
    sim.delete(&ObjectKey::new(Resource::Service, "kube-system", "kube-dns"));
    sim.converge();
    let second = sim.find::<Service>("kube-system", "kube-dns").unwrap();
    assert_ne!(second.metadata.uid, first.metadata.uid);
    assert_eq!(json!([spec.cluster_ip, second.spec.unwrap().cluster_ip]), json!(["10.96.0.10", "10.96.0.10"]));
}

#[test]
fn endpoints_converge_through_rollouts_failures_and_lost_leaders() {
    for seed in 0..rounds(2, 15) {
        let mut sim = Sim::with_nodes(3);
        sim.create(deployment("web", 4, "1m"));
        sim.create(web_service());
        let mut step = 0;
        sim.chaos(seed, 400, |sim| {
            step += 1;
            match step {
                100 => sim.update::<Deployment>("default", "web", |d| {
                    d.spec.template.spec.as_mut().unwrap().containers[0].image = Some("v2".into());
                }),
                200 => {
                    sim.delete(&key(Resource::Service, "web"));
                    sim.create(service("web", json!({"selector": {"app": "web"}, "ports": [{"port": 81}]})));
                }
                300 => sim.kill_node("n2"),
                _ => drop(by_pod(sim)),
            }
        });
        sim.converge();
        let ready: BTreeSet<String> =
            sim.pods().into_iter().filter(pods::ready).filter_map(|p| p.metadata.name).collect();
        assert_eq!((ready.len(), &by_pod(&sim).into_keys().collect()), (4, &ready));
        assert_eq!(listed(&sim), [ready, names(&[])]);
        let [slice] = &slices(&sim, "web")[..] else { panic!("one slice") };
        assert_eq!(slice.ports.as_ref().unwrap()[0].port, Some(81));
    }
}
