//! Which Services and endpoints get traffic.

use serde_json::{Value, json};
use trellis_netd::state::cluster::Kind;

use super::fixture::*;
use crate::support::eventually;

fn endpoint(pod: &Pod, conditions: Value) -> Value {
    json!({"addresses": [pod.ip], "nodeName": pod.node, "conditions": conditions})
}

#[test]
fn a_udp_flow_stays_with_its_endpoint_until_that_stops_serving() {
    let Some(pair) = Pair::new("a_udp_flow_stays_with_its_endpoint_until_that_stops_serving") else { return };
    let (client, old, new) = (pair.pod(&pair.n1, "client"), pair.pod(&pair.n2, "old"), pair.pod(&pair.n1, "new"));
    let terminating = |serving: bool| endpoint(&old, json!({"ready": false, "serving": serving, "terminating": true}));
    let set_old = |old: Option<Value>| {
        let endpoints = old.into_iter().chain([endpoint(&new, json!({}))]);
        pair.put(Kind::EndpointSlice, &slice("web", endpoints.collect()));
    };
    for last_state in [Some(terminating(false)), None] {
        pair.service(json!({}));
        pair.endpoints(&[&old]);
        let flow = udp_flow(&client.netns, VIP, 80);
        assert!(udp(&flow).unwrap().starts_with("old "));
        set_old(Some(terminating(true)));
        assert!(udp(&flow).unwrap().starts_with("old "));
        assert_eq!(servers(&client.netns, VIP, 80), ["new"]);
        pair.service(json!({"internalTrafficPolicy": "Local"}));
        assert!(udp(&flow).unwrap().starts_with("old "), "a traffic policy applies only to new flows");
        set_old(last_state);
        assert!(udp(&flow).unwrap().starts_with("new "));
    }
}

#[test]
fn a_service_of_another_proxy_is_left_to_it() {
    let Some(pair) = Pair::new("a_service_of_another_proxy_is_left_to_it") else { return };
    let [client, ours, theirs] = ["client", "ours", "theirs"].map(|name| pair.pod(&pair.n1, name));
    pair.service(json!({}));
    pair.endpoints(&[&ours]);
    let other_proxy = format!(
        "table ip other {{ chain prerouting {{ type nat hook prerouting priority -90; \
         ip daddr {VIP} tcp dport 80 dnat to {}:{TARGET_PORT}; }}; }}",
        theirs.ip
    );
    nft(&pair.n1, &other_proxy);
    assert_eq!(servers(&client.netns, VIP, 80), ["ours"]);
    let labels = json!({"service.kubernetes.io/service-proxy-name": "other"});
    let labelled = edited(service("default", "web", VIP, json!({})), |json| json["metadata"]["labels"] = labels);
    pair.put(Kind::Service, &labelled);
    assert_eq!(servers(&client.netns, VIP, 80), ["theirs"]);
    assert!(is_refused(&client.netns, pair.n1.address, 30080));
    pair.service(json!({}));
    assert_eq!(servers(&client.netns, VIP, 80), ["ours"]);
}

#[test]
fn a_slice_with_the_headless_label_gets_no_traffic() {
    let Some(pair) = Pair::new("a_slice_with_the_headless_label_gets_no_traffic") else { return };
    let web = pair.pod(&pair.n2, "web");
    pair.service(json!({}));
    pair.endpoints(&[&web]);
    assert_eq!(servers(&pair.n1.netns, VIP, 80), ["web"]);
    let label = |json: &mut Value| json["metadata"]["labels"]["service.kubernetes.io/headless"] = json!("");
    pair.put(Kind::EndpointSlice, &edited(slice("web", vec![endpoint(&web, json!({}))]), label));
    assert!(is_refused(&pair.n1.netns, VIP, 80));
}

#[test]
fn a_load_balancer_port_is_served_only_for_the_service_that_it_is_assigned_to() {
    let Some(pair) = Pair::new("a_load_balancer_port_is_served_only_for_the_service_that_it_is_assigned_to") else {
        return;
    };
    let n1 = &pair.n1;
    // The older Service has just been edited to use the port of the other.
    for (name, host, created, assigned) in [("blog", 1, "2020", "81/TCP"), ("shop", 2, "2021", "80/TCP")] {
        let pod = pair.pod(n1, name);
        pair.put(Kind::EndpointSlice, &slice(name, vec![endpoint(&pod, json!({}))]));
        let spec = json!({"type": "LoadBalancer", "ingress": [n1.address], "ports": [{"name": "tcp", "port": 80}]});
        let time = format!("{created}-01-01T00:00:00Z");
        let balancer = edited(service("default", name, [10, 96, 3, host].into(), spec), |json| {
            json["metadata"]["creationTimestamp"] = json!(time);
            json["status"]["conditions"] = json!([{"type": "trellis.dev/LoadBalancerPortsAssigned", "status": "True",
                "reason": "Assigned", "message": assigned, "lastTransitionTime": time}]);
        });
        pair.put(Kind::Service, &balancer);
    }
    assert_eq!(servers(&pair.n2.netns, n1.address, 80), ["shop"]);
}

#[test]
fn an_unanswered_handshake_moves_when_its_endpoint_stops_serving() {
    let Some(pair) = Pair::new("an_unanswered_handshake_moves_when_its_endpoint_stops_serving") else { return };
    let (client, new) = (pair.pod(&pair.n1, "client"), pair.pod(&pair.n1, "new"));
    // With a UDP port, netd lists all connections instead of only the unanswered ones.
    let tcp_only = json!({"ports": [{"name": "tcp", "protocol": "TCP", "port": 80}]});
    for (name, spec) in [("first", tcp_only), ("second", json!({}))] {
        let old = pair.pod(&pair.n2, name);
        pair.service(spec);
        pair.endpoints(&[&old]);
        let established = client.netns.connect_within(LIMIT, VIP, 80).unwrap();
        nft_in(
            &old.netns,
            "table ip t { chain c { type filter hook input priority 0; tcp flags syn counter drop; }; }",
        );
        let moved = std::thread::scope(|scope| {
            let connecting = scope.spawn(|| tcp(&client.netns, VIP, 80));
            eventually("a SYN is dropped", LIMIT, || !nft_in(&old.netns, "list table ip t").contains("packets 0 "));
            pair.endpoints(&[&new]);
            connecting.join().unwrap()
        });
        assert_eq!(moved, format!("new {}", client.ip));
        assert_eq!(ask(&established).unwrap(), format!("{name} {}", client.ip));
    }
}
