//! What IPv6 changes about the node itself, and nodes or Pods on which it is not available.

use std::io::ErrorKind::TimedOut;
use std::net::{Ipv6Addr, SocketAddrV6, UdpSocket};
use std::os::fd::AsRawFd;

use trellis_netd::engine::Event;
use trellis_netd::state::cluster::Kind;
use trellis_netd::state::store::Store;

use super::fixture::*;
use crate::support::{AS_SEEN_OUTSIDE, NODES, Netns, OUTSIDE, TestNode, eventually, node_object};

/// Gives the nodes' link an IPv6 subnet, and routes between it and the machine outside through n1.
fn route_through_n1(pair: &Pair, outside: &Netns) {
    run(&pair.n1.netns, "ip address add 2001:db8:1::1/64 dev eth0 nodad");
    run(&pair.n2.netns, "ip address add 2001:db8:1::2/64 dev eth0 nodad");
    run(&pair.n2.netns, "ip route add 2001:db8::/64 via 2001:db8:1::1");
    run(outside, &format!("ip route add 2001:db8:1::/64 via {AS_SEEN_OUTSIDE6}"));
}

const NEIGHBOR: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, 9);

/// A machine at [`NEIGHBOR`] on the nodes' link, in a subnet that n2 reaches through n1. The underlay is the only
/// interface that counts as physical in a namespace.
fn neighbor(pair: &Pair) -> Netns {
    let neighbor = Netns::new();
    let fd = neighbor.fd();
    let path = format!("/proc/{}/fd/{}", std::process::id(), fd.as_raw_fd());
    run(&pair.n2.netns, "ip link add link eth0 name guest type macvlan");
    run(&pair.n2.netns, &format!("ip link set guest netns {path}"));
    // n1 would redirect it to n2, which a macvlan cannot reach directly.
    set_sysctl(&neighbor, "guest/accept_redirects", "0");
    run(&neighbor, "ip link set guest up");
    run(&neighbor, &format!("ip address add {NEIGHBOR}/64 dev guest nodad"));
    run(&neighbor, "ip route add 2001:db8:1::/64 via 2001:db8:2::1");
    run(&pair.n1.netns, "ip address add 2001:db8:2::1/64 dev eth0 nodad");
    run(&pair.n2.netns, "ip route add 2001:db8:2::/64 via 2001:db8:1::1");
    serve(&neighbor, "neighbor", 80);
    neighbor
}

fn await_problem(node: &TestNode, expected: Option<&str>) {
    node.send(Event::KernelChanged);
    eventually(&format!("the problem {expected:?}"), LIMIT, || match (node.status().ipv6_problem, expected) {
        (Some(problem), Some(expected)) => problem.contains(expected),
        (problem, expected) => problem.is_none() && expected.is_none(),
    });
}

/// When the machine's owner turns IPv6 forwarding on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Router {
    Never,
    Before,
    Later,
}

#[test]
fn only_a_router_forwards_between_physical_interfaces() {
    for router in [Router::Never, Router::Before, Router::Later] {
        let Some(mut pair) = Pair::new("only_a_router_forwards_between_physical_interfaces") else { return };
        let outside = outside(&pair);
        route_through_n1(&pair, &outside);
        let _neighbor = neighbor(&pair);
        set_sysctl(&pair.n1.netns, "all/forwarding", if router == Router::Before { "1" } else { "0" });
        turn_on(&pair, "auto");
        assert_eq!(sysctl(&pair.n1.netns, "lan0/accept_ra"), if router == Router::Before { "1" } else { "2" });
        if router == Router::Later {
            set_sysctl(&pair.n1.netns, "all/forwarding", "1");
        }

        // A new process must not take its own forwarding for the administrator's.
        pair.n1.stop();
        nft(&pair.n1, "flush ruleset");
        pair.n1.start();
        await_problem(&pair.n1, None);
        assert_eq!(tcp(&pair.n2.netns, OUTSIDE6, 80), "outside 2001:db8:1::2", "{router:?}: lan0 is virtual");
        let is_router = router != Router::Never;
        if is_router {
            assert_eq!(tcp(&pair.n2.netns, NEIGHBOR, 80), "neighbor 2001:db8:1::2", "{router:?}");
        } else {
            assert_eq!(failure(&pair.n2.netns, NEIGHBOR, 80), Some(TimedOut));
        }

        pair.n1.stop();
        let store = Store::open(pair.n1.folder.path()).unwrap();
        pair.n1.netns.run(move || trellis_netd::daemon::withdraw::withdraw(&store).unwrap());
        assert_eq!(sysctl(&pair.n1.netns, "all/forwarding"), if is_router { "1" } else { "0" });
        assert_eq!(nft(&pair.n1, "list tables"), "");
        let left = run(&pair.n1.netns, "ip -6 address") + &run(&pair.n1.netns, "ip -6 route");
        assert!(!left.contains("fd42:") && !left.contains("fe80::ac1e:b"), "{left}");
    }
}

