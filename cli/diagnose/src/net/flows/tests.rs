#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};
use trellis_model::Typed;
use trellis_model::k8s_openapi::api::networking::v1::NetworkPolicy;

use super::*;
use crate::net::policies::{Direction, Policies};

fn pod(namespace: &str, app: &str, host: u8) -> End {
    let pod = api::FlowPod {
        uid: host.to_string(),
        namespace: namespace.into(),
        name: format!("{app}-{host}"),
        labels: [("app".into(), app.into()), ("pod-template-hash".into(), host.to_string())].into(),
        owner_kind: "Deployment".into(),
        owner_name: app.into(),
        running: true,
        ..Default::default()
    };
    end([10, 244, 1, host], Peer::Pod(Arc::new(pod.into())))
}

fn end(address: [u8; 4], peer: Peer) -> End {
    End { address: address.into(), peer }
}

fn flow(source: &End, destination: &End, port: u16) -> Flow {
    let (source, destination) = (source.clone(), destination.clone());
    Flow {
        source,
        destination,
        protocol: 6,
        port,
        verdict: Verdict::Allowed,
        count: 1,
        age: Duration::ZERO,
        node: "n1".into(),
    }
}

fn policy(namespace: &str, name: &str) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name, "namespace": namespace},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}})
}

fn compiled(manifests: &[Value]) -> Policies {
    let mut policies = Policies::default();
    for manifest in manifests {
        policies.add_policy(&NetworkPolicy::from_manifest(manifest).unwrap()).unwrap();
    }
    for namespace in ["shop", "data", "kube-system"] {
        policies.namespace(namespace);
    }
    policies
}

fn suggested(flows: &[Flow], existing: &[Value]) -> Suggestion {
    let peers = flows.iter().flat_map(|flow| [&flow.source.peer, &flow.destination.peer]);
    let pods = peers.filter_map(|peer| if let Peer::Pod(pod) = peer { Some(Arc::clone(pod)) } else { None }).collect();
    let nodes = vec![FlowNode { address: Ipv4Addr::new(192, 0, 2, 1).into(), ..FlowNode::default() }];
    let observed = Observed { flows: flows.to_vec(), pods, nodes, ..Observed::default() };
    suggest(
        &observed,
        Scope { namespace: None, policies: &compiled(existing), pod_cidr: "10.244.0.0/16".parse().unwrap(), dns: None },
    )
}

#[test]
fn the_rules_of_a_denial_admit_the_flow() {
    let (web, db) = (pod("shop", "web", 2), pod("data", "db", 3));
    let (dns, outside) = (end([10, 96, 0, 10], Peer::ClusterDns), end([203, 0, 113, 1], Peer::External));
    let ping = Flow { protocol: ICMP, ..flow(&web, &db, 0) };
    for (flow, sides) in
        [(flow(&web, &db, 5432), 2), (ping, 2), (flow(&web, &dns, 53), 1), (flow(&outside, &db, 80), 1)]
    {
        let mut manifests = [policy("shop", "a"), policy("data", "b"), policy("data", "c")];
        let found = denials(&flow, &compiled(&manifests));
        assert_eq!(found.len(), sides, "{flow:?}");
        for Denial { direction, policies, rule } in found {
            let (index, names) = if direction == Direction::Egress { (0, "shop/a") } else { (1, "data/b data/c") };
            assert_eq!(policies.join(" "), names);
            manifests[index]["spec"][direction.to_string()] = json!([rule]);
        }
        assert_eq!(denials(&flow, &compiled(&manifests)), []);
    }
}

#[test]
fn suggested_policies_allow_exactly_what_was_observed_also_after_a_rollout() {
    let pods = |first| [pod("shop", "web", first), pod("shop", "db", first + 1), pod("data", "db", first + 2)];
    let (old, new) = (pods(2), pods(12));
    let seen = [(0, 1, 80), (0, 2, 81), (1, 2, 80)];
    let mut flows = seen.map(|(from, to, port)| flow(&old[from], &old[to], port)).to_vec();
    flows.push(Flow { verdict: Verdict::Denied, ..flow(&old[2], &old[0], 80) });
    let policies = compiled(&suggested(&flows, &[]).policies);
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        for port in [80, 81] {
            let expected = if seen.contains(&(from, to, port)) { 0 } else { 2 };
            assert_eq!(denials(&flow(&new[from], &new[to], port), &policies).len(), expected, "{from} {to} {port}");
        }
    }
    let dns = end([10, 96, 0, 10], Peer::ClusterDns);
    assert_eq!(new.map(|pod| denials(&flow(&pod, &dns, 53), &policies).is_empty()), [true, true, false]);
}

