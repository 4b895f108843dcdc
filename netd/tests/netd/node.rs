//! Whole nodes in namespaces of their own: engines, Pods, packets.

use std::time::Duration;

use serde_json::json;

use crate::support::{
    self, TestNode, cannot_run, eventually, node_object, pod_object, policy_object, policy_table, round_trip,
};
use trellis_netd::engine::{EngineError, Event};
use trellis_netd::kernel::rtnl::{Route, Target};
use trellis_netd::state::cluster::Kind;
use trellis_netd::subsystems::pods::links::host_interface;

/// Is the sender told that there is no way, rather than left waiting?
///
/// To be asked of a Pod that has sent nothing in vain before: the kernel answers one sender a few times, and then less
/// than once a second; a connection that was open when the way went uses that up. (The answer to the first SYN may come
/// while `connect` still holds the socket, which then takes no notice; the second SYN follows after a second.)
fn is_unreachable(from: &support::Netns, to: std::net::Ipv4Addr) -> bool {
    use std::io::ErrorKind::{HostUnreachable, NetworkUnreachable};
    from.connect_within(S(5), to, 80).is_err_and(|error| matches!(error.kind(), HostUnreachable | NetworkUnreachable))
}

const S: fn(u64) -> Duration = Duration::from_secs;

#[test]
fn packets_for_pods_do_not_leave_by_the_default_route_when_the_underlay_goes() {
    if cannot_run("packets_for_pods_do_not_leave_by_the_default_route_when_the_underlay_goes") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (a, _) = n1.attach("a", json!({}));
    let (quiet, _) = n1.attach("quiet", json!({}));
    let (b, b_ip) = n2.attach("b", json!({}));
    b.echo(80);
    // The node has another card, to the world, as most rented machines do.
    let _world = n1.outside();
    n1.netns.rtnl(|rtnl| {
        let destination = "0.0.0.0/0".parse().unwrap();
        let target = Target::Gateway(support::OUTSIDE, 0);
        rtnl.set_route(&Route { destination, target, source: None, metric: 0, protocol: 4 }).unwrap();
    });
    assert!(a.reaches(b_ip, 80), "the positive control");
    // With one end of the cable goes the other.
    n2.netns.rtnl(|rtnl| rtnl.delete_link("eth0").unwrap());
    assert!(is_unreachable(&quiet, b_ip), "told at once");
}

#[test]
fn pods_reach_pods_on_the_same_and_on_other_nodes() {
    if cannot_run("pods_reach_pods_on_the_same_and_on_other_nodes") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (a, a_ip) = n1.attach("a", json!({}));
    let (b, b_ip) = n1.attach("b", json!({}));
    let (c, c_ip) = n2.attach("c", json!({}));
    for (pod, port) in [(&a, 80), (&b, 80), (&c, 80)] {
        pod.echo(port);
    }
    assert_eq!((a_ip.to_string().as_str(), c_ip.to_string().as_str()), ("10.244.1.2", "10.244.2.2"));
    assert!(a.reaches(b_ip, 80), "same node");
    assert!(a.reaches(c_ip, 80), "other node");
    assert!(c.reaches(b_ip, 80), "back");
    assert!(n1.netns.reaches(a_ip, 80), "a node reaches its Pods");
    assert!(n2.netns.reaches(a_ip, 80), "another node reaches them");
    // Real addresses are seen.
    let peer = c.run(move || {
        let listener = std::net::TcpListener::bind(("0.0.0.0", 81)).unwrap();
        std::thread::spawn(move || listener.accept().unwrap().1)
    });
    let _open = a.connect(c_ip, 81).unwrap();
    assert_eq!(peer.join().unwrap().ip(), std::net::IpAddr::V4(a_ip));
    // The gateway answers, an address that nobody has is refused at once.
    n1.netns.echo(7000);
    assert!(a.reaches("10.244.1.1".parse().unwrap(), 7000));
    assert!(is_unreachable(&a, "10.244.1.99".parse().unwrap()), "told at once, not by a timeout");
    // Attaching again changes nothing.
    assert_eq!(n1.try_attach("a").unwrap().address, a_ip);
    assert_eq!(n1.status().repairs, 0);
}

