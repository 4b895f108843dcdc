#![allow(clippy::unwrap_used)]
use super::*;
use serde_json::json;
use trellis_gossip::{MemberView, NodeIdentity};

fn node(name: &str, cidr: &str, ip: &str, ready: &str) -> Incoming {
    let json = json!({
        "apiVersion": "v1", "kind": "Node", "metadata": {"name": name},
        "spec": {"podCIDR": cidr, "podCIDRs": [cidr]},
        "status": {
            "addresses": [{"type": "Hostname", "address": name}, {"type": "InternalIP", "address": ip}],
            "conditions": [{"type": "Ready", "status": ready}],
        },
    });
    Incoming { namespace: String::new(), name: name.into(), json: serde_json::to_vec(&json).unwrap() }
}

fn member(name: &str, cidr: &str, ip: &str, liveness: Liveness) -> MemberView {
    MemberView {
        identity: NodeIdentity {
            name: name.into(),
            address: format!("{ip}:7946").parse().unwrap(),
            pod_cidr: Some(cidr.parse().unwrap()),
            version: String::new(),
            epoch: 1,
            api_addresses: Vec::new(),
        },
        liveness,
        incarnation: 1,
    }
}

fn routes(cluster: &Cluster, members: Vec<MemberView>, fresh: bool) -> Vec<String> {
    let view = View { members, healthy: true };
    cluster
        .node_routes_of::<Ipv4Addr>("n1", &view, fresh)
        .into_iter()
        .map(|(cidr, hop)| match hop {
            Hop::Node(ip) => format!("{cidr} via {ip}"),
            Hop::Services => format!("{cidr} services"),
            Hop::Nowhere => format!("{cidr} unreachable"),
            Hop::Tunnel { index, .. } => format!("{cidr} dev {index}"),
            Hop::Interface(name) => format!("{cidr} dev {name}"),
        })
        .collect()
}

fn two_nodes() -> Cluster {
    let mut cluster = Cluster::default();
    let objects =
        [node("n1", "10.244.1.0/24", "172.30.0.11", "True"), node("n2", "10.244.2.0/24", "172.30.0.12", "True")];
    assert!(cluster.reset(Kind::Node, 5, &objects).is_empty());
    cluster
}

#[test]
fn gossip_takes_no_route_away_while_a_monitor_grace_period_is_set() {
    let mut cluster = two_nodes();
    let mut route_with = |name: &str, annotations: serde_json::Value| {
        let json =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "annotations": annotations}});
        let namespace = Incoming { namespace: String::new(), name: name.into(), json: json.to_string().into_bytes() };
        cluster.upsert(Kind::Namespace, &namespace).unwrap();
        routes(&cluster, vec![member("n2", "10.244.2.0/24", "172.30.0.12", Liveness::Dead)], false).remove(0)
    };
    let set = json!({trellis_model::node_loss::MONITOR_GRACE_PERIOD: "50s"});
    assert_eq!(route_with("default", set.clone()), "10.244.2.0/24 unreachable");
    assert_eq!(route_with("kube-system", set), "10.244.2.0/24 via 172.30.0.12");
    assert_eq!(route_with("default", json!({})), "10.244.2.0/24 via 172.30.0.12");
    assert_eq!(route_with("kube-system", json!({})), "10.244.2.0/24 unreachable");
}

#[test]
fn a_nodes_own_grace_period_keeps_its_route() {
    let mut cluster = two_nodes();
    for (period, route) in [("30s", "10.244.2.0/24 via 172.30.0.12"), ("0s", "10.244.2.0/24 unreachable")] {
        let mut annotated = node("n2", "10.244.2.0/24", "172.30.0.12", "True");
        let mut json: serde_json::Value = serde_json::from_slice(&annotated.json).unwrap();
        json["metadata"]["annotations"] = json!({trellis_model::node_loss::MONITOR_GRACE_PERIOD: period});
        annotated.json = json.to_string().into_bytes();
        cluster.upsert(Kind::Node, &annotated).unwrap();
        let dead = vec![member("n2", "10.244.2.0/24", "172.30.0.12", Liveness::Dead)];
        assert_eq!(routes(&cluster, dead, false)[0], route);
    }
}

#[test]
fn a_node_that_missed_a_restore_has_no_route_although_it_is_alive() {
    let (mut cluster, mut tainted) = (two_nodes(), node("n2", "10.244.2.0/24", "172.30.0.12", "True"));
    let mut json: serde_json::Value = serde_json::from_slice(&tainted.json).unwrap();
    json["spec"]["taints"] = json!([{"key": trellis_model::backup::MISSED_RESTORE, "effect": "NoSchedule"}]);
    tainted.json = json.to_string().into_bytes();
    cluster.upsert(Kind::Node, &tainted).unwrap();
    for is_fresh in [false, true] {
        let alive = member("n2", "10.244.2.0/24", "172.30.0.12", Liveness::Alive);
        assert_eq!(routes(&cluster, vec![alive], is_fresh), ["10.244.2.0/24 unreachable"]);
    }
}

