//! What Pods send out of the cluster, and what stays within.

use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::time::Duration;

use serde_json::json;

use crate::support::{
    AS_SEEN_OUTSIDE, NODES, Netns, OUTSIDE, TestNode, cannot_masquerade, eventually, node_object, round_trip,
};
use trellis_netd::daemon::withdraw::withdraw;
use trellis_netd::kernel::rtnl::{Route, Target};
use trellis_netd::state::cluster::Kind;
use trellis_netd::state::store::Store;

const LIMIT: Duration = Duration::from_secs(5);

/// As whom does one see the other that connects to it?
fn seen(by: &Netns, at: Ipv4Addr, from: &Netns) -> IpAddr {
    let listener = by.run(|| TcpListener::bind(("0.0.0.0", 0)).unwrap());
    let _open = from.connect(at, listener.local_addr().unwrap().port()).unwrap();
    listener.accept().unwrap().1.ip()
}

#[test]
fn outside_of_the_cluster_a_pod_has_its_nodes_address() {
    if cannot_masquerade("outside_of_the_cluster_a_pod_has_its_nodes_address") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (a, a_ip) = n1.attach("a", json!({}));
    let (b, b_ip) = n1.attach("b", json!({}));
    let (c, c_ip) = n2.attach("c", json!({}));
    let outside = n1.outside();
    assert_eq!(seen(&outside, OUTSIDE, &a), AS_SEEN_OUTSIDE);
    for (who, by, at) in [("Pod here", &b, b_ip), ("Pod there", &c, c_ip), ("node", &n2.netns, n2.address)] {
        assert_eq!(seen(by, at, &a), a_ip, "the real address: {who}");
    }
    // A connection goes on when the table is written anew, and new ones work when it was away.
    outside.echo(80);
    let mut open = a.connect(OUTSIDE, 80).unwrap();
    n1.change(Kind::Node, 20, node_object("n3", "172.30.0.13", "10.244.3.0/24"));
    n1.settled(20);
    round_trip(&mut open).unwrap();
    assert_eq!(n1.status().repairs, 0);
    n1.netns.run(|| trellis_netd::subsystems::masquerade::open_table().unwrap().delete().unwrap());
    eventually("the table is back", LIMIT, || n1.status().repairs > 0 && a.reaches(OUTSIDE, 80));
    // And it goes with the rest.
    let mut n1 = n1;
    n1.stop();
    let store = Store::open(n1.folder.path()).unwrap();
    assert_eq!(n1.netns.run(move || withdraw(&store).unwrap()).tables, 2);
    assert!(n1.netns.run(|| trellis_netd::subsystems::masquerade::open_table().unwrap().read().unwrap()).is_none());
}

#[test]
fn a_pod_sees_real_addresses_as_soon_as_its_node_is_known() {
    if cannot_masquerade("a_pod_sees_real_addresses_as_soon_as_its_node_is_known") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (a, a_ip) = n1.attach("a", json!({}));
    let (c, c_ip) = n2.attach("c", json!({}));
    let (name, address, cidr) = NODES[1];
    n1.remove(Kind::Node, 20, node_object(name, address, cidr));
    n1.settled(20);
    // Until the node is known, its Pods are reached by a router that knows the way, if at all.
    let router = n2.address;
    n1.netns.rtnl(move |rtnl| {
        let target = Target::Gateway(router, rtnl.link("eth0").unwrap().unwrap().index);
        let destination = "0.0.0.0/0".parse().unwrap();
        rtnl.set_route(&Route { destination, target, source: None, metric: 0, protocol: 4 }).unwrap();
    });
    let receiver = c.run(|| UdpSocket::bind("0.0.0.0:9100").unwrap());
    receiver.set_read_timeout(Some(LIMIT)).unwrap();
    let sender = a.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    let seen = || {
        sender.send_to(b"x", (c_ip, 9100)).unwrap();
        receiver.recv_from(&mut [0; 8]).unwrap().1.ip()
    };
    assert_eq!(seen(), n1.address, "the positive control");
    n1.change(Kind::Node, 21, node_object(name, address, cidr));
    n1.settled(21);
    assert_eq!(seen(), a_ip);
}