#[test]
fn many_outside_clients_open_a_port_to_all_but_pods() {
    let (web, client) = (pod("shop", "web", 2), |host| end([203, 0, 113, host], Peer::External));
    for (clients, is_public) in [(16, false), (17, true)] {
        let flows: Vec<Flow> = (0..clients).map(|host| flow(&client(host), &web, 80)).collect();
        let policies = compiled(&suggested(&flows, &[]).policies);
        let sources = [client(0), client(99), end([192, 0, 2, 1], Peer::Node("n1".into())), pod("shop", "other", 9)];
        let admitted = sources.map(|source| denials(&flow(&source, &web, 80), &policies).is_empty());
        assert_eq!(admitted, [true, is_public, true, false]);
    }
}

#[test]
fn a_flow_without_a_narrow_rule_gets_a_note() {
    let (web, db) = (pod("shop", "web", 2), pod("data", "db", 3));
    for (flow, reason) in [
        (flow(&web, &db, 0), "every port"),
        (flow(&web, &db, 80), "forbid"),
        (flow(&end([10, 244, 2, 2], Peer::UnknownPod), &web, 80), "not known"),
    ] {
        let Suggestion { policies, notes } = suggested(&[flow], &[policy("data", "deny")]);
        assert!(policies.is_empty() && notes.iter().any(|note| note.contains(reason)), "{policies:?} {notes:?}");
    }
}

#[test]
fn a_rule_for_nodes_warns_of_node_ports_and_of_unlisted_nodes() {
    let (web, node) = (pod("shop", "web", 2), end([192, 0, 2, 1], Peer::Node("n1".into())));
    let warned = |suggestion: Suggestion| {
        ["any Pod", "failover"].map(|text| suggestion.notes.iter().any(|note| note.contains(text)))
    };
    let flows = vec![flow(&node, &web, 80)];
    assert_eq!(warned(suggested(&flows, &[])), [true, false]);
    assert_eq!(warned(suggested(&[flow(&web, &node, 6443)], &[])), [false, false]);
    let Peer::Pod(web) = web.peer else { unreachable!() };
    let observed = Observed { flows, pods: vec![web], nodes: vec![FlowNode::default()], ..Observed::default() };
    let scope =
        Scope { namespace: None, policies: &compiled(&[]), pod_cidr: "10.244.0.0/16".parse().unwrap(), dns: None };
    assert_eq!(warned(suggest(&observed, scope)), [true, true]);
}

fn owned(namespace: &str, kind: &str, labels: &[(&str, &str)], is_selector: bool) -> End {
    let pod = api::FlowPod {
        namespace: namespace.into(),
        labels: labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
        selector_keys: labels.iter().filter(|_| is_selector).map(|(key, _)| (*key).into()).collect(),
        owner_kind: kind.into(),
        owner_name: "client".into(),
        running: true,
        ..Default::default()
    };
    end([10, 244, 1, 9], Peer::Pod(Arc::new(pod.into())))
}

#[test]
fn a_label_of_one_revision_is_left_out_or_gets_a_note() {
    let db = pod("shop", "db", 3);
    for (kind, key, is_selector, survives, is_noted) in [
        ("ReplicaSet", "rollouts-pod-template-hash", true, true, true),
        ("Cluster", "app.kubernetes.io/version", false, true, true),
        ("Cluster", "role", false, false, true),
        ("Deployment", "serving.knative.dev/revisionUID", true, false, true),
        ("StatefulSet", "controller-revision-hash", false, true, false),
    ] {
        let [old, new] = ["1", "2"].map(|value| owned("shop", kind, &[("app", "shop"), (key, value)], is_selector));
        let Suggestion { policies, notes } = suggested(&[flow(&old, &db, 80)], &[]);
        assert_eq!(denials(&flow(&new, &db, 80), &compiled(&policies)).is_empty(), survives, "{key}");
        assert_eq!(notes.iter().any(|note| note.contains("next revision")), is_noted, "{key}: {notes:?}");
    }
}

