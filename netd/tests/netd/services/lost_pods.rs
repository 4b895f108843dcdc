//! Connections between n1 and the Pods of n2, while n2 is cut off and after it has returned.

use std::io::ErrorKind::{ConnectionAborted, ConnectionReset};
use std::io::{ErrorKind, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use serde_json::{Value, json};
use trellis_gossip::Liveness;
use trellis_model::lost_pods::ANNOTATION;
use trellis_netd::engine::Event;
use trellis_netd::state::cluster::Kind;

use super::fixture::*;
use super::view_with_n2;
use crate::support::{AS_SEEN_OUTSIDE, NODES, Netns, eventually, node_object, pod_object, policy_object};

fn open(from: &Netns, to: Ipv4Addr, port: u16) -> TcpStream {
    let stream = from.connect_within(LIMIT, to, port).unwrap();
    ask(&stream).unwrap();
    stream
}

fn cut_off(pair: &Pair) {
    let drop =
        |hook, interface| format!("chain {hook} {{ type filter hook {hook} priority -300; {interface} eth0 drop; }}");
    nft(
        &pair.n2,
        &format!("table ip cut {{\n{}\n{}\n}}", drop("prerouting", "iifname"), drop("postrouting", "oifname")),
    );
    pair.n1.send(view_with_n2(Liveness::Dead));
}

fn publish(pair: &Pair, lost: &Value) {
    let (name, address, cidr) = NODES[1];
    let node = edited(node_object(name, address, cidr), |json| {
        json["metadata"]["annotations"] =
            json!({ANNOTATION: lost.to_string(), "trellis.dev/tunnel": r#"{"device":"vxlan"}"#});
        json["status"]["conditions"][0]["status"] = "Unknown".into();
    });
    pair.send(|_| Event::MinApplied(0));
    pair.put(Kind::Node, &node);
}

fn heal(pair: &Pair) {
    nft(&pair.n2, "delete table ip cut");
    pair.send(|_| view_with_n2(Liveness::Alive));
}

/// Waits for an error without sending, while the control plane answers.
fn error_of(pair: &Pair, what: &str, stream: &TcpStream) -> ErrorKind {
    let mut error = None;
    stream.set_nonblocking(true).unwrap();
    eventually(what, LIMIT, || {
        pair.n1.send(Event::MinApplied(0));
        error = stream.peek(&mut [0]).err().map(|error| error.kind()).filter(|kind| *kind != ErrorKind::WouldBlock);
        error.is_some()
    });
    error.unwrap()
}

#[test]
fn connections_to_a_lost_pod_end_on_every_path_and_others_survive() {
    for mode in ["auto", "vxlan"] {
        let Some(pair) = Pair::new("connections_to_a_lost_pod_end_on_every_path_and_others_survive") else { return };
        pair.pod_network(mode);
        let (n1, n2, outside) = (&pair.n1, &pair.n2, pair.n1.outside());
        let (client, lost, awaited) = (pair.pod(n1, "client"), pair.pod(n2, "lost"), pair.pod(n2, "awaited"));
        [9000, 9001].into_iter().for_each(|port| serve(&n2.netns, "host", port));
        pair.service(json!({}));
        pair.endpoints(&[&lost]);
        let paths = [
            ("Pod to Service", &client.netns, VIP, 80, ConnectionReset),
            ("Pod to Pod", &client.netns, lost.ip, TARGET_PORT, ConnectionReset),
            ("Pod to host port", &client.netns, n2.address, 9000, ConnectionReset),
            ("node to Service", &n1.netns, VIP, 80, ConnectionReset),
            ("node to Pod", &n1.netns, lost.ip, TARGET_PORT, ConnectionAborted),
            ("outside to node port", &outside, AS_SEEN_OUTSIDE, 30080, ConnectionReset),
        ];
        let [waiting, sending] = [(); 2].map(|()| paths.map(|(_, from, to, port, _)| open(from, to, port)));
        let listener = client.netns.run(|| TcpListener::bind("0.0.0.0:7000").unwrap());
        let from_lost = lost.netns.connect_within(LIMIT, client.ip, 7000).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        let surviving = [
            open(&client.netns, awaited.ip, TARGET_PORT),
            open(&n1.netns, awaited.ip, TARGET_PORT),
            open(&client.netns, n2.address, 9001),
            open(&awaited.netns, lost.ip, TARGET_PORT),
        ];

        cut_off(&pair);
        sending.iter().for_each(|mut stream| stream.write_all(b"\n").unwrap());
        publish(&pair, &json!({"awaited": [awaited.ip], "hostPorts": [9000]}));
        for streams in [&waiting, &sending] {
            for ((path, .., expected), stream) in paths.iter().zip(streams) {
                assert_eq!(error_of(&pair, path, stream), *expected, "{mode}: {path}");
            }
        }
        assert_eq!(error_of(&pair, "the lost Pod's server", &accepted), ConnectionReset);
        nft_in(&Netns::new(), &nft(n1, "list table ip trellis-lost"));
        surviving.iter().for_each(|mut stream| stream.write_all(b"still there?").unwrap());

        heal(&pair);
        assert!(!nft(n1, "list tables").contains("trellis-lost"));
        assert_eq!(error_of(&pair, "the lost Pod's half", &from_lost), ConnectionReset);
        surviving.iter().for_each(|stream| assert!(!ask(stream).unwrap().is_empty()));
        assert_eq!(tcp(&client.netns, VIP, 80), format!("lost {}", client.ip));
    }
}

#[test]
fn a_connection_ends_although_policy_has_forgotten_its_removed_pod() {
    let Some(pair) = Pair::new("a_connection_ends_although_policy_has_forgotten_its_removed_pod") else { return };
    let (client, db) = (pair.pod(&pair.n1, "client"), pair.pod(&pair.n2, "db"));
    let app = |name: &str| json!({"matchLabels": {"app": name}});
    let spec = json!({"podSelector": app("client"), "policyTypes": ["Ingress", "Egress"],
        "egress": [{"to": [{"podSelector": app("db")}]}]});
    pair.put(Kind::NetworkPolicy, &policy_object("only-db", spec));
    pair.service(json!({}));
    pair.endpoints(&[&db]);
    let streams = [("Service", open(&client.netns, VIP, 80)), ("Pod", open(&client.netns, db.ip, TARGET_PORT))];
    cut_off(&pair);
    publish(&pair, &json!({"awaited": [db.ip]}));
    let object = pod_object("db", "default", json!({"app": "db"}), Some(db.ip));
    pair.send(|revision| Event::Removed { kind: Kind::Pod, revision, object: object.clone() });
    publish(&pair, &json!({}));
    for (path, stream) in &streams {
        assert_eq!(error_of(&pair, path, stream), ConnectionReset, "{path}");
    }
    eventually("the table goes without a control plane", LIMIT, || {
        !nft(&pair.n1, "list tables").contains("trellis-lost")
    });
}