#[test]
fn routes_follow_api_and_liveness() {
    let cluster = two_nodes();
    let alive = || member("n2", "10.244.2.0/24", "172.30.0.12", Liveness::Alive);
    let dead = || member("n2", "10.244.2.0/24", "172.30.0.12", Liveness::Dead);
    assert_eq!(routes(&cluster, vec![], true), ["10.244.2.0/24 via 172.30.0.12"]);
    assert_eq!(routes(&cluster, vec![alive()], true), ["10.244.2.0/24 via 172.30.0.12"]);
    assert_eq!(
        routes(&cluster, vec![dead()], true),
        ["10.244.2.0/24 via 172.30.0.12"],
        "dead by gossip, alive by lease: netd may be restarting"
    );
    assert_eq!(routes(&cluster, vec![dead()], false), ["10.244.2.0/24 unreachable"], "gossip alone decides");
    let mut unready = two_nodes();
    unready.upsert(Kind::Node, &node("n2", "10.244.2.0/24", "172.30.0.12", "Unknown")).unwrap();
    assert_eq!(routes(&unready, vec![dead()], true), ["10.244.2.0/24 unreachable"]);
    assert_eq!(routes(&unready, vec![alive()], true), ["10.244.2.0/24 via 172.30.0.12"]);
    let mut without_netd = two_nodes();
    without_netd.upsert(Kind::Node, &node("n2", "10.244.2.0/24", "172.30.0.12", "False")).unwrap();
    assert_eq!(routes(&without_netd, vec![dead()], true), ["10.244.2.0/24 via 172.30.0.12"], "its Pods run on");
    assert_eq!(routes(&without_netd, vec![dead()], false), ["10.244.2.0/24 unreachable"]);
}

#[test]
fn gossip_never_contradicts_the_api() {
    let cluster = two_nodes();
    let liar = member("n2", "10.244.9.0/24", "172.30.0.99", Liveness::Alive);
    assert_eq!(routes(&cluster, vec![liar], false), ["10.244.2.0/24 via 172.30.0.12"]);
    let thief = member("n9", "10.244.2.0/25", "172.30.0.99", Liveness::Alive);
    assert_eq!(routes(&cluster, vec![thief], false), ["10.244.2.0/24 via 172.30.0.12"]);
    let of_us = member("n9", "10.244.1.0/24", "172.30.0.99", Liveness::Alive);
    assert_eq!(routes(&cluster, vec![of_us], false), ["10.244.2.0/24 via 172.30.0.12"]);
    // Who is no Node has no route, whatever network it claims and whatever it calls itself.
    for cidr in ["10.244.3.0/24", "192.168.1.0/24", "8.8.8.8/32", "0.0.0.0/0", "172.30.0.0/25"] {
        for name in ["n3", "zz"] {
            let claimant = member(name, cidr, "172.30.0.13", Liveness::Alive);
            assert_eq!(routes(&cluster, vec![claimant], false), ["10.244.2.0/24 via 172.30.0.12"], "{cidr}");
        }
    }
    // The positive control: the API shows it.
    let mut known = two_nodes();
    known.upsert(Kind::Node, &node("n3", "10.244.3.0/24", "172.30.0.13", "True")).unwrap();
    assert_eq!(routes(&known, vec![], false), ["10.244.2.0/24 via 172.30.0.12", "10.244.3.0/24 via 172.30.0.13"]);
}

#[test]
fn only_what_is_new_is_stored_again() {
    let mut cluster = two_nodes();
    let mut before = cluster.changes();
    let mut changes = |cluster: &Cluster| std::mem::replace(&mut before, cluster.changes()) != cluster.changes();
    cluster.upsert(Kind::Node, &node("n2", "10.244.2.0/24", "172.30.0.12", "True")).unwrap();
    cluster.seen(77);
    assert!(!changes(&cluster), "a heartbeat, a bookmark");
    cluster.upsert(Kind::Node, &node("n2", "10.244.2.0/24", "172.30.0.12", "Unknown")).unwrap();
    assert!(changes(&cluster));
    cluster.remove(Kind::Node, &node("n2", "10.244.2.0/24", "172.30.0.12", "False")).unwrap();
    assert!(changes(&cluster));
}

#[test]
fn nothing_is_known_before_every_kind_is_listed() {
    let mut cluster = two_nodes();
    cluster.seen(7);
    assert!(!cluster.is_complete());
    assert_eq!(cluster.revision(), 0, "what was never listed cannot be known by what comes after");
    for kind in [Kind::Namespace, Kind::NetworkPolicy, Kind::Pod] {
        assert!(cluster.reset(kind, 9, &[]).is_empty());
    }
    assert!(cluster.is_complete());
    assert_eq!(cluster.revision(), 7, "the Nodes are known up to there");
    cluster.seen(40);
    assert_eq!(cluster.revision(), 40);
    cluster.seen(12);
    assert_eq!(cluster.revision(), 40, "never back");
}

#[test]
fn a_list_of_a_restored_cluster_begins_lower_and_is_gone_on_from() {
    let mut cluster = two_nodes();
    for kind in Kind::REQUIRED {
        cluster.reset(kind, 5000, &[]);
    }
    assert_eq!(cluster.revision(), 5000);
    for kind in Kind::REQUIRED {
        cluster.reset(kind, 40, &[]);
    }
    assert_eq!(cluster.revision(), 40);
    cluster.seen(41);
    assert_eq!(cluster.revision(), 41);
}

