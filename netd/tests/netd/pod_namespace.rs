//! What a Pod changes in its own network namespace stays as the Pod left it.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};

use serde_json::json;
use trellis_netd::engine::Event;
use trellis_netd::state::cluster::Kind;
use trellis_netd::subsystems::pods::links::host_interface;

use crate::other_software::shell;
use crate::services::dual_stack::fixture::{
    LIMIT, Pair, Pod, TARGET_PORT, edited, failure, gateway, nft, pod, running, turn_on,
};
use crate::support::{TestNode, eventually};

const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 1);
const KILL_SWITCH: &str = "ip -4 route del default; ip -6 route del default";

fn start(test: &str) -> Option<Pair> {
    let pair = Pair::new(test)?;
    turn_on(&pair, "auto");
    Some(pair)
}

/// Without what the kernel adds by itself, in its own time.
fn state(pod: &Pod) -> String {
    let script = "ip -oneline address show scope global; ip -4 route; ip -6 route | grep -v fe80 || true; ip rule
        ip neighbour show nud permanent | sort; ip link show up | sed -n 's/.* mtu //p' | cut -d' ' -f1";
    shell(&pod.netns, script)
}

fn default_routes(pod: &Pod) -> usize {
    shell(&pod.netns, "ip -4 route show default; ip -6 route show default").lines().count()
}

fn mtu(pod: &Pod) -> u32 {
    pod.netns.rtnl(|rtnl| rtnl.link("eth0").unwrap().unwrap().mtu)
}

/// An Attach makes netd look inside, and is answered after that pass.
fn inspect(node: &TestNode, name: &str) {
    node.try_attach(name).unwrap();
}

fn restart(pair: &mut Pair, pods: &[(&str, &Pod)], meanwhile: &str) {
    pair.n1.stop();
    shell(&pair.n1.netns, meanwhile);
    pair.n1.start();
    for (name, pod) in pods {
        pair.n1.hand_over(name, &pod.netns);
        inspect(&pair.n1, name);
    }
}

fn delete_link(name: &str) -> String {
    format!("ip link del {}", host_interface(name))
}

/// A Pod without a default route still reaches its gateway, where nothing listens.
fn reaches(pod: &Pod, gateway: impl Into<IpAddr>) -> bool {
    failure(&pod.netns, gateway, TARGET_PORT) == Some(ErrorKind::ConnectionRefused)
}

fn await_link(pod: &Pod) {
    eventually("the link works in both families", LIMIT, || reaches(pod, GATEWAY) && reaches(pod, gateway(1)));
}

#[test]
fn no_change_is_undone_by_a_resync_a_restart_or_an_upgrade() {
    let Some(mut pair) = start("no_change_is_undone_by_a_resync_a_restart_or_an_upgrade") else { return };
    let changes = [
        ("defaults", KILL_SWITCH),
        ("routes", "ip -4 route flush dev eth0; ip -6 route flush dev eth0"),
        ("addresses", "ip address flush dev eth0"),
        ("neighbours", "ip -4 neighbour flush dev eth0 nud permanent; ip -6 neighbour flush dev eth0 nud permanent"),
        ("rules", "ip rule add pref 9 prohibit"),
        ("down", "ip link set eth0 down; ip link set lo down"),
        ("renamed", "ip link set eth0 down; ip link set eth0 name wan"),
        ("small", "ip link set eth0 mtu 1200"),
        ("large", "ip link set eth0 mtu 9000"),
        ("sysctl", "echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6"),
    ];
    let pods = changes.map(|(name, _)| pod(&pair, &pair.n1, name));
    let named: Vec<(&str, &Pod)> = changes.iter().map(|(name, _)| *name).zip(&pods).collect();
    let states = || pods.each_ref().map(state);
    for ((name, script), pod) in changes.iter().zip(&pods) {
        let before = state(pod);
        shell(&pod.netns, script);
        assert_ne!(state(pod), before, "{name}: the positive control");
    }
    let changed = states();

    named.iter().for_each(|(name, _)| inspect(&pair.n1, name));
    assert_eq!(states(), changed);
    assert_eq!(pair.n1.status().repairs, 0);

    restart(&mut pair, &named, "true");
    assert_eq!(states(), changed, "after a restart");

    // Release 0.9.0 leaves no record.
    pods.iter().for_each(|pod| drop(shell(&pod.netns, "ip link set lo alias ''")));
    let with_eth0: Vec<_> = named.iter().copied().filter(|(name, _)| !["renamed", "large"].contains(name)).collect();
    restart(&mut pair, &with_eth0, "true");
    assert_eq!(states(), changed, "after an upgrade");
}

