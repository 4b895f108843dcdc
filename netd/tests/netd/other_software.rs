//! Docker's, Tailscale's and an administrator's rules on a node.

use std::process::Command;

use serde_json::json;
use trellis_netd::state::cluster::{Incoming, Kind};
use trellis_netd::state::store::Store;

use crate::services::fixture::{LIMIT, Pair, TARGET_PORT, edited, is_dropped, nft, tcp};
use crate::support::{Netns, eventually, namespace_object, policy_object};

pub fn kube_system(adjust: bool) -> Incoming {
    let features = json!({"adjustHostNetwork": adjust}).to_string();
    let annotations = json!({"trellis.dev/network-features": features, "trellis.dev/pod-cidrs": "10.244.0.0/16"});
    edited(namespace_object("kube-system"), |json| json["metadata"]["annotations"] = annotations)
}

pub fn shell(netns: &Netns, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]);
    let output = netns.run(move || command.output().unwrap());
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn pods_are_exempt_from_defaults_but_not_from_deliberate_rules() {
    let Some(mut pair) = Pair::new("pods_are_exempt_from_defaults_but_not_from_deliberate_rules") else { return };
    let (client, server) = (pair.pod(&pair.n1, "client"), pair.pod(&pair.n2, "server"));
    let state = |pair: &Pair| shell(&pair.n2.netns, "nft list table ip filter; ip rule; ls /proc/sys/net/ipv4/conf");
    let wait_for = |accepts, rules| {
        let counts = || ["trellis-netd", "5200:"].map(|word| state(&pair).matches(word).count());
        eventually("netd's rules", LIMIT, || counts() == [accepts, rules]);
    };
    nft(&pair.n2, "table ip filter { chain FORWARD { type filter hook forward priority 0; policy drop; }; }");
    shell(&pair.n2.netns, "ip route add blackhole 10.0.0.0/8 table 52; ip rule add pref 5270 lookup 52");
    shell(&pair.n2.netns, "echo 0 >/proc/sys/net/ipv4/conf/eth0/forwarding");
    pair.put(Kind::Namespace, &kube_system(true));
    wait_for(0, 1);
    nft(&pair.n2, "add chain ip filter DOCKER-USER");
    assert!(tcp(&client.netns, server.ip, TARGET_PORT).starts_with("server"));

    nft(&pair.n2, "add rule ip filter FORWARD tcp dport 81 drop");
    eventually("the later rule wins", LIMIT, || is_dropped(&client.netns, server.ip, 81));
    pair.put(Kind::NetworkPolicy, &policy_object("deny", json!({"podSelector": {}, "policyTypes": ["Ingress"]})));
    pair.service(json!({}));
    nft(&pair.n2, "table ip vpn { chain c { type filter hook prerouting priority 0; meta mark set 0x2710; }; }");
    assert!(is_dropped(&client.netns, server.ip, TARGET_PORT));

    nft(&pair.n2, "add chain ip filter ufw-track-forward");
    for (verb, accepts) in [("add", 0), ("delete", 2)] {
        nft(&pair.n2, &format!("{verb} chain ip filter ufw-user-forward"));
        wait_for(accepts, 1);
    }
    for (adjust, accepts, rules) in [(false, 0, 0), (true, 2, 1)] {
        pair.put(Kind::Namespace, &kube_system(adjust));
        wait_for(accepts, rules);
    }
    pair.n2.stop();
    let store = Store::open(pair.n2.folder.path()).unwrap();
    pair.n2.netns.run(move || trellis_netd::daemon::withdraw::withdraw(&store).unwrap());
    let left = state(&pair);
    assert!(
        left.contains("dport 81") && left.contains("5270:") && !left.contains("10.244") && !left.contains("trl"),
        "{left}"
    );
}

#[test]
fn the_setting_removes_and_restores_the_probes() {
    let Some(pair) = Pair::new("the_setting_removes_and_restores_the_probes") else { return };
    for is_off in [false, true, false] {
        let features = json!({"noPathProbes": is_off}).to_string();
        let namespace = edited(kube_system(true), |json| {
            json["metadata"]["annotations"]["trellis.dev/network-features"] = features.into()
        });
        pair.put(Kind::Namespace, &namespace);
        let found = shell(&pair.n1.netns, "ip link; ip route");
        assert_eq!(found.contains("trl-probe"), !is_off, "{found}");
        assert_eq!(found.contains("10.244.1.255"), !is_off, "{found}");
    }
}
