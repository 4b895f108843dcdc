//! IPv6 between Pods, through Services and to the outside, on nodes that have no IPv6 between them.

pub(crate) mod fixture;
mod host;
mod policy;

use std::io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, WouldBlock};
use std::net::Ipv6Addr;

use serde_json::json;
use trellis_gossip::Liveness;
use trellis_netd::engine::Event;
use trellis_netd::state::cluster::Kind;

use self::fixture::*;
use super::view_with_n2;
use crate::support::{Netns, eventually};

#[test]
fn pods_and_services_work_over_direct_routes_and_vxlan() {
    for mode in ["auto", "vxlan"] {
        let Some(pair) = Pair::new("pods_and_services_work_over_direct_routes_and_vxlan") else { return };
        turn_on(&pair, mode);
        let (n1, n2, outside) = (&pair.n1, &pair.n2, outside(&pair));
        let (client, near, far) = (pod(&pair, n1, "client"), pod(&pair, n1, "near"), pod(&pair, n2, "far"));
        assert_eq!(far.ip(), ranges().pod_address(far.ipv4));
        expect(&client.netns, near.ip(), TARGET_PORT, "near", client.ip());
        expect(&client.netns, far.ip(), TARGET_PORT, "far", client.ip());
        expect(&n1.netns, far.ip(), TARGET_PORT, "far", gateway(1));
        expect(&client.netns, OUTSIDE6, 80, "outside", AS_SEEN_OUTSIDE6);

        expose(&pair, json!({"sessionAffinity": "ClientIP"}), &[&far]);
        expect(&client.netns, VIP6, 80, "far", client.ip());
        expect(&far.netns, VIP6, 80, "far", gateway(2));
        expect(&n1.netns, VIP6, 80, "far", gateway(1));
        expect(&outside, AS_SEEN_OUTSIDE6, 30080, "far", gateway(1));
        assert_eq!(failure(&client.netns, VIP6, 81), Some(ConnectionRefused));
        assert_eq!(failure(&client.netns, VIP, 80), Some(ConnectionRefused), "each family has its own endpoints");

        // Neither affinity nor a UDP flow stays with an endpoint that is gone.
        let flow = udp_flow(&client.netns, Ipv6Addr::UNSPECIFIED, VIP6, 80);
        assert!(udp(&flow).unwrap().starts_with("far "));
        expose(&pair, json!({"sessionAffinity": "ClientIP", "externalTrafficPolicy": "Local"}), &[&near]);
        assert!(udp(&flow).unwrap().starts_with("near "));
        expect(&client.netns, VIP6, 80, "near", client.ip());
        expect(&outside, AS_SEEN_OUTSIDE6, 30080, "near", OUTSIDE6);

        expose(&pair, json!({"sessionAffinity": "ClientIP"}), &[&near, &far]);
        (0..30).for_each(|_| assert_eq!(tcp(&client.netns, VIP6, 80), format!("near {}", client.ip())));
        let first = tcp(&n2.netns, VIP6, 80);
        (0..30).for_each(|_| assert_eq!(tcp(&n2.netns, VIP6, 80), first));

        let ports = json!([{"containerPort": TARGET_PORT, "hostPort": 81},
                           {"containerPort": TARGET_PORT, "hostPort": 82, "hostIP": "0.0.0.0"}]);
        pair.put(Kind::Pod, &edited(running("near", &near), |json| json["spec"]["containers"][0]["ports"] = ports));
        assert_eq!(tcp(&outside, AS_SEEN_OUTSIDE6, 81), format!("near {OUTSIDE6}"));
        assert_eq!(failure(&outside, AS_SEEN_OUTSIDE6, 82), Some(ConnectionRefused));

        let saved = nft(n1, "list ruleset");
        assert!(saved.contains("table ip6 trellis-services") && saved.contains("fib saddr . iif"), "{saved}");
        nft_in(&Netns::new(), &saved);
        for node in [n1, n2] {
            let before = node.status().repairs;
            node.send(Event::KernelChanged);
            node.status();
            assert_eq!(node.status().repairs, before, "{mode}: the kernel reads back as it was written");
        }
    }
}

#[test]
fn pods_and_services_work_over_wireguard() {
    let test = "pods_and_services_work_over_wireguard";
    let Some(pair) = Pair::new(test) else { return };
    if Netns::new().rtnl(|rtnl| rtnl.add_wireguard("probe")).is_err() {
        return eprintln!("SKIPPED: {test}: the kernel has no WireGuard");
    }
    turn_on(&pair, "wireguard");
    for (index, node) in [&pair.n1, &pair.n2].into_iter().enumerate() {
        let unpublished = &node.running.as_ref().unwrap().outputs.tunnel;
        eventually("a key", LIMIT, || unpublished.borrow().as_ref().is_some_and(|own| own.public_key.is_some()));
        let tunnel = serde_json::to_string(&*unpublished.borrow()).unwrap();
        let publish =
            |json: &mut serde_json::Value| json["metadata"]["annotations"]["trellis.dev/tunnel"] = json!(tunnel);
        pair.put(Kind::Node, &edited(dual_stack_node(index), publish));
        set_sysctl(&node.netns, "eth0/disable_ipv6", "1");
    }
    let outside = outside(&pair);
    let (client, far) = (pod(&pair, &pair.n1, "client"), pod(&pair, &pair.n2, "far"));
    expose(&pair, json!({}), &[&far]);
    expect(&client.netns, far.ip(), TARGET_PORT, "far", client.ip());
    expect(&client.netns, VIP6, 80, "far", client.ip());
    expect(&pair.n1.netns, VIP6, 80, "far", gateway(1));
    expect(&outside, AS_SEEN_OUTSIDE6, 30080, "far", gateway(1));
}

