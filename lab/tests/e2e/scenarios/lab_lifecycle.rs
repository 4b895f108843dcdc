//! Stopping and starting a lab, adding and removing its nodes, and their limits.

use std::{net::SocketAddr, time::Duration};

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::{Backend, Power},
    base::{http, remains},
    cluster::workload::web,
};

use crate::{
    cluster::Cluster,
    harness::{Outcome, Scenario},
    own_lab::{OwnLab, until},
    postgres::{self, Load},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("lifecycle_members_and_workers_are_added_and_removed", add_and_remove).long().no_faults(),
    Scenario::new("lifecycle_a_new_lab_survives_its_first_node_at_once", killed_at_once).no_faults(),
    Scenario::new("lifecycle_a_node_has_its_limits_and_stays_reset", limits_and_reset).long().no_faults(),
    Scenario::new("lifecycle_a_stopped_lab_starts_again_with_its_database", stop_and_start).long(),
    Scenario::new("lifecycle_faults_and_published_ports_follow_changes_of_nodes", faults_and_ports).long(),
];

fn members(lab: &OwnLab) -> Vec<String> {
    let mut names: Vec<String> = lab.api.status().unwrap().members.into_iter().map(|member| member.name).collect();
    names.sort();
    names
}

fn publish_web(lab: &mut OwnLab) -> SocketAddr {
    lab.import_web_image();
    lab.api.apply(&web::service("web")).unwrap();
    lab.api.apply(&web::deployment("web", 1)).unwrap();
    let url = lab.run("expose service/web --address 127.0.0.2").ok();
    assert!(url.starts_with("http://127.0.0.2:"), "{url}");
    url.trim().trim_start_matches("http://").parse().unwrap()
}

#[track_caller]
fn wait_for_page(address: SocketAddr) {
    until("the published Service", || match http::get(address, "/", Duration::from_secs(5)) {
        Ok(page) if page.body.starts_with("pod web-") => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

fn killed_at_once(_: &mut Cluster) -> Outcome {
    // Only n1 has a Node to wait for, and it is Ready before the others have joined.
    let member = |name: &str| format!("[[nodes]]\nname = '{name}'\nroles = ['control-plane']\n");
    let first = "[[nodes]]\nname = 'n1'\nroles = ['control-plane', 'worker']\n";
    let lab = OwnLab::up("new", &format!("{first}{}{}", member("n2"), member("n3")));
    lab.lab.kill("n1").unwrap();
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "after"}});
    until("a write without n1", || lab.api.apply(&map).map_err(|error| error.to_string()));
    Outcome::Passed
}

fn stop_and_start(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up("stop", "control_planes = 3\nworkers = 0");
    if let Err(why) = postgres::import_image(&lab) {
        return Outcome::Skipped(why);
    }
    let address = publish_web(&mut lab);
    postgres::deploy(&lab);
    wait_for_page(address);
    let load = Load::start(&lab);
    load.wait_for_progress();
    let uid = |lab: &OwnLab| lab.api.get("Pod", "default", postgres::POD).unwrap().unwrap()["metadata"]["uid"].clone();
    let before = uid(&lab);
    assert_eq!(lab.listed()["state"], "running");

    lab.run("stop --grace-period 60").ok();
    let committed = load.committed();
    drop(load);
    assert_eq!((&lab.listed()["state"], &lab.listed()["nodesRunning"]), (&json!("stopped"), &json!(0)));
    until("only the lab's directory to remain", || match remains::of(&lab.name).unwrap().as_slice() {
        [_directory] => Ok(()),
        more => Err(more.join("; ")),
    });
    let refused = lab.as_user(&["get", "pods"]);
    let advice = format!("lab {0} is stopped; run `trellis-lab -n {0} start --all`", lab.name);
    assert!(refused.code == 5 && refused.stderr.contains(&advice), "{refused:?}");
    assert!(lab.run("stop").ok().contains("is already stopped"));
    lab.assert_refused("add", "is stopped");
    assert_eq!(lab.run("status").ok().matches(" off ").count(), 3);
    lab.run("heal").ok();

    lab.run("start --all").ok();
    assert_eq!(lab.as_user(&["get", "nodes", "-o", "name"]).ok().lines().count(), 3);
    postgres::assert_has_rows(&lab, &committed);
    assert_eq!(uid(&lab), before);
    let log = lab.trellis(&["logs", postgres::POD]).ok();
    assert!(log.contains("database system was shut down at"), "it was not stopped in order: {log}");
    wait_for_page(address);

    // A lab whose nodes were killed one by one is stopped too.
    for node in ["n1", "n2", "n3"] {
        lab.lab.kill(node).unwrap();
    }
    assert!(lab.as_user(&["get", "pods"]).stderr.contains("is stopped"));
    assert!(lab.run("up --if-missing").ok().contains("is up again"));
    postgres::assert_has_rows(&lab, &committed);
    Outcome::Passed
}

