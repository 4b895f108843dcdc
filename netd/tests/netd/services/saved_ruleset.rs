//! A firewall that is saved with `nft list ruleset` includes netd's tables.

use serde_json::json;
use trellis_netd::state::cluster::Kind;
use trellis_netd::subsystems::services::open_table;

use super::fixture::*;
use crate::support::{Netns, eventually, policy_object};

#[test]
fn the_listed_ruleset_loads_on_a_machine_that_has_just_booted() {
    let Some(pair) = Pair::new("the_listed_ruleset_loads_on_a_machine_that_has_just_booted") else { return };
    let n1 = &pair.n1;
    let (client, near, far) = (pair.pod(n1, "client"), pair.pod(n1, "near"), pair.pod(&pair.n2, "far"));
    pair.put(Kind::Service, &service("kube-system", "kube-dns", [10, 96, 0, 10].into(), json!({"ports": []})));
    pair.service(json!({"type": "LoadBalancer", "ingress": [n1.address], "externalTrafficPolicy": "Local",
                        "loadBalancerSourceRanges": ["192.0.2.0/24", "10.1.2.3/32"], "sessionAffinity": "ClientIP"}));
    pair.endpoints(&[&near, &far]);
    let ports = json!([{"port": 8080}, {"protocol": "UDP", "port": 10, "endPort": 20}, {"protocol": "SCTP"}]);
    let block = json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["192.0.2.0/24"]}});
    let policy = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}], "ports": ports}],
                        "egress": [{"to": [block]}, {"ports": ports}]});
    pair.put(Kind::NetworkPolicy, &policy_object("all", policy));
    // This adds an affinity entry.
    tcp(&client.netns, VIP, 80);
    for mode in ["vxlan", "wireguard"] {
        pair.pod_network(mode);
        let saved = nft(n1, "list ruleset");
        for part in ["trellis-tunnel", "trellis-nat", "internal-pick-2-sticky", "peers-", "expires", "counter packets"]
        {
            assert!(saved.contains(part), "no {part} in {saved}");
        }
        let booted = Netns::new();
        nft_in(&booted, &saved);
        let elements = |netns: &Netns| netns.run(|| open_table().unwrap().read().unwrap().unwrap().elements);
        assert_eq!(elements(&booted), elements(&n1.netns));
        // Reloading the firewall.
        nft_in(&booted, &format!("flush ruleset\n{saved}"));
    }
}

#[test]
fn nothing_of_a_stale_ruleset_is_preserved_without_a_control_plane() {
    let Some(mut pair) = Pair::new("nothing_of_a_stale_ruleset_is_preserved_without_a_control_plane") else { return };
    let [client, old, new] = ["client", "old", "new"].map(|name| pair.pod(&pair.n1, name));
    let isolate = |name: &str| policy_object("deny", json!({"podSelector": {"matchLabels": {"app": name}}}));
    pair.service(json!({"sessionAffinity": "ClientIP"}));
    pair.endpoints(&[&old]);
    pair.put(Kind::NetworkPolicy, &isolate("new"));
    assert_eq!(servers(&client.netns, VIP, 80), ["old"]);
    let saved = nft(&pair.n1, "list ruleset");

    pair.endpoints(&[&new]);
    pair.put(Kind::NetworkPolicy, &isolate("old"));
    pair.n1.stop();
    nft(&pair.n1, &format!("flush ruleset\n{saved}"));
    assert!(is_dropped(&client.netns, new.ip, TARGET_PORT), "the stale policy is in force");
    pair.n1.start();
    pair.n1.status();
    assert_eq!(servers(&client.netns, VIP, 80), ["new"]);
    assert!(is_dropped(&client.netns, old.ip, TARGET_PORT));

    nft(&pair.n1, &format!("flush ruleset\n{saved}"));
    eventually("a running netd repairs it too", LIMIT, || client.netns.connect(new.ip, TARGET_PORT).is_ok());
    pair.n1.status();
    assert_eq!(servers(&client.netns, VIP, 80), ["new"]);
}