#[test]
fn a_recreated_link_keeps_a_kill_switch() {
    let Some(mut pair) = start("a_recreated_link_keeps_a_kill_switch") else { return };
    let [plain, private] = ["plain", "private"].map(|name| pod(&pair, &pair.n1, name));
    let delete_links = format!("{}; {}", delete_link("plain"), delete_link("private"));
    let check = |when: &str| {
        await_link(&plain);
        await_link(&private);
        assert_eq!([default_routes(&plain), default_routes(&private)], [2, 0], "{when}");
        assert_eq!([mtu(&plain), mtu(&private)], [1500, 1400], "{when}");
    };
    shell(&private.netns, "ip link set eth0 mtu 1400");
    inspect(&pair.n1, "private");

    shell(&private.netns, KILL_SWITCH);
    shell(&pair.n1.netns, &delete_links);
    check("lost before netd looked inside");

    restart(&mut pair, &[("plain", &plain), ("private", &private)], &delete_links);
    check("lost while netd was down");
}

#[test]
fn a_kill_switch_holds_although_netd_never_saw_it() {
    let Some(mut pair) = start("a_kill_switch_holds_although_netd_never_saw_it") else { return };
    let vpn = pod(&pair, &pair.n1, "vpn");
    let context = json!({"capabilities": {"add": ["NET_ADMIN"]}});
    let object = edited(running("vpn", &vpn), |json| json["spec"]["containers"][0]["securityContext"] = context);
    pair.put(Kind::Pod, &object);
    restart(&mut pair, &[("vpn", &vpn)], "true");
    assert_eq!(default_routes(&vpn), 2, "a restart alone removes nothing");

    pair.n1.stop();
    shell(&vpn.netns, KILL_SWITCH);
    shell(&pair.n1.netns, &delete_link("vpn"));
    pair.n1.start();
    pair.n1.hand_over("vpn", &vpn.netns);
    inspect(&pair.n1, "vpn");
    await_link(&vpn);
    assert_eq!(default_routes(&vpn), 0);
}

#[test]
fn pods_follow_the_nodes_mtu_and_keep_their_own_changes() {
    let Some(pair) = start("pods_follow_the_nodes_mtu_and_keep_their_own_changes") else { return };
    let [plain, private] = ["plain", "private"].map(|name| pod(&pair, &pair.n1, name));
    shell(&private.netns, &format!("{KILL_SWITCH}; ip link set eth0 mtu 1400"));
    // Below 1,280 bytes, the kernel takes IPv6 away.
    for (node, expected) in [(9000, [9000, 1400]), (1200, [1200, 1200]), (1500, [1500, 1400])] {
        shell(&pair.n1.netns, &format!("ip link set eth0 mtu {node}"));
        eventually("the new MTU", LIMIT, || [mtu(&plain), mtu(&private)] == expected);
    }
    await_link(&plain);
    await_link(&private);
    assert_eq!([default_routes(&plain), default_routes(&private)], [2, 0]);
}

#[test]
fn turning_ipv6_on_opens_no_way_around_a_kill_switch() {
    let Some(pair) = Pair::new("turning_ipv6_on_opens_no_way_around_a_kill_switch") else { return };
    let private = pod(&pair, &pair.n1, "private");
    shell(&private.netns, "ip route del default");
    turn_on(&pair, "auto");
    assert!(nft(&pair.n1, "list tables").contains("ip6"));
    shell(&pair.n1.netns, &delete_link("private"));
    assert_eq!(pair.n1.try_attach("private").unwrap().ipv6, None);
    eventually("the link", LIMIT, || reaches(&private, GATEWAY));
    assert_eq!(default_routes(&private), 0);
}

#[test]
fn the_status_lists_the_addresses_that_a_pod_has() {
    let Some(pair) = start("the_status_lists_the_addresses_that_a_pod_has") else { return };
    let web = pod(&pair, &pair.n1, "web");
    for (verb, address, expected) in [
        ("del", format!("{}/128", web.ip()), (true, false)),
        ("del", format!("{}/32", web.ipv4), (false, false)),
        ("add", format!("{}/128", web.ip()), (false, true)),
        ("add", format!("{}/32", web.ipv4), (true, true)),
    ] {
        shell(&web.netns, &format!("ip address {verb} {address} dev eth0"));
        inspect(&pair.n1, "web");
        let attached = pair.n1.status().attached.remove(0);
        assert_eq!((!attached.has_removed_ipv4, attached.ipv6.is_some()), expected, "{verb} {address}");
    }
}

#[test]
fn an_interface_that_was_hidden_from_multus_is_set_up_again() {
    let Some(pair) = start("an_interface_that_was_hidden_from_multus_is_set_up_again") else { return };
    let web = pod(&pair, &pair.n1, "web");
    shell(&web.netns, "ip link set eth0 down");
    inspect(&pair.n1, "web");
    assert_eq!(default_routes(&web), 0);
    pair.n1.send(Event::PluginsRan { uid: "web".into() });
    inspect(&pair.n1, "web");
    assert_eq!(default_routes(&web), 2);
    await_link(&web);
}