#[test]
fn survives_the_disk() {
    let mut cluster = two_nodes();
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "deny", "namespace": "default"},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress"]},
    });
    let object =
        Incoming { namespace: "default".into(), name: "deny".into(), json: serde_json::to_vec(&policy).unwrap() };
    cluster.upsert(Kind::NetworkPolicy, &object).unwrap();
    let mut read: Cluster = serde_json::from_str(&serde_json::to_string(&cluster).unwrap()).unwrap();
    assert!(read.restored().is_empty());
    assert_eq!(read.policies(), cluster.policies());
    assert_eq!(read.nodes, cluster.nodes);
    assert!(!read.is_complete());
    for kind in Kind::REQUIRED {
        read.reset(kind, 9, &[]);
    }
    assert!(read.is_complete());
    assert_eq!(read.revision(), 9);
}

#[test]
fn a_list_with_a_policy_that_is_not_understood_opens_no_pods() {
    let mut cluster = two_nodes();
    let policy = |name: &str, spec: serde_json::Value| Incoming {
        namespace: "default".into(),
        name: name.into(),
        json: serde_json::to_vec(&json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"name": name, "namespace": "default"}, "spec": spec,
        }))
        .unwrap(),
    };
    let deny = json!({"podSelector": {}, "policyTypes": ["Ingress"]});
    let of_tomorrow = policy("deny", json!({"podSelector": {"matchExpressions": [{"key": "a", "operator": "New"}]}}));
    let objects = [policy("deny", deny.clone()), policy("gone", deny)];
    assert!(cluster.reset(Kind::NetworkPolicy, 5, &objects).is_empty());
    assert_eq!(cluster.policies().len(), 2);
    let before = cluster.policies()[0].clone();
    assert_eq!(cluster.reset(Kind::NetworkPolicy, 6, &[of_tomorrow]).len(), 1);
    assert_eq!(cluster.policies(), [before]);
}

#[test]
fn a_new_pods_address_is_announced_to_the_nodes_that_admit_it() {
    let object = |name: &str, spec: serde_json::Value, status: serde_json::Value| {
        let metadata = json!({"namespace": "default", "name": name, "uid": name, "labels": {"app": name}});
        let json = serde_json::to_vec(&json!({"metadata": metadata, "spec": spec, "status": status})).unwrap();
        Incoming { namespace: "default".into(), name: name.into(), json }
    };
    let pod = |name, node: &str, status| object(name, json!({"nodeName": node, "containers": []}), status);
    let app = |name: &str| json!({"matchLabels": {"app": name}});
    let mut cluster = two_nodes();
    for (name, node) in [("client", "n1"), ("other", "n1"), ("web", "n2")] {
        cluster.upsert(Kind::Pod, &pod(name, node, json!({}))).unwrap();
    }
    let spec = json!({"podSelector": app("web"), "ingress": [{"from": [{"podSelector": app("client")}]}]});
    cluster.upsert(Kind::NetworkPolicy, &object("allow", spec, json!({}))).unwrap();
    let [n1, n2, address, foreign]: [Ipv4Addr; 4] =
        ["172.30.0.11", "172.30.0.12", "10.244.1.5", "10.244.2.5"].map(|ip| ip.parse().unwrap());
    assert_eq!(cluster.nodes_admitting("client", "n1", &View::default()), [n2]);
    assert!(cluster.nodes_admitting("other", "n1", &View::default()).is_empty());

    assert!(!cluster.announce("client", foreign, n2), "not that node's Pod");
    assert!(!cluster.announce("client", foreign, n1), "not that node's address");
    assert!(!cluster.announce("unknown", address, n1));
    let inputs = cluster.policy_inputs();
    assert!(cluster.announce("client", address, n1) && cluster.policy_inputs() != inputs);
    let known = |cluster: &Cluster| cluster.shown_addresses().map(|(_, ip)| ip.to_string()).collect::<Vec<_>>();
    cluster.upsert(Kind::Pod, &pod("client", "n1", json!({"phase": "Pending"}))).unwrap();
    assert_eq!(known(&cluster), ["10.244.1.5"]);
    cluster.upsert(Kind::Pod, &pod("client", "n1", json!({"podIP": "10.244.1.6"}))).unwrap();
    assert!(!cluster.announce("client", address, n1), "the API takes precedence");
    assert_eq!(known(&cluster), ["10.244.1.6"]);
}

#[test]
fn only_a_pod_on_the_host_network_claims_the_gossip_port() {
    for (host_network, port, expected) in [(true, 7946, Some("n1")), (false, 7946, None), (true, 7472, None)] {
        let pod = json!({"metadata": {}, "spec": {"nodeName": "n1", "hostNetwork": host_network,
                "containers": [{"name": "speaker", "ports": [{"containerPort": port, "protocol": "UDP"}]}]}});
        assert_eq!(gossip_port_claim(&serde_json::from_value(pod).unwrap()), expected);
    }
}
