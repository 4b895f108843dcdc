//! No Pod is reachable over IPv6 where its policy forbids it, and none can pass for another.

use std::io::ErrorKind::{ConnectionReset, TimedOut};
use std::net::{Ipv6Addr, UdpSocket};

use serde_json::json;
use trellis_netd::engine::Event;
use trellis_netd::state::cluster::Kind;
use trellis_proto::pod_link::host_interface;

use super::fixture::*;
use crate::support::{Netns, eventually, policy_object};

fn admit_only_friend(pair: &Pair) {
    let from = json!([{"podSelector": {"matchLabels": {"app": "friend"}}}]);
    let spec = json!({"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": from}]});
    pair.put(Kind::NetworkPolicy, &policy_object("web", spec));
}

#[test]
fn a_policy_holds_from_the_first_packet_and_while_netd_is_down() {
    let Some(mut pair) = Pair::new("a_policy_holds_from_the_first_packet_and_while_netd_is_down") else { return };
    admit_only_friend(&pair);
    turn_on(&pair, "auto");
    let [friend, stranger] = ["friend", "stranger"].map(|name| pod(&pair, &pair.n1, name));
    let web = pod(&pair, &pair.n2, "web");
    expose(&pair, json!({}), &[&web]);
    let assert_holds = |when: &str| {
        for (address, port) in [(web.ip(), TARGET_PORT), (VIP6, 80)] {
            assert_eq!(tcp(&friend.netns, address, port), format!("web {}", friend.ip()), "{when}");
            assert_eq!(failure(&stranger.netns, address, port), Some(TimedOut), "{when}");
        }
    };
    assert_holds("at first");
    pair.n2.stop();
    assert_holds("while netd is down");

    std::fs::remove_file(pair.n2.folder.path().join("ipam.json")).unwrap();
    pair.n2.start();
    assert_eq!(pair.n2.status().attached[0].ipv6, web.ipv6, "it is adopted from the kernel");
    assert_holds("without the state file");

    nft(&pair.n2, "flush ruleset");
    eventually("the tables are back", LIMIT, || nft(&pair.n2, "list tables").contains("ip6 trellis-guard"));
    assert_holds("after a repair");
}

#[test]
fn a_new_policy_ends_connections_and_an_ip_block_is_of_one_family() {
    let Some(pair) = Pair::new("a_new_policy_ends_connections_and_an_ip_block_is_of_one_family") else { return };
    turn_on(&pair, "auto");
    let (client, web) = (pod(&pair, &pair.n1, "client"), pod(&pair, &pair.n2, "web"));
    let _outside = outside(&pair);
    let stream = client.netns.connect_within(LIMIT, web.ip(), TARGET_PORT).unwrap();
    ask(&stream).unwrap();
    let allow = |block| {
        let selector = json!({"matchLabels": {"app": "client"}});
        let spec =
            json!({"podSelector": selector, "policyTypes": ["Egress"], "egress": [{"to": [{"ipBlock": block}]}]});
        pair.put(Kind::NetworkPolicy, &policy_object("out", spec));
    };
    allow(json!({"cidr": "0.0.0.0/0"}));
    assert_eq!(ask(&stream).unwrap_err().kind(), ConnectionReset);
    assert_eq!(failure(&client.netns, OUTSIDE6, 80), Some(TimedOut));
    assert!(tcp(&client.netns, web.ipv4, TARGET_PORT).starts_with("web "));

    allow(json!({"cidr": "::/0", "except": ["fd42::/96"]}));
    assert!(tcp(&client.netns, OUTSIDE6, 80).starts_with("outside "));
    assert_eq!(failure(&client.netns, web.ip(), TARGET_PORT), Some(TimedOut));
    assert_eq!(failure(&client.netns, web.ipv4, TARGET_PORT), Some(TimedOut));
}

#[test]
fn an_ip_block_takes_a_node_ports_client_for_its_node_and_not_for_a_pod() {
    let Some(pair) = Pair::new("an_ip_block_takes_a_node_ports_client_for_its_node_and_not_for_a_pod") else { return };
    turn_on(&pair, "auto");
    let (client, web) = (pod(&pair, &pair.n1, "client"), pod(&pair, &pair.n2, "web"));
    let outside = outside(&pair);
    expose(&pair, json!({}), &[&web]);
    let internal = json!({"type": "InternalIP", "address": AS_SEEN_OUTSIDE6});
    let publish = |json: &mut serde_json::Value| json["status"]["addresses"].as_array_mut().unwrap().push(internal);
    pair.put(Kind::Node, &edited(dual_stack_node(0), publish));
    for (block, admits_outside, admits_pod) in [
        (json!({"cidr": "fd42::/96"}), false, true),
        (json!({"cidr": "::/0", "except": ["fd42::/96"]}), true, false),
        (json!({"cidr": "::/0", "except": ["2001:db8::/64"]}), false, true),
        (json!({"cidr": "2001:db8::/64"}), true, false),
        (json!({"cidr": format!("{}/128", gateway(1))}), true, false),
    ] {
        let spec = json!({"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": [{"ipBlock": block}]}]});
        pair.put(Kind::NetworkPolicy, &policy_object("web", spec));
        for (from, to, port, is_admitted) in [
            (&outside, AS_SEEN_OUTSIDE6, 30080, admits_outside),
            (&pair.n1.netns, web.ip(), TARGET_PORT, admits_outside),
            (&client.netns, web.ip(), TARGET_PORT, admits_pod),
        ] {
            if is_admitted {
                assert!(tcp(from, to, port).starts_with("web "), "{block}");
            } else {
                assert_eq!(failure(from, to, port), Some(TimedOut), "{block}: {to}");
            }
        }
    }
}