#[test]
fn guests_on_a_bridge_keep_their_ipv6_even_if_it_is_the_underlay() {
    let Some(pair) = Pair::new("guests_on_a_bridge_keep_their_ipv6_even_if_it_is_the_underlay") else { return };
    let (node, guest) = (&pair.n1.netns, pair.n1.outside());
    let address = pair.n1.address;
    run(node, "ip link add br0 type bridge nf_call_ip6tables 1");
    run(node, "ip link set br0 up");
    run(node, "ip link set eth0 master br0");
    run(node, "ip link set lan0 master br0");
    run(node, "ip -4 address flush dev eth0");
    run(node, &format!("ip address add {address}/24 dev br0"));
    run(&guest, "ip link set eth0 address 02:00:00:00:00:09");
    run(&guest, &format!("ip address add {OUTSIDE6}/64 dev eth0 nodad"));
    run(&pair.n2.netns, "ip address add 2001:db8::2/64 dev eth0 nodad");
    serve(&guest, "guest", 80);
    turn_on(&pair, "auto");
    eventually("the guard knows the bridge", LIMIT, || nft(&pair.n1, "list table ip6 trellis-guard").contains("br0"));
    assert_eq!(tcp(&pair.n2.netns, OUTSIDE6, 80), "guest 2001:db8::2");
}

#[test]
fn a_link_local_router_answers_the_node_as_before() {
    let Some(pair) = Pair::new("a_link_local_router_answers_the_node_as_before") else { return };
    let (node, router) = (&pair.n1.netns, &pair.n2.netns);
    run(node, "ip -6 address flush dev eth0");
    run(node, "ip address add fe80::f000:0:0:1/64 dev eth0 nodad");
    run(node, "ip route add fe80::/64 dev eth0 metric 300");
    run(router, "ip address add fe80::1/64 dev eth0 nodad");
    // As release 0.9 left it.
    run(node, "ip address add fe80::ac1e:b/64 dev eth0 nodad noprefixroute");
    serve(router, "router", 53);
    let ask_router = || {
        let socket = node.run(|| {
            let socket = UdpSocket::bind("[::]:0").unwrap();
            let scope = nix::net::if_::if_nametoindex("eth0").unwrap();
            socket.connect(SocketAddrV6::new("fe80::1".parse().unwrap(), 53, 0, scope)).unwrap();
            socket
        });
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        udp(&socket).unwrap()
    };
    turn_on(&pair, "auto");
    assert_eq!(ask_router(), "router fe80::f000:0:0:1");
    assert!(run(node, "ip -6 address show dev lo deprecated").contains(&gateway(1).to_string()));

    run(node, "ip address del fe80::f000:0:0:1/64 dev eth0");
    assert_eq!(ask_router(), "router fe80::ac1e:b", "replies reach the only link-local address");
}

#[test]
fn a_node_that_cannot_carry_ipv6_says_why_and_starts_ipv4_pods() {
    let Some(pair) = Pair::new("a_node_that_cannot_carry_ipv6_says_why_and_starts_ipv4_pods") else { return };
    let (n1, n2) = (&pair.n1, &pair.n2);
    set_sysctl(&n1.netns, "all/disable_ipv6", "1");
    turn_on(&pair, "auto");
    await_problem(n1, Some("net.ipv6.conf.lo.disable_ipv6"));
    let (first, far) = (pod(&pair, n1, "first"), pod(&pair, n2, "far"));
    assert_eq!(first.ipv6, None);
    assert_eq!(tcp(&first.netns, far.ipv4, TARGET_PORT), format!("far {}", first.ipv4));

    set_sysctl(&n1.netns, "lo/disable_ipv6", "0");
    await_problem(n1, Some("net.ipv6.conf.eth0.disable_ipv6"));
    turn_on(&pair, "vxlan");
    await_problem(n1, None);
    let second = pod(&pair, n1, "second");
    expose(&pair, serde_json::json!({}), &[&far]);
    expect(&second.netns, far.ip(), TARGET_PORT, "far", second.ip());
    expect(&n1.netns, VIP6, 80, "far", gateway(1));

    run(&n1.netns, "ip link set eth0 mtu 1300");
    await_problem(n1, Some("MTU is 1250"));
    assert_eq!(tcp(&second.netns, far.ipv4, TARGET_PORT), format!("far {}", second.ipv4));
    run(&n1.netns, "ip link set eth0 mtu 1500");
    await_problem(n1, None);
    eventually("IPv6 is back", LIMIT, || failure(&second.netns, far.ip(), TARGET_PORT).is_none());
}