fn add_and_remove(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up("nodes", "control_planes = 1\nworkers = 0");
    lab.assert_refused("remove n1", "the only control-plane node");
    // The added nodes get it from n1.
    lab.import_web_image();
    lab.assert_refused("add n1", "already has a node n1");
    assert!(lab.run("add --control-plane").ok().contains("node n2 (172.30.0.12) added"));
    lab.run("add --control-plane").ok();
    lab.run("add edge --label zone=b").ok();
    assert_eq!(members(&lab), ["n1", "n2", "n3"]);
    assert_eq!(lab.as_user(&["get", "nodes", "-l", "zone=b", "-o", "name"]).ok(), "node/edge\n");
    assert!(lab.on_node("n1", "cat /etc/hosts").contains("172.30.0.14 edge\n"));

    lab.start_with_volume("db", "edge", None);
    lab.in_pod("db-0", "echo kept > /data/note");
    lab.assert_refused("remove edge", "it has the data of claim default/data-db-0");
    lab.assert_refused("remove edge --force", "it has the data of claim default/data-db-0");
    lab.run("remove edge --move-volumes").ok();
    assert_eq!(lab.in_pod("db-0", "cat /data/note"), "kept\n");
    assert_eq!(lab.node_names(), ["n1", "n2", "n3"]);
    assert!(!lab.lab.layout().node("edge").root.exists());
    assert!(!lab.on_node("n1", "cat /etc/hosts").contains("edge"));

    lab.lab.kill("n3").unwrap();
    lab.assert_refused("remove n1 --force --delete-volumes", "would lose its quorum");
    lab.run("start --all").ok();
    // The member that created the cluster, and the only one in the user's original context.
    lab.run("remove n1 --move-volumes").ok();
    assert_eq!(members(&lab), ["n2", "n3"]);
    assert_eq!(lab.as_user(&["get", "nodes", "-o", "name"]).ok(), "node/n2\nnode/n3\n");
    assert_eq!(lab.in_pod("db-0", "cat /data/note"), "kept\n");
    let kubeconfig = lab.folder().join("kubeconfig");
    let mut merge = lab.trellis_command(&["config", "kubeconfig", "--merge"]);
    merge.env("TRELLIS_CONFIG", lab.folder().join("contexts.json")).env("KUBECONFIG", &kubeconfig);
    assert!(merge.status().unwrap().success());
    let is_merged = || std::fs::read_to_string(&kubeconfig).unwrap().contains(&lab.name);
    assert!(is_merged());
    lab.lab_command(&["down"]).ok();
    assert!(!is_merged());
    assert_eq!(remains::of(&lab.name).unwrap(), Vec::<String>::new());
    Outcome::Passed
}

/// A node's memory in the metrics API, in bytes.
fn memory_usage(lab: &OwnLab, node: &str) -> u64 {
    until("the node's usage", || {
        let table = lab.trellis(&["top", "nodes", "--no-headers"]).stdout;
        let row = table.lines().find(|row| row.starts_with(node)).unwrap_or_default();
        let mebibytes = row.split_whitespace().find_map(|cell| cell.strip_suffix("Mi")?.parse::<u64>().ok());
        mebibytes.map(|mebibytes| mebibytes << 20).ok_or(table)
    })
}