#[test]
fn another_programs_packet_mark_admits_nothing_in_a_cluster_without_ipv6_services() {
    let test = "another_programs_packet_mark_admits_nothing_in_a_cluster_without_ipv6_services";
    let Some(pair) = Pair::new(test) else { return };
    admit_only_friend(&pair);
    turn_on(&pair, "auto");
    let [friend, stranger, web] = ["friend", "stranger", "web"].map(|name| pod(&pair, &pair.n1, name));
    let mark = trellis_netd::subsystems::services::HAIRPIN_MARK;
    nft(
        &pair.n1,
        &format!("table ip6 other {{ chain c {{ type filter hook prerouting priority 0; mark set {mark}; }}; }}"),
    );
    assert!(tcp(&friend.netns, web.ip(), TARGET_PORT).starts_with("web "));
    assert_eq!(failure(&stranger.netns, web.ip(), TARGET_PORT), Some(TimedOut));
}

/// Sends from a forged source, and then from the honest one. Only the second datagram may arrive.
#[track_caller]
fn assert_cannot_forge(sender: &Netns, forged: Ipv6Addr, honest: (&Netns, Ipv6Addr), receiver: &Pod) {
    let socket = receiver.netns.run(|| UdpSocket::bind("[::]:0").unwrap());
    socket.set_read_timeout(Some(LIMIT)).unwrap();
    let port = socket.local_addr().unwrap().port();
    run(sender, &format!("ip address add {forged}/128 dev eth0 nodad preferred_lft 0"));
    udp_flow(sender, forged, receiver.ip(), port).send(b"forged").unwrap();
    udp_flow(honest.0, honest.1, receiver.ip(), port).send(b"honest").unwrap();
    let mut received = [0; 6];
    socket.recv(&mut received).unwrap();
    assert_eq!(&received, b"honest", "{forged}");
}

#[test]
fn nobody_can_use_another_pods_address() {
    let Some(pair) = Pair::new("nobody_can_use_another_pods_address") else { return };
    let old = pod(&pair, &pair.n1, "old");
    turn_on(&pair, "auto");
    let [liar, friend, web] = ["liar", "friend", "web"].map(|name| pod(&pair, &pair.n1, name));
    let remote = pod(&pair, &pair.n2, "remote");
    for forged in [friend.ip(), remote.ip(), OUTSIDE6] {
        assert_cannot_forge(&liar.netns, forged, (&liar.netns, liar.ip()), &web);
    }
    let outside = outside(&pair);
    run(&outside, &format!("ip route add fd42::/96 via {AS_SEEN_OUTSIDE6}"));
    assert_cannot_forge(&outside, friend.ip(), (&outside, OUTSIDE6), &web);

    set_sysctl(&pair.n1.netns, "all/disable_ipv6", "0");
    pair.n1.send(Event::KernelChanged);
    let setting = format!("{}/disable_ipv6", host_interface("old"));
    eventually("a Pod without an IPv6 policy has no IPv6", LIMIT, || sysctl(&pair.n1.netns, &setting) == "1");
    assert_eq!(old.ipv6, None);
}

#[test]
fn under_wireguard_no_ipv6_packet_of_a_pod_crosses_the_underlay() {
    let Some(pair) = Pair::new("under_wireguard_no_ipv6_packet_of_a_pod_crosses_the_underlay") else { return };
    turn_on(&pair, "auto");
    let (near, far) = (pod(&pair, &pair.n1, "near"), pod(&pair, &pair.n2, "far"));
    expect(&far.netns, near.ip(), TARGET_PORT, "near", far.ip());
    let received = near.netns.run(|| UdpSocket::bind("[::]:9000").unwrap());
    received.set_read_timeout(Some(LIMIT)).unwrap();

    // Only n1 learns of the mode, so n2 goes on sending as before.
    let namespace = edited(crate::support::namespace_object("kube-system"), |json| {
        json["metadata"]["annotations"] = json!({"trellis.dev/pod-network": "wireguard"});
    });
    pair.n1.change(Kind::Namespace, 100, namespace);
    pair.n1.settled(100);
    assert!(run(&pair.n1.netns, "ip -6 route").lines().all(|route| !route.contains(" via ")));
    udp_flow(&far.netns, far.ip(), near.ip(), 9000).send(b"plain").unwrap();
    udp_flow(&pair.n1.netns, gateway(1), near.ip(), 9000).send(b"local").unwrap();
    let mut first = [0; 5];
    received.recv(&mut first).unwrap();
    assert_eq!(&first, b"local");
}