#[test]
fn a_forged_source_address_does_not_pass() {
    if cannot_run("a_forged_source_address_does_not_pass") {
        return;
    }
    let (mut n1, n2) = TestNode::two();
    let (a, a_ip) = n1.attach("a", json!({}));
    let (_b, b_ip) = n1.attach("b", json!({}));
    let (c, c_ip) = n2.attach("c", json!({}));
    let received = |bound_to: std::net::Ipv4Addr, port: u16| {
        let (arrived, seen) = std::sync::mpsc::sync_channel(1);
        c.run(move || {
            let socket = std::net::UdpSocket::bind(("0.0.0.0", port)).unwrap();
            socket.set_read_timeout(Some(Duration::from_millis(1000))).unwrap();
            std::thread::spawn(move || arrived.send(socket.recv_from(&mut [0; 16]).is_ok()));
        });
        a.run(move || {
            let socket = std::net::UdpSocket::bind((bound_to, 0)).unwrap();
            socket.send_to(b"x", (c_ip, port)).unwrap();
        });
        seen.recv().unwrap()
    };
    assert!(received(a_ip, 9001), "positive control");
    let forged: std::net::Ipv4Addr = "10.244.1.77".parse().unwrap();
    a.rtnl(move |rtnl| {
        let index = rtnl.link("eth0").unwrap().unwrap().index;
        rtnl.add_address(index, forged.into()).unwrap();
        rtnl.add_address(index, b_ip.into()).unwrap();
    });
    assert!(!received(forged, 9002));
    assert!(!received(b_ip, 9003), "the address of a neighbour");
    // Where the machine's own setting is loose (Ubuntu), the larger one counts; but an interface without
    // an address, as a Pod's is on the node, is filtered strictly even so.
    let set = |n1: &TestNode, interface: String, to: &'static str| {
        n1.netns.run(move || std::fs::write(format!("/proc/sys/net/ipv4/conf/{interface}/rp_filter"), to).unwrap());
    };
    set(&n1, "all".into(), "2");
    assert!(received(a_ip, 9004), "positive control");
    assert!(!received(b_ip, 9005), "the address of a neighbour, with a loose filter");
    // The positive control of that: it is the filter, and nothing else, that holds it back.
    n1.die();
    set(&n1, "all".into(), "0");
    set(&n1, host_interface("a"), "0");
    assert!(received(b_ip, 9006));
}

#[test]
fn policies_allow_and_deny_and_cut_what_is_no_longer_allowed() {
    if cannot_run("policies_allow_and_deny_and_cut_what_is_no_longer_allowed") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (server, ip) = n1.attach("server", json!({"app": "web"}));
    let (friend, friend_ip) = n1.attach("friend", json!({"role": "friend"}));
    let (stranger, stranger_ip) = n1.attach("stranger", json!({}));
    let (remote, remote_ip) = n2.attach("remote", json!({"role": "friend"}));
    n1.change(Kind::Pod, 3, pod_object("remote", "default", json!({"role": "friend"}), Some(remote_ip)));
    server.echo(80);
    server.echo(81);
    for pod in [&friend, &stranger, &remote] {
        assert!(pod.reaches(ip, 80) && pod.reaches(ip, 81), "positive control");
    }
    let mut of_friend = friend.connect(ip, 80).unwrap();
    let mut of_stranger = stranger.connect(ip, 80).unwrap();
    let mut of_remote_on_81 = remote.connect(ip, 81).unwrap();
    for stream in [&mut of_friend, &mut of_stranger, &mut of_remote_on_81] {
        round_trip(stream).unwrap();
    }
    let policy = json!({
        "podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"],
        "ingress": [{"from": [{"podSelector": {"matchLabels": {"role": "friend"}}}],
                     "ports": [{"port": "web"}]}],
    });
    n1.change(Kind::NetworkPolicy, 10, policy_object("web", policy));
    n1.settled(10);
    assert!(friend.reaches(ip, 80) && remote.reaches(ip, 80), "allowed");
    assert!(!friend.reaches(ip, 81) && !remote.reaches(ip, 81), "another port");
    assert!(!stranger.reaches(ip, 80), "another Pod");
    assert!(n1.netns.reaches(ip, 80), "the node itself, for probes");
    round_trip(&mut of_friend).expect("an allowed connection goes on");
    assert!(round_trip(&mut of_stranger).is_err(), "one that is not allowed any more is cut");
    assert!(round_trip(&mut of_remote_on_81).is_err());
    // Default deny, then open again.
    let deny = json!({"podSelector": {}, "policyTypes": ["Ingress"]});
    n1.change(Kind::NetworkPolicy, 11, policy_object("deny", deny.clone()));
    n1.settled(11);
    friend.echo(80);
    assert!(!server.reaches(friend_ip, 80) && !remote.reaches(friend_ip, 80));
    assert!(friend.reaches(ip, 80), "policies only ever add");
    n1.remove(Kind::NetworkPolicy, 12, policy_object("deny", deny));
    n1.settled(12);
    assert!(server.reaches(friend_ip, 80));
    // A label that changes changes the decision.
    n1.change(Kind::Pod, 13, pod_object("stranger", "default", json!({"role": "friend"}), Some(stranger_ip)));
    n1.settled(13);
    assert!(stranger.reaches(ip, 80));
    assert_eq!(n1.status().repairs, 0, "nothing of this was drift");
}

