//! Services and Pod traffic when the nodes use a tunnel.

use std::io::{ErrorKind, Write};
use std::net::{Ipv4Addr, UdpSocket};

use serde_json::json;
use trellis_netd::engine::Event;
use trellis_netd::kernel::rtnl::{Route, Target};
use trellis_netd::state::cluster::Kind;

use super::fixture::*;
use crate::support::{AS_SEEN_OUTSIDE, NODES, Netns, OUTSIDE, eventually, node_object, policy_object};

#[test]
fn an_upload_to_the_own_node_port_survives_a_narrower_vxlan_path() {
    let Some(pair) = Pair::new("an_upload_to_the_own_node_port_survives_a_narrower_vxlan_path") else { return };
    let (n1, n2) = (&pair.n1, &pair.n2);
    pair.pod_network("vxlan");
    let web = pair.pod(n2, "web");
    pair.service(json!({}));
    pair.endpoints(&[&web]);
    // The datagram fits the underlay but not the Pod, so n2 reports a smaller path MTU for its own address.
    let flow = udp_flow(&n1.netns, n2.address, 30080);
    flow.send(&[0; 1470]).unwrap();
    let error = flow.recv(&mut [0; 64]).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(nix::libc::EMSGSIZE));
    for (address, port) in [(n1.address, 30080), (VIP, 80)] {
        let mut stream = n1.netns.connect_within(LIMIT, address, port).unwrap();
        stream.set_write_timeout(Some(LIMIT)).unwrap();
        stream.write_all(&vec![b'x'; 200_000]).unwrap();
        assert_eq!(ask(&stream).unwrap(), "web 10.244.1.1", "{address}");
    }
}

#[test]
fn connections_over_vxlan_use_the_fast_path_until_a_policy_forbids_them() {
    let Some(pair) = Pair::new("connections_over_vxlan_use_the_fast_path_until_a_policy_forbids_them") else { return };
    pair.pod_network("vxlan");
    let (client, web) = (pair.pod(&pair.n1, "client"), pair.pod(&pair.n2, "web"));
    let stream = client.netns.connect_within(LIMIT, web.ip, TARGET_PORT).unwrap();
    let forwarded = || pair.n1.forwarded() + pair.n2.forwarded();
    let tunneled = || pair.n1.netns.rtnl(|rtnl| rtnl.link("trellis-vxlan").unwrap().unwrap().packets);
    eventually("the fast path is on", LIMIT * 4, || {
        let before = (forwarded(), tunneled());
        (0..300).for_each(|_| assert_eq!(ask(&stream).unwrap(), format!("web {}", client.ip)));
        forwarded() - before.0 < 150 && tunneled() - before.1 >= 600
    });
    pair.put(Kind::NetworkPolicy, &policy_object("deny", json!({"podSelector": {"matchLabels": {"app": "web"}}})));
    assert_eq!(ask(&stream).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn under_wireguard_packets_for_an_unknown_node_do_not_take_the_default_route() {
    let Some(mut pair) = Pair::new("under_wireguard_packets_for_an_unknown_node_do_not_take_the_default_route") else {
        return;
    };
    let client = pair.pod(&pair.n1, "client");
    let outside = pair.n1.outside();
    pair.n1.netns.rtnl(|rtnl| {
        let (destination, target) = ("0.0.0.0/0".parse().unwrap(), Target::Gateway(OUTSIDE, 0));
        rtnl.set_route(&Route { destination, target, source: None, metric: 0, protocol: 4 }).unwrap();
    });
    // The router accepts whatever is sent to these addresses.
    let [unknown, deleted] = [Ipv4Addr::new(10, 244, 9, 2), Ipv4Addr::new(10, 244, 2, 2)];
    for address in [unknown, deleted] {
        outside.rtnl(move |rtnl| rtnl.add_address(1, address.into()).unwrap());
    }
    serve(&outside, "router", 80);
    assert!(tcp(&client.netns, unknown, 80).starts_with("router "), "the positive control");

    pair.pod_network("wireguard");
    let (name, address, cidr) = NODES[1];
    pair.send(|revision| Event::Removed { kind: Kind::Node, revision, object: node_object(name, address, cidr) });
    pair.n1.stop();
    pair.n1.start();
    pair.n1.status();
    for address in [unknown, deleted] {
        let error = pair.n1.netns.connect_within(LIMIT, address, 80).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::HostUnreachable, "{address}");
        assert!(client.netns.connect(address, 80).is_err(), "{address}");
    }
    assert!(tcp(&client.netns, OUTSIDE, 80).starts_with("router "));
}

#[test]
fn a_hub_forwards_the_tunnel_packets_of_nodes_and_none_of_pods() {
    let Some(pair) = Pair::new("a_hub_forwards_the_tunnel_packets_of_nodes_and_none_of_pods") else { return };
    let (hub, n2, n3) = (&pair.n1, &pair.n2, pair.n1.outside());
    let route = |netns: &Netns, to: Ipv4Addr, via: Ipv4Addr| {
        let route =
            Route { destination: to.into(), target: Target::Gateway(via, 0), source: None, metric: 0, protocol: 4 };
        netns.rtnl(move |rtnl| rtnl.set_route(&route).unwrap());
    };
    route(&n2.netns, OUTSIDE, hub.address);
    route(&n3, n2.address, AS_SEEN_OUTSIDE);
    let annotations = json!({"trellis.dev/tunnel": r#"{"device":"vxlan"}"#});
    let third = node_object("n3", &OUTSIDE.to_string(), "10.244.3.0/24");
    pair.put(Kind::Node, &edited(third, |json| json["metadata"]["annotations"] = annotations));
    pair.pod_network("vxlan");
    let pods = [pair.pod(hub, "near"), pair.pod(n2, "far")];
    // A Service whose endpoint is the tunnel port of n3.
    pair.service(json!({}));
    let slice = slice("web", vec![json!({"addresses": [OUTSIDE]})]);
    pair.put(Kind::EndpointSlice, &edited(slice, |json| json["ports"][1]["port"] = json!(4789)));

    let tunnel = n3.run(|| UdpSocket::bind("0.0.0.0:4789").unwrap());
    tunnel.set_read_timeout(Some(LIMIT)).unwrap();
    let assert_only_the_nodes_packet_arrives = || {
        udp_flow(&n2.netns, OUTSIDE, 4789).send(b"node").unwrap();
        let mut received = [0; 16];
        let (length, from) = tunnel.recv_from(&mut received).unwrap();
        assert_eq!((&received[..length], from.ip()), (&b"node"[..], n2.address.into()));
    };
    assert_only_the_nodes_packet_arrives();
    for pod in &pods {
        for (address, port) in [(OUTSIDE, 4789), (VIP, 80), (hub.address, 30080)] {
            udp_flow(&pod.netns, address, port).send(b"pod").unwrap();
        }
    }
    assert_only_the_nodes_packet_arrives();

    // The reverse direction enters the hub on another interface than its underlay.
    let received = || n2.netns.rtnl(|rtnl| rtnl.link("trellis-vxlan").unwrap().unwrap().packets);
    let (before, frame) = (received(), [&[8, 0, 0, 0, 0, 0, 84, 0][..], &[2; 60]].concat());
    udp_flow(&n3, n2.address, 4789).send(&frame).unwrap();
    eventually("the packet of n3 arrives", LIMIT, || received() > before);
}
