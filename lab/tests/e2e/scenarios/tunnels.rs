//! Pod traffic in a tunnel: the cluster setting, the MTU, and who may send tunnel packets.

use std::collections::BTreeMap;

use serde_json::json;
use trellis_lab_core::{backend::Backend, base::wait, cluster::workload::web};

use crate::{
    cluster::{Cluster, LIMIT, Pod},
    harness::Outcome,
};

#[track_caller]
fn on_node(cluster: &Cluster, node: &str, script: &str) -> String {
    let ran = cluster.lab.run(node, &["/bin/bash", "-c", script], &BTreeMap::new()).unwrap();
    assert_eq!(ran.code, 0, "{script}: {}", ran.stderr);
    ran.stdout
}

#[track_caller]
fn until(what: &str, holds: impl Fn(&str) -> bool, read: impl Fn() -> String) {
    let check = || Some(read()).filter(|seen| !holds(seen)).map_or(Ok(()), Err);
    wait::until(what, LIMIT, check).unwrap_or_else(|e| panic!("{e}"));
}

/// Restores the default even if the scenario fails, because later scenarios share the lab.
pub(super) struct Mode<'a>(pub &'a Cluster);

impl Mode<'_> {
    pub fn set(&self, mode: &str) {
        self.0.trellis(&["cluster", "settings", "set", &format!("pod-network={mode}")]).ok();
    }
}

impl Drop for Mode<'_> {
    fn drop(&mut self) {
        self.0.trellis(&["cluster", "settings", "reset", "pod-network"]);
    }
}

/// A client on n4, and a server on n5 that logs its clients' addresses.
fn client_and_server(cluster: &Cluster) -> (Pod, Pod) {
    cluster.import_web_image();
    let script = "busybox head -c 300000 /dev/zero >/www/large; exec httpd -f -v -p 8080 -h /www";
    let [client, server] = [("client", "n4"), ("server", "n5")].map(|(name, node)| {
        let container = json!({"name": "c", "image": web::IMAGE, "command": ["sh", "-c", script]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
            "spec": {"nodeName": node, "containers": [container]}});
        cluster.apply("pod.json", &pod.to_string());
        cluster.wait_ready("default", &format!("app={name}"), 1).remove(0)
    });
    (client, server)
}

#[track_caller]
pub(super) fn await_route(cluster: &Cluster, node: &str, address: &str, device: &str) {
    let route = || on_node(cluster, node, &format!("ip route get {address} 2>&1; true"));
    until(&format!("a route over {device}"), |seen| seen.contains(&format!("dev {device} ")), route);
}

#[track_caller]
fn await_path(cluster: &Cluster, (client, server): &(Pod, Pod), device: &str, mtu: u32) {
    for (from, to) in [(client, server), (server, client)] {
        await_route(cluster, &from.node, &to.address, device);
        let link = || cluster.trellis(&["exec", &from.name, "--", "ip", "link", "show", "eth0"]).stdout;
        until(&format!("MTU {mtu}"), |seen| seen.contains(&format!("mtu {mtu} ")), link);
    }
    let requests = || {
        let log = cluster.trellis(&["logs", "server"]).ok();
        log.split([':', '[', ']', '\n']).filter(|part| *part == client.address).count()
    };
    let before = requests();
    let get = || cluster.ask_from_pod("default", "client", &format!("http://{}:8080/large", server.address)).stdout;
    until("a response of many full packets", |length| length == "300000", || get().len().to_string());
    until("the client's real address in the log", |new| new != "0", || (requests() - before).to_string());
    until(
        "the node's own request",
        |seen| seen.starts_with("Ok"),
        || format!("{:?}", cluster.ask("n1", &server.address, 8080).map(drop)),
    );
}

pub fn vxlan(cluster: &mut Cluster) -> Outcome {
    let pods = client_and_server(cluster);
    let routed = cluster.lab.topology().routing.is_routed();
    let mode = Mode(cluster);
    mode.set("vxlan");
    await_path(cluster, &pods, "trellis-vxlan", 1450);
    let ready = || cluster.trellis(&["net", "tunnels"]).ok();
    until("every node's device", |table| table.matches("VXLAN").count() == 5, ready);

    // A well-formed packet with the right VNI; its inner frame is addressed to nobody.
    let packet = format!("\\010\\0\\0\\0\\0\\0\\124\\0{}", "\\002".repeat(60));
    let received =
        || on_node(cluster, "n3", "awk '/trellis-vxlan/ { print $3 }' /proc/net/dev").trim().parse::<u64>().unwrap();
    let n3 = cluster.lab.topology().node("n3").unwrap().address;
    // busybox has no UDP client for arbitrary bytes, so the node's bash sends from the Pod's namespace.
    let send = |node: &str, prefix: &str| {
        on_node(cluster, node, &format!("{prefix} bash -c \"printf '{packet}' >/dev/udp/{n3}/4789\""))
    };
    let in_pod = "nsenter -n -t $(grep -l '^httpd' /proc/[0-9]*/comm | head -1 | cut -d/ -f3)";
    let arrivals = || {
        let before = received();
        for _ in 0..3 {
            send("n4", in_pod);
        }
        send("n4", "");
        until("the node's packet", |count| count != "0", || (received() - before).to_string());
        (received() - before).to_string()
    };
    // The device also counts path probes, so a round may have to be repeated.
    until("only the node's packet to arrive", |count| count == "1", arrivals);

    drop(mode);
    if !routed {
        await_path(cluster, &pods, "eth0", 1500);
        let links = || on_node(cluster, "n4", "ip -br link");
        until("the device's removal", |links| !links.contains("trellis-vxlan"), links);
    }
    Outcome::Passed
}

/// Checks encryption or the refusal, whichever this kernel allows. packaging/vm/three has a kernel with WireGuard.
pub fn wireguard(cluster: &mut Cluster) -> Outcome {
    let pods = client_and_server(cluster);
    let supported =
        on_node(cluster, "n4", "ip link add wg-test type wireguard && ip link del wg-test && echo yes; true")
            == "yes\n";
    let mode = Mode(cluster);
    mode.set("wireguard");
    let routes = || on_node(cluster, "n4", "ip route show proto 84");
    until("a route for unknown nodes' Pods", |routes| routes.contains("unreachable 10.244.0.0/16"), routes);
    if supported {
        await_path(cluster, &pods, "trellis-wg", 1440);
    } else {
        let table = || cluster.trellis(&["net", "tunnels"]).ok();
        until(
            "every node's refusal",
            |table| table.matches("the kernel does not support WireGuard").count() == 5,
            table,
        );
        until("no route to other nodes", |routes| !routes.contains(" via "), routes);
        assert_ne!(cluster.ask_from_pod("default", "client", &format!("http://{}:8080/large", pods.1.address)).code, 0);
        until(
            "the Node's condition",
            |text| text.contains("NetworkUnavailable"),
            || cluster.trellis(&["why", "node/n4"]).ok(),
        );
    }
    drop(mode);
    let routed = cluster.lab.topology().routing.is_routed();
    await_path(cluster, &pods, if routed { "trellis-vxlan" } else { "eth0" }, if routed { 1450 } else { 1500 });
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}