#[test]
fn namespaces_blocks_and_egress() {
    if cannot_run("namespaces_blocks_and_egress") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (server, ip) = n1.attach("server", json!({"app": "web"}));
    let (client, client_ip) = n1.attach("client", json!({}));
    let (remote, remote_ip) = n2.attach("remote", json!({}));
    server.echo(80);
    client.echo(80);
    let by_namespace = json!({
        "podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"],
        "ingress": [{"from": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "other"}}}]}],
    });
    n1.change(Kind::NetworkPolicy, 20, policy_object("p", by_namespace));
    n1.settled(20);
    assert!(!client.reaches(ip, 80) && !remote.reaches(ip, 80));
    n1.change(Kind::Pod, 21, pod_object("remote", "other", json!({}), Some(remote_ip)));
    n1.settled(21);
    assert!(remote.reaches(ip, 80), "a Pod of the other namespace");
    let by_block = json!({
        "podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"],
        "ingress": [{"from": [{"ipBlock": {"cidr": "10.244.0.0/16", "except": [format!("{remote_ip}/32")]}}]}],
    });
    n1.change(Kind::NetworkPolicy, 22, policy_object("p", by_block));
    n1.settled(22);
    assert!(client.reaches(ip, 80), "inside the block");
    assert!(!remote.reaches(ip, 80), "in its hole");
    let egress = json!({
        "podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Egress"],
        "egress": [{"to": [{"podSelector": {}}], "ports": [{"port": 81}]}],
    });
    assert!(server.reaches(client_ip, 80), "positive control");
    n1.change(Kind::NetworkPolicy, 23, policy_object("p", egress));
    n1.settled(23);
    assert!(!server.reaches(client_ip, 80));
    client.echo(81);
    assert!(server.reaches(client_ip, 81));
    assert!(client.reaches(ip, 80), "ingress is open again, and answers are no egress");
}

#[test]
fn policy_is_there_before_the_pod() {
    if cannot_run("policy_is_there_before_the_pod") {
        return;
    }
    let (n1, _n2) = TestNode::two();
    let deny = json!({"podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"]});
    n1.change(Kind::NetworkPolicy, 5, policy_object("deny", deny));
    n1.settled(5);
    let (client, _) = n1.attach("client", json!({}));
    let (open, open_ip) = n1.attach("open", json!({}));
    open.echo(80);
    assert!(client.reaches(open_ip, 80), "positive control");
    let (server, ip) = n1.attach("server", json!({"app": "web"}));
    server.echo(80);
    assert!(!client.reaches(ip, 80));
    // A Pod that the API has not shown is not connected, and one that was not handed over neither.
    assert!(matches!(n1.try_attach("nobody"), Err(EngineError::NotHandedOver(_))));
    let pod = support::Netns::new();
    n1.hand_over("late", &pod);
    let (reply, answer) = tokio::sync::oneshot::channel();
    n1.send(Event::Attach { uid: "late".into(), reply });
    std::thread::sleep(Duration::from_millis(300));
    n1.change(Kind::Pod, 6, pod_object("late", "default", json!({"app": "web"}), None));
    let late = answer.blocking_recv().unwrap().unwrap();
    pod.echo(80);
    assert!(!client.reaches(late.address, 80));
}