#[test]
fn a_pod_range_inside_the_nodes_own_network_takes_none_of_its_hosts() {
    let Some(pair) = Pair::new("a_pod_range_inside_the_nodes_own_network_takes_none_of_its_hosts") else { return };
    let outside = outside(&pair);
    run(&pair.n1.netns, "ip address add fd42::1:0:0:1/64 dev lan0 nodad");
    run(&outside, "ip address add fd42::1/64 dev eth0 nodad");
    turn_on(&pair, "auto");
    await_problem(&pair.n1, Some("overlaps the network of the node's address fd42::1:0:0:1/64"));
    assert_eq!(tcp(&pair.n1.netns, [0xfd42, 0, 0, 0, 0, 0, 0, 1_u16], 80), "outside fd42::1:0:0:1");
}

#[test]
fn a_pod_that_has_turned_ipv6_off_starts_with_ipv4() {
    let Some(pair) = Pair::new("a_pod_that_has_turned_ipv6_off_starts_with_ipv4") else { return };
    turn_on(&pair, "auto");
    let netns = Netns::new();
    set_sysctl(&netns, "all/disable_ipv6", "1");
    let (client, web) = (pod_in(&pair, &pair.n1, "client", netns), pod(&pair, &pair.n2, "web"));
    assert_eq!(client.ipv6, None);
    assert_eq!(tcp(&client.netns, web.ipv4, TARGET_PORT), format!("web {}", client.ipv4));
}

#[test]
fn a_node_that_loses_its_range_keeps_ipv6_until_its_last_ipv6_pod_is_gone() {
    let Some(pair) = Pair::new("a_node_that_loses_its_range_keeps_ipv6_until_its_last_ipv6_pod_is_gone") else {
        return;
    };
    turn_on(&pair, "auto");
    let _web = pod(&pair, &pair.n1, "web");
    let version = || {
        let text = std::fs::read_to_string(pair.n1.folder.path().join("ipam.json")).unwrap();
        serde_json::from_str::<serde_json::Value>(&text).unwrap()["version"].clone()
    };
    assert_eq!(version(), 2, "a release without IPv6 must not leave the Pod's policy to go stale");
    let (name, address, cidr) = NODES[0];
    pair.put(Kind::Node, &node_object(name, address, cidr));
    assert!(nft(&pair.n1, "list tables").contains("ip6 trellis\n"));

    pair.n1.detach("web");
    eventually("IPv6 is withdrawn", LIMIT, || !nft(&pair.n1, "list tables").contains("ip6") && version() == 1);
    assert_eq!(sysctl(&pair.n1.netns, "all/forwarding"), "0");
}

#[test]
fn after_a_change_of_range_no_new_pod_gets_the_old_one() {
    let Some(pair) = Pair::new("after_a_change_of_range_no_new_pod_gets_the_old_one") else { return };
    turn_on(&pair, "auto");
    let _old = pod(&pair, &pair.n1, "old");
    pair.put(Kind::Node, &edited(dual_stack_node(0), |json| json["spec"]["podCIDRs"][1] = "fd99::af4:100/120".into()));
    await_problem(&pair.n1, Some("earlier IPv6 range"));
    assert_eq!(pod(&pair, &pair.n1, "meanwhile").ipv6, None);

    pair.n1.detach("old");
    await_problem(&pair.n1, None);
    let [client, web] = ["client", "web"].map(|name| pod(&pair, &pair.n1, name));
    assert_eq!(web.ip().segments()[0], 0xfd99);
    expect(&client.netns, web.ip(), TARGET_PORT, "web", client.ip());
}

#[test]
fn another_programs_packet_mark_is_neither_changed_nor_masqueraded() {
    let Some(pair) = Pair::new("another_programs_packet_mark_is_neither_changed_nor_masqueraded") else { return };
    turn_on(&pair, "auto");
    let outside = outside(&pair);
    route_through_n1(&pair, &outside);
    expose(&pair, serde_json::json!({}), &[]);
    run(&pair.n2.netns, &format!("ip route add {OUTSIDE} via {}", pair.n1.address));
    run(&outside, &format!("ip route add {} via {AS_SEEN_OUTSIDE}", pair.n2.address));
    let mark = "chain early { type filter hook prerouting priority -150; tcp dport 80 mark set 0xca6c; }";
    let check = "chain late { type filter hook postrouting priority 200; tcp dport 80 mark != 0xca6c counter; }";
    nft(&pair.n1, &format!("table inet vpn {{ {mark}; {check}; }}"));
    assert_eq!(tcp(&pair.n2.netns, OUTSIDE, 80), format!("outside {}", pair.n2.address));
    assert_eq!(tcp(&pair.n2.netns, OUTSIDE6, 80), "outside 2001:db8:1::2");
    assert!(nft(&pair.n1, "list table inet vpn").contains("packets 0 "));
}
