//! `kube-dns` with a selector.

use std::net::Ipv4Addr;

use serde_json::{Value, json};
use trellis_netd::state::cluster::Kind;
use trellis_netd::subsystems::services::DNS_SERVER_PORT;

use super::GATEWAY;
use super::fixture::*;
use crate::support::{namespace_object, pod_object, policy_object};

const DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);

#[test]
fn selected_pods_answer_while_one_is_ready_and_policy_follows_them() {
    let Some(pair) = Pair::new("selected_pods_answer_while_one_is_ready_and_policy_follows_them") else { return };
    let (client, server) = (pair.pod(&pair.n1, "client"), pair.pod(&pair.n2, "coredns"));
    serve_on(&pair.n1.netns, "netd", GATEWAY, DNS_SERVER_PORT);
    pair.put(Kind::Namespace, &namespace_object("kube-system"));
    let labels = json!({"app": "coredns", "tier": "dns"});
    pair.put(Kind::Pod, &pod_object("coredns", "kube-system", labels, Some(server.ip)));
    let select = |selector: Value| {
        let port =
            |name: &str| json!({"name": name, "protocol": name.to_uppercase(), "port": 53, "targetPort": TARGET_PORT});
        let spec = json!({"selector": selector, "ports": [port("tcp"), port("udp")]});
        pair.put(Kind::Service, &service("kube-system", "kube-dns", DNS, spec));
    };
    let publish = |endpoints: Vec<Value>| {
        let mut slice = slice("kube-dns", endpoints);
        slice.namespace = "kube-system".into();
        pair.put(Kind::EndpointSlice, &slice);
    };
    let endpoint = |ready: bool| json!({"addresses": [server.ip], "nodeName": "n2", "conditions": {"ready": ready}});
    let answers = |name: &str| expect(&client.netns, DNS, 53, name, client.ip);

    select(json!(null));
    publish(vec![endpoint(true)]);
    answers("netd");
    let flow = udp_flow(&client.netns, DNS, 53);
    select(json!({"app": "coredns"}));
    for (endpoint, name) in [
        (endpoint(true), "coredns"),
        (endpoint(false), "netd"),
        (endpoint(true), "coredns"),
        (json!({"addresses": [DNS]}), "netd"),
    ] {
        publish(vec![endpoint]);
        answers(name);
        assert!(udp(&flow).unwrap().starts_with(name), "an open flow moves to {name}");
    }

    let allow = |labels: Value| {
        let ports = ["TCP", "UDP"].map(|protocol| json!({"protocol": protocol, "port": TARGET_PORT}));
        let rule = json!({"to": [{"namespaceSelector": {}, "podSelector": {"matchLabels": labels}}], "ports": ports});
        let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]});
        pair.put(Kind::NetworkPolicy, &policy_object("egress", spec));
    };
    allow(json!({"tier": "dns"}));
    publish(vec![endpoint(true)]);
    answers("coredns");
    allow(json!({"app": "coredns"}));
    publish(Vec::new());
    answers("netd");
    allow(json!({"app": "other"}));
    assert!(is_dropped(&client.netns, DNS, 53));
    publish(vec![endpoint(true)]);
    assert!(is_dropped(&client.netns, DNS, 53));
}