#[test]
fn drift_is_repaired_within_five_seconds_and_counted() {
    if cannot_run("drift_is_repaired_within_five_seconds_and_counted") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (a, _) = n1.attach("a", json!({}));
    let (b, b_ip) = n2.attach("b", json!({"app": "web"}));
    b.echo(80);
    b.echo(81);
    assert!(a.reaches(b_ip, 81), "positive control");
    let deny = json!({"podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"],
        "ingress": [{"ports": [{"port": 80}]}]});
    n2.change(Kind::NetworkPolicy, 7, policy_object("p", deny));
    n2.settled(7);
    assert!(a.reaches(b_ip, 80));
    let mut open = a.connect(b_ip, 80).unwrap();
    round_trip(&mut open).unwrap();
    let mut repairs = n1.status().repairs;
    assert_eq!(repairs, 0);
    let mut broken = |what: &str, breaks: &dyn Fn()| {
        breaks();
        let took = eventually(what, S(5), || n1.status().repairs > repairs && a.reaches(b_ip, 80));
        repairs = n1.status().repairs;
        eprintln!("{what}: repaired in {took:?}");
    };
    let ours = |route: &trellis_netd::kernel::rtnl::Route| route.protocol == 84;
    broken("all routes deleted", &|| {
        n1.netns.rtnl(move |rtnl| {
            for route in rtnl.routes().unwrap().into_iter().filter(ours) {
                rtnl.delete_route(&route).unwrap();
            }
        });
    });
    broken("link deleted", &|| n1.netns.rtnl(|rtnl| rtnl.delete_link(&host_interface("a")).unwrap()));
    broken("gateway's address deleted", &|| {
        n1.netns.rtnl(|rtnl| rtnl.delete_address(1, "10.244.1.1/32".parse().unwrap()).unwrap());
    });
    round_trip(&mut open).expect("the connection has survived all of it");
    // The policy table, on the other node.
    assert!(!a.reaches(b_ip, 81), "refused by policy");
    let before = n2.status().repairs;
    let flushed = n2.netns.run(|| {
        use std::process::Command;
        Command::new("nft").args(["delete", "table", "inet", "trellis"]).status()
    });
    if !flushed.is_ok_and(|status| status.success()) {
        eprintln!("SKIPPED: part of drift_is_repaired: nft is not installed");
        return;
    }
    eventually("table restored", S(5), || n2.status().repairs > before && !a.reaches(b_ip, 81));
    assert!(a.reaches(b_ip, 80));
    round_trip(&mut open).expect("it survives the table's absence as well");
}

#[test]
fn a_route_that_cannot_be_made_keeps_no_pod_from_the_network() {
    if cannot_run("a_route_that_cannot_be_made_keeps_no_pod_from_the_network") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (c, c_ip) = n2.attach("c", json!({}));
    c.echo(80);
    // The network's broadcast address is nobody's: the kernel refuses it as a gateway.
    n1.change(Kind::Node, 5, node_object("n3", "172.30.0.255", "10.244.3.0/24"));
    n1.settled(5);
    let routed = || {
        let routes = n1.netns.rtnl(|rtnl| rtnl.routes().unwrap());
        routes.iter().any(|r| r.destination.to_string() == "10.244.3.0/24" && r.target != Target::Unreachable)
    };
    assert!(!routed(), "the positive control: the kernel has refused it");
    let (a, _) = n1.attach("a", json!({}));
    assert!(a.reaches(c_ip, 80));
    n1.detach("a");
    assert!(!n1.netns.rtnl(|r| r.links().unwrap()).iter().any(|link| link.name == host_interface("a")));
    n1.change(Kind::Node, 6, node_object("n3", "172.30.0.13", "10.244.3.0/24"));
    eventually("the route, once it can be made", S(5), routed);
}

#[test]
fn an_address_waits_for_those_who_have_not_heard_of_its_pods_end() {
    if cannot_run("an_address_waits_for_those_who_have_not_heard_of_its_pods_end") {
        return;
    }
    let (n1, _n2) = TestNode::two();
    let (_a, _) = n1.attach("a", json!({}));
    n1.detach("a");
    // The other kinds' watches are behind: what all have acted on need not include the Pod's end.
    let object = pod_object("a", "default", json!({}), None);
    n1.send(Event::Removed { kind: Kind::Pod, revision: 50, object });
    let file = n1.folder.path().join("ipam.json");
    let read = || std::fs::read_to_string(&file).unwrap();
    eventually("it is noted", S(40), || read().contains("goneRevision\":") && !read().contains("goneRevision\":null"));
    assert!(read().contains("goneRevision\":50"), "{}", read());
}

#[test]
fn a_detached_pod_leaves_nothing_and_its_address_rests() {
    if cannot_run("a_detached_pod_leaves_nothing_and_its_address_rests") {
        return;
    }
    let (n1, _n2) = TestNode::two();
    let (_a, a_ip) = n1.attach("a", json!({}));
    let (b, b_ip) = n1.attach("b", json!({}));
    b.echo(80);
    n1.detach("a");
    n1.detach("a");
    let links = n1.netns.rtnl(|rtnl| rtnl.links().unwrap());
    assert!(!links.iter().any(|link| link.name == host_interface("a")));
    let routes = n1.netns.rtnl(|rtnl| rtnl.routes().unwrap());
    assert!(!routes.iter().any(|route| route.destination.ip() == a_ip && route.destination.prefix() == 32));
    let table = n1.netns.run(|| format!("{:?}", policy_table()));
    assert!(!table.contains(&a_ip.to_string()) && table.contains(&b_ip.to_string()));
    let (_c, c_ip) = n1.attach("c", json!({}));
    assert!(c_ip != a_ip && c_ip != b_ip);
    assert_eq!(n1.status().attached.len(), 2);
    assert_eq!(n1.status().repairs, 0);
}

