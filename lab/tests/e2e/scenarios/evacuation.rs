//! Nodes that shut down or lose their disk. Each scenario has its own lab.

use std::{net::SocketAddr, thread, time::Duration};

use serde_json::json;
use trellis_lab_core::{
    backend::{ChaosBackend, namespaces::outside::client::OutsideClient},
    cluster::workload::web,
};

use super::virtual_ips::wait_holders;
use crate::{
    cluster::Cluster,
    harness::{Outcome, Scenario},
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("a_clean_reboot_fails_no_request", |_| reboots(1)),
    Scenario::new("ten_clean_reboots_fail_no_request", |_| reboots(10)).long(),
    Scenario::new("a_node_with_a_hanging_or_aborted_disk_says_so_and_loses_its_pods", sick_disk).long(),
];

const VIRTUAL_IP: &str = "172.30.0.200";
const REQUEST_LIMIT: Duration = Duration::from_secs(10);
/// Takes 0.3 s for a request, so that one is always open. On SIGTERM it stops listening at once, and finishes those.
const SERVER: &str = r"cd /www; busybox mkdir -p cgi-bin
printf '#!/bin/sh\nsleep 0.3; echo Content-Type: text/plain; echo; echo served\n' >cgi-bin/index.cgi
busybox chmod +x cgi-bin/index.cgi
httpd -f -p 8080 -h /www & trap 'kill $!; sleep 2; exit' TERM; wait";

/// Every node is a member. The holder of the virtual IP, the leader and a replica's node take turns.
fn reboots(count: usize) -> Outcome {
    let lab = OwnLab::up_with("reboot", &["--control-planes", "3", "--workers", "0"]);
    lab.import_web_image();
    lab.trellis(&["cluster", "settings", "set", &format!("load-balancer-pool={VIRTUAL_IP}")]).ok();
    let spec =
        json!({"type": "LoadBalancer", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": web::PORT}]});
    lab.api.apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec})).unwrap();
    // The first reboot takes the address and both replicas at once.
    let near_holder = json!({"weight": 100, "preference": {"matchExpressions": [
        {"key": "kubernetes.io/hostname", "operator": "In", "values": wait_holders(&lab, 1)}]}});
    let mut deployment = web::deployment("web", 2);
    deployment["spec"]["template"]["spec"] = json!({
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [near_holder]}},
        "containers": [{"name": "c", "image": web::IMAGE, "command": ["sh", "-c", SERVER],
            "readinessProbe": {"tcpSocket": {"port": web::PORT}, "periodSeconds": 1, "timeoutSeconds": 10}}]});
    lab.api.apply(&deployment).unwrap();
    let client = OutsideClient::connect(&lab.lab).unwrap();
    let request = || match client.get(SocketAddr::new(VIRTUAL_IP.parse().unwrap(), 80), REQUEST_LIMIT) {
        Ok(response) if response.body.contains("served") => Ok(()),
        other => Err(format!("{other:?}")),
    };
    lab.wait_ready("default", "app=web", 2);
    until("the first answer", request);

    for round in 0..count {
        let node = match round % 3 {
            0 => wait_holders(&lab, 1).remove(0),
            1 => leader(&lab),
            _ => lab.wait_ready("default", "app=web", 2).remove(0).node,
        };
        thread::scope(|scope| {
            let reboot = scope.spawn(|| {
                lab.lab_command(&["shutdown", &node]).ok();
                lab.start(&node);
                lab.wait_all_nodes_ready();
                lab.wait_settled("app=web", 2);
            });
            while !reboot.is_finished() {
                assert_eq!(request(), Ok(()), "in round {round}, which reboots {node}");
            }
        });
    }
    Outcome::Passed
}

fn leader(lab: &Cluster) -> String {
    until("a leader", || {
        let status = lab.api.status().map_err(|error| error.to_string())?;
        let leader = status.members.into_iter().find(|member| member.id == status.leader_id);
        leader.map(|member| member.name).ok_or_else(|| "none".to_owned())
    })
}

/// Thaws the disk also after a panic: processes that wait for it cannot be killed.
struct Frozen<'a>(&'a OwnLab);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.0.lab_command(&["exec", "n2", "--", "fsfreeze", "--unfreeze", "/var/lib/trellis"]);
    }
}

fn sick_disk(_: &mut Cluster) -> Outcome {
    let lab = OwnLab::up_with("sick", &["--control-planes", "1", "--workers", "1"]);
    if !lab.lab.loses_unsynced_writes("n2") {
        return Outcome::Skipped("the nodes have no disks of their own".to_owned());
    }
    lab.import_web_image();
    lab.api.apply(&web::deployment("web", 2)).unwrap();
    assert!(lab.wait_ready("default", "app=web", 2).iter().any(|pod| pod.node == "n2"));
    let wait_evacuated = |cause: &str| {
        until(cause, || {
            let report = lab.trellis(&["why", "node/n2"]).stdout;
            if report.contains(cause) { Ok(()) } else { Err(report) }
        });
        until("both replicas on n1", || {
            let moved = lab.ready_pods("default", "app=web").iter().filter(|pod| pod.node == "n1").count();
            if moved == 2 { Ok(()) } else { Err(moved.to_string()) }
        });
    };

    let frozen = Frozen(&lab);
    lab.on_node("n2", "fsfreeze --freeze /var/lib/trellis");
    wait_evacuated("hangs");
    drop(frozen);
    lab.wait_all_nodes_ready();
    lab.wait_settled("app=web", 2);

    // What ext4 does after an I/O error.
    lab.on_node("n2", "mount -o remount,errors=remount-ro,abort /var/lib/trellis");
    wait_evacuated("cannot start Pods: the disk of /var/lib/trellis/node-agent");
    Outcome::Passed
}
