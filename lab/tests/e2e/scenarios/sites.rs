//! The example with a hub and two sites behind NAT, over wireguard-go.

use serde_json::json;
use trellis_lab_core::{
    backend::Backend,
    cluster::{api::condition, workload::web},
};

use crate::{
    cluster::Cluster,
    harness::{Outcome, Scenario},
    images,
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("sites_behind_nat_reach_each_other_through_the_hub", sites).long()];

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/sites/lab.yaml");
const BROKEN: &str = "Pods on node shop-1 cannot reach the Pods on shop-2,";

/// Returns its address.
fn start_pod(lab: &OwnLab, node: &str) -> String {
    let script = "busybox head -c 300000 /dev/zero >/www/large; exec httpd -f -p 8080 -h /www";
    let container = json!({"name": "c", "image": web::IMAGE, "command": ["sh", "-c", script]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node, "labels": {"app": node}},
        "spec": {"nodeName": node, "containers": [container]}});
    lab.apply("pod.json", &pod.to_string());
    lab.wait_ready("default", &format!("app={node}"), 1).remove(0).address
}

#[track_caller]
fn download(lab: &OwnLab, from: &str, address: &str) {
    let size =
        lab.in_pod(from, &format!("timeout 10 wget -qO /dev/shm/got http://{address}:8080/large; wc -c </dev/shm/got"));
    assert_eq!(size.trim(), "300000");
}

fn readiness(lab: &OwnLab, node: &str) -> String {
    condition(&lab.api.get("Node", "", node).unwrap().unwrap(), "Ready").unwrap().to_owned()
}

fn sites(_: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&["/usr/bin/wireguard-go", "/usr/bin/wg", "/usr/sbin/nft"]) {
        return Outcome::Skipped(why);
    }
    let mut lab = OwnLab::up_with("sites", &["-f", EXAMPLE]);
    lab.import_web_image();
    let [hub, first, second] = ["hub", "shop-1", "shop-2"].map(|node| start_pod(&lab, node));
    for (from, to) in [("shop-1", &second), ("shop-2", &first), ("shop-1", &hub), ("hub", &second)] {
        download(&lab, from, to);
    }
    // A closed port refuses a connection, unless it is behind NAT.
    let connect = |address| lab.on_node("shop-2", &format!("timeout 2 bash -c '</dev/tcp/{address}/9' || echo $?"));
    assert_eq!(["198.18.0.11", "198.18.0.12"].map(connect), ["1\n", "124\n"]);
    let why = |object: &str| lab.trellis(&["why", object]).ok();
    assert!(why("node/shop-1").contains("its Pods reach the Pod network of other nodes"));

    let block = "table ip block { chain forward { type filter hook forward priority -10; udp dport 4789 drop; }; }";
    lab.on_node("hub", &format!("echo '{block}' | nft -f -"));
    for object in ["node/shop-1", "pod/shop-1", "-A"] {
        let answer = why(object);
        assert!(answer.contains(BROKEN) && !answer.contains("node hub cannot"), "{answer}");
    }
    lab.on_node("hub", "nft delete table ip block");

    lab.run("add shop-3 --nat").ok();
    download(&lab, "shop-1", &start_pod(&lab, "shop-3"));
    lab.assert_refused("remove hub", "cannot remove node hub");

    lab.trellis(&["annotate", "node", "shop-1", "trellis.dev/node-monitor-grace-period=10m"]).ok();
    lab.lab.partition(&[vec!["shop-1".to_owned()]]).unwrap();
    lab.lab.kill("shop-3").unwrap();
    until("the loss of the site without a grace period", || {
        Some(readiness(&lab, "shop-3")).filter(|is| is != "Unknown").map_or(Ok(()), Err)
    });
    assert_eq!(readiness(&lab, "shop-1"), "True");
    lab.lab.heal().unwrap();
    lab.start("shop-3");
    lab.wait_all_nodes_ready();
    download(&lab, "shop-2", &first);
    Outcome::Passed
}