#[test]
fn routes_follow_gossip_when_the_control_plane_is_gone() {
    if cannot_run("routes_follow_gossip_when_the_control_plane_is_gone") {
        return;
    }
    use trellis_gossip::{Liveness, MemberView, NodeIdentity, View};
    let (n1, n2) = TestNode::two();
    let (a, _) = n1.attach("a", json!({}));
    let (quiet, _) = n1.attach("quiet", json!({}));
    let (b, b_ip) = n2.attach("b", json!({}));
    b.echo(80);
    assert!(a.reaches(b_ip, 80));
    let view = |liveness| {
        let identity = NodeIdentity {
            name: "n2".into(),
            address: "172.30.0.12:7946".parse().unwrap(),
            pod_cidr: Some("10.244.2.0/24".parse().unwrap()),
            version: String::new(),
            epoch: 1,
            api_addresses: Vec::new(),
        };
        Event::View(std::sync::Arc::new(View {
            members: vec![MemberView { identity, liveness, incarnation: 1 }],
            healthy: true,
        }))
    };
    n1.send(Event::MinApplied(0));
    n1.send(view(Liveness::Dead));
    n1.send(Event::Bookmark { revision: 25 });
    n1.settled(25);
    assert!(a.reaches(b_ip, 80), "the control plane says that its lease is alive");
    eventually("no way once the control plane is silent", S(30), || !a.reaches(b_ip, 80));
    assert!(is_unreachable(&quiet, b_ip), "told so");
    n1.send(view(Liveness::Alive));
    eventually("back", S(20), || a.reaches(b_ip, 80));
    // A node that the API removes loses its route.
    n1.send(Event::View(std::sync::Arc::default()));
    let (name, ip, cidr) = support::NODES[1];
    n1.remove(Kind::Node, 30, node_object(name, ip, cidr));
    n1.settled(30);
    assert!(!a.reaches(b_ip, 80));
}

#[test]
fn many_pods_at_once() {
    if cannot_run("many_pods_at_once") {
        return;
    }
    let (n1, _n2) = TestNode::two();
    let pods: Vec<_> = (0..30).map(|n| (format!("p{n}"), support::Netns::new())).collect();
    for (uid, pod) in &pods {
        n1.change(Kind::Pod, 2, pod_object(uid, "default", json!({"app": uid}), None));
        n1.hand_over(uid, pod);
    }
    let begin = std::time::Instant::now();
    let answers: Vec<_> = pods
        .iter()
        .map(|(uid, _)| {
            let (reply, answer) = tokio::sync::oneshot::channel();
            n1.send(Event::Attach { uid: uid.clone(), reply });
            answer
        })
        .collect();
    let ips: Vec<_> = answers.into_iter().map(|a| a.blocking_recv().unwrap().unwrap().address).collect();
    eprintln!("30 pods attached in {:?}", begin.elapsed());
    pods[29].1.echo(80);
    assert!(pods[0].1.reaches(ips[29], 80));
    assert_eq!(n1.status().repairs, 0);
}

#[test]
fn a_node_of_another_subnet_is_reported_until_it_is_not() {
    if cannot_run("a_node_of_another_subnet_is_reported_until_it_is_not") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (a, _) = n1.attach("a", json!({}));
    let (c, c_ip) = n2.attach("c", json!({}));
    c.echo(80);
    assert!(a.reaches(c_ip, 80), "positive control");
    let told = |peers: &[(&str, &str)]| {
        let unrouted = n1.running.as_ref().unwrap().outputs.unrouted.clone();
        let peers: Vec<_> = peers.iter().map(|(name, ip)| ((*name).to_owned(), ip.parse().unwrap())).collect();
        eventually("what is told of routes", S(20), || {
            let now = unrouted.borrow().clone();
            now.network == Some("172.30.0.11/24".parse().unwrap()) && now.peers.into_iter().eq(peers.iter().cloned())
        });
    };
    told(&[]);
    n1.change(Kind::Node, 20, node_object("n2", "172.31.0.12", "10.244.2.0/24"));
    told(&[("n2", "172.31.0.12")]);
    assert!(is_unreachable(&a, c_ip), "senders are told");
    n1.change(Kind::Node, 21, node_object("n2", "172.30.0.12", "10.244.2.0/24"));
    told(&[]);
    assert!(a.reaches(c_ip, 80));
}