fn limits_and_reset(_: &mut Cluster) -> Outcome {
    let nodes = "[[nodes]]\nname = 'n1'\nroles = ['control-plane']\n[[nodes]]\nname = 'small'\nmemory = 400\ncpus = 1";
    let mut lab = OwnLab::up("limits", &format!("memory = 900\ncpus = 3\n{nodes}"));
    lab.run("add large").ok();
    let capacity = |node: &str| -> Value {
        let capacity = &lab.api.get("Node", "", node).unwrap().unwrap()["status"]["capacity"];
        json!([capacity["cpu"], capacity["memory"]])
    };
    assert_eq!(capacity("small"), json!(["1", "409600Ki"]));
    assert_eq!(capacity("large"), json!(["3", "921600Ki"]));

    lab.import_web_image();
    // Its CPU limit is above the node's, which cgroup v1 would refuse.
    let container = json!({"name": "c", "image": web::IMAGE, "securityContext": {"runAsUser": 0},
        "resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "2"}}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "user"},
        "spec": {"nodeName": "small", "containers": [container]}});
    lab.api.apply(&pod).unwrap();
    lab.in_pod("user", "echo");
    let before = memory_usage(&lab, "small");
    assert!(before < 400 << 20, "{before} bytes are the host's usage");
    lab.on_node("small", "head -c 100M /dev/zero > /dev/shm/ballast");
    until("the ballast in `top nodes`", || {
        let used = memory_usage(&lab, "small");
        if used > 100 << 20 { Ok(()) } else { Err(used.to_string()) }
    });
    lab.assert_refused("remove small", "no controller");
    let node = lab.api.get("Node", "", "small").unwrap().unwrap();
    assert_ne!(node["spec"]["unschedulable"], true, "a refused removal leaves no cordon");

    assert!(lab.on_node("small", "trellis node reset --yes").contains("stopped the daemons"));
    let daemons = lab.lab.daemons("small").unwrap();
    assert!(daemons.len() == 2 && daemons.iter().all(|daemon| daemon.pid.is_none() && !daemon.wanted), "{daemons:?}");
    assert_eq!(lab.on_node("small", "cat /proc/[0-9]*/comm | grep -c -e shim -e httpd || true"), "0\n");
    lab.trellis(&["delete", "node", "small"]).ok();
    lab.run("start small").ok();
    until("the node to join again", || match lab.api.ready_nodes() {
        Ok(ready) if ready == ["large", "small"] => Ok(()),
        other => Err(format!("{other:?}")),
    });
    Outcome::Passed
}

fn faults_and_ports(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up("ports", "control_planes = 1\nworkers = 2");
    let address = publish_web(&mut lab);
    wait_for_page(address);
    lab.on_node("n2", "echo mine >/mnt/note; sync -f /mnt");
    lab.run("loss n2 100").ok();
    lab.run("kill n2").ok();
    lab.assert_refused("remove n2", "it has the file /mnt/note");
    assert_eq!(lab.lab.power("n2").unwrap(), Power::Off);
    lab.run("remove n2 --delete-volumes").ok();
    // It takes the port of n2, but not its fault.
    lab.run("add --control-plane").ok();
    lab.import_web_image();
    let reaches_member = |lab: &OwnLab, node: &str| {
        let script = "timeout 2 bash -c 'echo > /dev/tcp/172.30.0.11/6443' && echo yes || echo no";
        lab.on_node(node, script) == "yes\n"
    };
    lab.run("partition n3").ok();
    assert!(!reaches_member(&lab, "n3") && reaches_member(&lab, "n4"));
    lab.run("heal").ok();
    assert!(reaches_member(&lab, "n3"));

    lab.start_with_volume("db", "n3", None);
    assert!(lab.run("remove n3 --delete-volumes").ok().contains("deleted the data of claim default/data-db-0"));
    lab.run("remove n1").ok();
    assert_eq!((lab.alive().len(), lab.lab.power("n4").unwrap()), (1, Power::On));
    // Both forwarders were started when none of the present nodes existed.
    wait_for_page(address);
    let api_port = trellis_lab_core::backend::namespaces::outside::api_port::url(&lab.lab).unwrap();
    let script = format!(
        "exec 3<>/dev/tcp/{}; printf 'no TLS\\n\\n' >&3; head -c 1 <&3 | wc -c",
        &api_port[8..].replace(':', "/")
    );
    let alert = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&alert.stdout).trim(), "1", "no member answers on {api_port}");
    Outcome::Passed
}
