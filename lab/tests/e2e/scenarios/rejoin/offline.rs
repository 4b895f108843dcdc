//! A one-node cluster whose machine has no address for a while.

use std::process::Command;

use serde_json::json;
use trellis_lab_core::base::netns;
use trellis_lab_core::cluster::api::condition;
use trellis_lab_core::cluster::workload::web;

use super::{Server, await_healthy, own_lab, until};
use crate::cluster::{Cluster, LIMIT, run};
use crate::harness::Outcome;

const CLIENT: &str = "busybox nslookup kubernetes.default.svc.cluster.local
    busybox nc -w 2 10.96.0.1 443 -e busybox true
    busybox nc -w 2 $HOST_IP 6443 -e busybox true
    timeout 2 wget -q -O - http://$SERVICE/";

fn in_network_of_node(cluster: &Cluster, script: &str) {
    let mut command = Command::new("sh");
    command.args(["-ec", script]);
    netns::inside(cluster.lab.init_of("n1").unwrap().pid, move || Ok(run(&mut command, LIMIT))).unwrap().ok();
}

/// Starts a Pod on each network, and uses the API, DNS and the server's Service from it.
#[track_caller]
fn works(cluster: &Cluster, stage: &str) {
    for host_network in [false, true] {
        let name = format!("{stage}-{host_network}");
        let env = json!([{"name": "HOST_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}},
            {"name": "SERVICE", "value": "10.96.0.80"}]);
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
            "hostNetwork": host_network, "dnsPolicy": "ClusterFirstWithHostNet", "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": web::IMAGE, "env": env,
                "command": ["sh", "-c", "echo started; sleep 1000"]}]}});
        until("an accepted Pod", || cluster.api.apply(&pod).map_err(|e| e.to_string()));
        cluster.wait_pod(&name, "Ready", |pod| condition(pod, "Ready") == Some("True"));
        let logs = vec!["logs", &name];
        let exec = vec!["exec", &name, "--", "sh", "-ec", CLIENT];
        for (args, expected) in [(logs, "started"), (exec, "on-n1")] {
            until(&format!("{} of {name}", args[0]), || {
                let ran = cluster.trellis(&args);
                if ran.code == 0 && ran.stdout.contains(expected) { Ok(()) } else { Err(format!("{ran:?}")) }
            });
        }
    }
}

pub fn only_node(_: &mut Cluster) -> Outcome {
    let cluster = own_lab(1, 0);
    let server = Server::start(&cluster, "n1");
    cluster.trellis(&["label", "pod", &server.name, "app=server"]).ok();
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "server"}, "spec": {
        "clusterIP": "10.96.0.80", "selector": {"app": "server"}, "ports": [{"port": 80, "targetPort": super::PORT}]}});
    cluster.api.apply(&service).unwrap();

    in_network_of_node(&cluster, "ip link set eth0 down");
    works(&cluster, "down");
    in_network_of_node(&cluster, "ip address flush dev eth0");
    works(&cluster, "flushed");
    for daemon in ["control-plane", "node-agent", "netd"] {
        cluster.lab_command(&["daemon", "restart", "n1", daemon]).ok();
    }
    works(&cluster, "restarted");

    in_network_of_node(&cluster, "ip link set eth0 up; ip address add 172.30.0.111/24 dev eth0");
    until("the Node's new address", || {
        let node = cluster.api.get("Node", "", "n1").map_err(|e| e.to_string())?.unwrap_or_default();
        let address = &node["status"]["addresses"][0]["address"];
        if address == "172.30.0.111" { Ok(()) } else { Err(address.to_string()) }
    });
    works(&cluster, "moved");
    in_network_of_node(&cluster, "test -z \"$(ip route show table local proto 84)\"");
    let pod = server.serves(&cluster, &server);
    assert_eq!(pod["status"]["containerStatuses"][0]["containerID"], server.container);
    await_healthy(&cluster);
    Outcome::Passed
}