/// Otherwise an `ipBlock` for the Pod range would admit every client of a node port.
#[test]
fn nodes_of_one_ipv6_subnet_show_their_own_addresses_as_they_do_in_ipv4() {
    let Some(pair) = Pair::new("nodes_of_one_ipv6_subnet_show_their_own_addresses_as_they_do_in_ipv4") else { return };
    turn_on(&pair, "auto");
    let (n1, outside) = (&pair.n1, outside(&pair));
    let (client, far) = (pod(&pair, n1, "client"), pod(&pair, &pair.n2, "far"));
    expose(&pair, json!({}), &[&far]);
    let publish = |index: usize, address: &str| {
        let node = [n1, &pair.n2][index];
        run(&node.netns, &format!("ip address add {address}/64 dev eth0 nodad"));
        let internal = json!({"type": "InternalIP", "address": address});
        let add = |json: &mut serde_json::Value| json["status"]["addresses"].as_array_mut().unwrap().push(internal);
        pair.put(Kind::Node, &edited(dual_stack_node(index), add));
        pair.send(|_| Event::KernelChanged);
    };
    let assert_seen_as = |source: Ipv6Addr| {
        // Soon after an attach, netd reads a changed address only at its next tick.
        eventually("the source changes", LIMIT, || {
            let answers = [tcp(&outside, AS_SEEN_OUTSIDE6, 30080), tcp(&n1.netns, VIP6, 80)];
            answers.iter().all(|answer| *answer == format!("far {source}"))
        });
        expect(&outside, AS_SEEN_OUTSIDE6, 30080, "far", source);
        expect(&n1.netns, far.ip(), TARGET_PORT, "far", source);
        expect(&n1.netns, VIP6, 80, "far", source);
        expect(&client.netns, VIP6, 80, "far", client.ip());
    };
    publish(0, "2001:db8:1::1");
    assert_seen_as(gateway(1));
    publish(1, "2001:db8:1::2");
    assert_seen_as("2001:db8:1::1".parse().unwrap());

    run(&n1.netns, "ip address del 2001:db8:1::1/64 dev eth0");
    pair.send(|_| Event::KernelChanged);
    assert_seen_as(gateway(1));
}

#[test]
fn turning_ipv6_on_leaves_running_pods_and_the_ipv4_rules_alone() {
    let Some(pair) = Pair::new("turning_ipv6_on_leaves_running_pods_and_the_ipv4_rules_alone") else { return };
    let (client, old) = (pod(&pair, &pair.n1, "client"), pod(&pair, &pair.n2, "old"));
    let stream = client.netns.connect_within(LIMIT, old.ipv4, TARGET_PORT).unwrap();
    assert!(!nft(&pair.n1, "list tables").contains("ip6"));
    assert_eq!(sysctl(&pair.n1.netns, "all/forwarding"), "0");
    let forward = || nft(&pair.n1, "list chain inet trellis forward");
    let before = forward();

    turn_on(&pair, "auto");
    assert_eq!(ask(&stream).unwrap(), format!("old {}", client.ipv4));
    assert_eq!(forward(), before);
    assert_eq!(pair.n2.try_attach("old").unwrap().ipv6, None);
    let new = pod(&pair, &pair.n1, "new");
    assert_eq!(tcp(&new.netns, old.ipv4, TARGET_PORT), format!("old {}", new.ipv4));
    assert!(failure(&new.netns, ranges().pod_address(old.ipv4), TARGET_PORT).is_some());
    assert!(new.ipv6.is_some());
}

#[test]
fn a_lost_nodes_endpoints_go_and_its_connections_end() {
    let Some(pair) = Pair::new("a_lost_nodes_endpoints_go_and_its_connections_end") else { return };
    turn_on(&pair, "auto");
    let (n1, n2) = (&pair.n1, &pair.n2);
    let (client, near, lost) = (pod(&pair, n1, "client"), pod(&pair, n1, "near"), pod(&pair, n2, "lost"));
    expose(&pair, json!({}), &[&lost]);
    let streams = [(&client.netns, VIP6, 80), (&client.netns, lost.ip(), TARGET_PORT), (&n1.netns, VIP6, 80)];
    let streams = streams.map(|(from, to, port)| from.connect_within(LIMIT, to, port).unwrap());
    streams.iter().for_each(|stream| assert!(ask(stream).unwrap().starts_with("lost ")));
    expose(&pair, json!({}), &[&lost, &near]);

    nft(n2, "table inet cut { chain in { type filter hook prerouting priority -400; iifname eth0 drop; }; }");
    n1.send(view_with_n2(Liveness::Dead));
    let node = edited(dual_stack_node(1), |json| {
        json["metadata"]["annotations"][trellis_model::lost_pods::ANNOTATION] = json!("{}");
        json["status"]["conditions"][0]["status"] = json!("Unknown");
    });
    pair.send(|_| Event::MinApplied(0));
    pair.put(Kind::Node, &node);
    for stream in &streams {
        stream.set_nonblocking(true).unwrap();
        let mut error = WouldBlock;
        eventually("an idle connection ends", LIMIT, || {
            n1.send(Event::MinApplied(0));
            error = stream.peek(&mut [0]).unwrap_err().kind();
            error != WouldBlock
        });
        assert!([ConnectionReset, ConnectionAborted].contains(&error), "{error}");
    }
    (0..20).for_each(|_| assert_eq!(tcp(&client.netns, VIP6, 80), format!("near {}", client.ip())));
}