#[test]
fn a_users_dns_server_is_allowed_and_not_isolated() {
    let (web, db) = (pod("shop", "web", 2), pod("shop", "db", 3));
    let server = owned("kube-system", "Deployment", &[("app", "coredns")], true);
    let spec = json!({"selector": {"app": "coredns"}, "ports": [{"port": 53, "targetPort": 1053}]});
    let service = Typed::from_manifest(&json!({"apiVersion": "v1", "kind": "Service", "spec": spec})).unwrap();
    let pods = [&web, &db, &server].map(|end| Arc::new(end.pod().unwrap().clone())).to_vec();
    let flows = vec![flow(&web, &db, 80), flow(&db, &server, 1053)];
    let observed = Observed { flows, pods, ..Observed::default() };
    let pod_cidr = "10.244.0.0/16".parse().unwrap();
    let scope = Scope { namespace: None, policies: &compiled(&[]), pod_cidr, dns: Some(&service) };
    let policies = compiled(&suggest(&observed, scope).policies);
    let allowed = [1053, 8181].map(|port| denials(&flow(&web, &server, port), &policies).is_empty());
    assert_eq!(allowed, [true, false]);
}

/// Connections to port 80 of a Pod: one over IPv4 from a node, and one over IPv6 from each client.
fn recorded(ipv6_clients: u32) -> dual_stack::Recorded {
    let web = api::FlowPod {
        namespace: "shop".into(),
        labels: [("app".into(), "web".into())].into(),
        owner_kind: "Deployment".into(),
        owner_name: "web".into(),
        running: true,
        ..Default::default()
    };
    let end = |kind: FlowEndKind, address| api::FlowEnd { kind: kind.into(), address, pod: Some(0), node: "n1".into() };
    let flow = |source, address| api::Flow {
        source: Some(source),
        destination: Some(end(FlowEndKind::Pod, address)),
        protocol: 6,
        port: 80,
        verdict: FlowVerdict::Allowed.into(),
        ..Default::default()
    };
    let node = Ipv4Addr::new(192, 0, 2, 1).into();
    let mut flows = vec![flow(end(FlowEndKind::Node, node), Ipv4Addr::new(10, 244, 1, 2).into())];
    let mut reply = api::DualStackFlowList::default();
    for index in 1..=ipv6_clients {
        flows.push(flow(end(FlowEndKind::External, 0), 0));
        let (source, destination) = (format!("2001:db8:9::{index}"), "fd42::af4:102".to_owned());
        reply.ipv6_flows.insert(index, api::Ipv6FlowAddresses { source, destination });
    }
    let addresses = api::Ipv6NodeAddresses { address: "2001:db8::1".into(), gateway: "fd42::af4:101".into() };
    reply.ipv6_nodes.insert("n1".into(), addresses);
    let nodes = vec![FlowNode { address: node, ..FlowNode::default() }];
    reply.list = Some(ListFlowsReply { flows, pods: vec![web], nodes, ..Default::default() });
    dual_stack::Recorded::read(reply).unwrap()
}

#[test]
fn an_ipv6_flow_is_shown_and_judged_in_its_family() {
    let flows = recorded(1).observed.flows;
    assert_eq!([flows[0].port_text(), flows[1].port_text()], ["80/TCP", "80/TCP/IPv6"]);
    let mut any_ipv4 = policy("shop", "ipv4");
    any_ipv4["spec"]["ingress"] = json!([{"from": [{"ipBlock": {"cidr": "0.0.0.0/0"}}]}]);
    let policies = compiled(&[any_ipv4]);
    assert_eq!(denials(&flows[0], &policies), []);
    let rule = denials(&flows[1], &policies).remove(0).rule.unwrap();
    assert_eq!(rule["from"], json!([{"ipBlock": {"cidr": "2001:db8:9::1/128"}}]));
}

#[test]
fn a_suggestion_opens_only_the_families_that_were_observed() {
    let blocks = |ipv6_clients| {
        let pod_cidr = "10.244.0.0/16".parse().unwrap();
        let scope = Scope { namespace: None, policies: &compiled(&[]), pod_cidr, dns: None };
        let policy = recorded(ipv6_clients).suggest(scope).policies.remove(0);
        Vec::from_iter(
            policy["spec"]["ingress"][0]["from"].as_array().unwrap().iter().map(|peer| peer["ipBlock"].clone()),
        )
    };
    let [node, own, client, gateway] =
        ["192.0.2.1/32", "2001:db8::1/128", "2001:db8:9::1/128", "fd42::af4:101/128"].map(|cidr| json!({"cidr": cidr}));
    assert_eq!(blocks(0), std::slice::from_ref(&node));
    assert_eq!(blocks(1), [node.clone(), own.clone(), client, gateway.clone()]);
    assert_eq!(blocks(17), [node, own, gateway, json!({"cidr": "::/0", "except": ["fd42::/96"]})]);
}
