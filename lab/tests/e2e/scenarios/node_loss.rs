//! What happens to the Pods of a node that pauses, flaps or is cut off, and the settings that time it.

use std::time::Instant;

use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, base::wait, cluster::workload::web};

use crate::{
    cluster::{Cluster, LIMIT, Pod},
    harness::Outcome,
};

const NODE: &str = "n5";

/// Starts the workload `name` with one Pod on [`NODE`], which may be replaced elsewhere.
fn deploy(cluster: &Cluster, name: &str, change: impl FnOnce(&mut Value)) -> Pod {
    let mut workload = web::deployment(name, 1);
    let on_node = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [NODE]}]});
    workload["spec"]["template"]["spec"]["affinity"] = json!({"nodeAffinity": {
        "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": on_node}]}});
    change(&mut workload);
    cluster.apply("workload.json", &workload.to_string());
    let pod = cluster.wait_ready("default", &format!("app={name}"), 1).remove(0);
    assert_eq!(pod.node, NODE);
    pod
}

/// Asks from its own node, which works on either side of a partition.
fn runs(cluster: &Cluster, pod: &Pod) -> bool {
    cluster.ask(&pod.node, &pod.address, web::PORT).is_ok()
}

#[track_caller]
fn eventually(what: &str, holds: impl FnMut() -> bool) {
    wait::until_true(what, LIMIT, holds).unwrap_or_else(|e| panic!("{e}"));
}

pub fn pause_keeps_pods(cluster: &mut Cluster) -> Outcome {
    cluster.wait_all_nodes_ready();
    cluster.import_web_image();
    let original = deploy(cluster, "web", |workload| {
        let spec = &mut workload["spec"]["template"]["spec"];
        spec["volumes"] = json!([{"name": "scratch", "emptyDir": {}}]);
        spec["containers"][0]["volumeMounts"] = json!([{"name": "scratch", "mountPath": "/scratch"}]);
        // The first probe after the pause may time out.
        spec["containers"][0]["readinessProbe"]["failureThreshold"] = json!(10);
    });
    cluster.trellis(&["exec", &original.name, "--", "sh", "-c", "echo kept >/scratch/file"]).ok();
    let pause = || {
        cluster.lab.pause(NODE).unwrap();
        eventually("a replacement", || cluster.ready_pods("default", "app=web").iter().any(|pod| pod.node != NODE));
        let listed = cluster.trellis(&["get", "pod", &original.name]).ok();
        assert!(listed.contains(" 0/1 ") && listed.contains(" NodeLost "), "{listed}");
        cluster.lab.resume(NODE).unwrap();
    };
    pause();
    assert_eq!(cluster.wait_settled("app=web", 1), std::slice::from_ref(&original));
    assert_eq!(cluster.trellis(&["exec", &original.name, "--", "cat", "/scratch/file"]).ok(), "kept\n");

    // The second failure makes the node a flapping one, which is held back until the setting is changed again.
    cluster.trellis(&["cluster", "settings", "set", "node-flap-backoff=2m", "node-flap-window=10m"]).ok();
    pause();
    eventually("the flapping taint", || {
        cluster.trellis(&["describe", "node", NODE]).stdout.contains("trellis.dev/flapping")
    });
    assert!(cluster.ready_pods("default", "app=web").iter().any(|pod| pod.node != NODE));
    cluster.trellis(&["cluster", "settings", "reset", "node-flap-window"]).ok();
    cluster.restore_settings().unwrap();
    assert_eq!(cluster.wait_settled("app=web", 1), std::slice::from_ref(&original));
    Outcome::Passed
}

/// The first deleted Pod leaves the API at once, while its process is frozen with the node. The second is Terminating.
pub fn reapplied_deployment_waits(cluster: &mut Cluster) -> Outcome {
    cluster.wait_all_nodes_ready();
    cluster.import_web_image();
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "log"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "32Mi"}}}});
    cluster.apply("claim.json", &claim.to_string());
    let mut manifest = String::new();
    let old = deploy(cluster, "writer", |workload| {
        workload["spec"]["strategy"] = json!({"type": "Recreate"});
        let spec = &mut workload["spec"]["template"]["spec"];
        let script = "trap '' TERM; while :; do echo $HOSTNAME >>/data/log; sleep 0.05; done";
        spec["containers"] = json!([{"name": "c", "image": web::IMAGE, "command": ["sh", "-c", script],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]);
        spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "log"}}]);
        spec["terminationGracePeriodSeconds"] = json!(3);
        manifest = workload.to_string();
    });

    cluster.lab.pause(NODE).unwrap();
    eventually("the Pod's loss", || cluster.trellis(&["get", "pod", &old.name]).stdout.contains(" NodeLost "));
    cluster.trellis(&["delete", "deployment", "writer"]).ok();
    eventually("its removal", || cluster.trellis(&["get", "pod", &old.name]).stderr.contains("not found"));
    cluster.apply("workload.json", &manifest);
    cluster.lab.resume(NODE).unwrap();

    let second = cluster.wait_settled("app=writer", 1).remove(0);
    let read_log = |pod: &Pod| cluster.trellis(&["exec", &pod.name, "--", "cat", "/data/log"]).stdout;
    eventually("a line of the second Pod", || read_log(&second).contains(&second.name));
    cluster.trellis(&["delete", "deployment", "writer"]).ok();
    cluster.apply("workload.json", &manifest);
    eventually("its removal", || cluster.trellis(&["get", "pod", &second.name]).stderr.contains("not found"));

    let new = cluster.wait_settled("app=writer", 1).remove(0);
    let log = || read_log(&new);
    eventually("twenty lines of the new Pod", || log().matches(&new.name).count() >= 20);
    let log = log();
    let mut writers: Vec<&str> = log.lines().collect();
    writers.dedup();
    assert_eq!(writers, [&old.name, &second.name, &new.name]);
    cluster.api.delete("PersistentVolumeClaim", "default", "log", None).unwrap();
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}

/// netd's own tests cover every path. This one shows that the control plane's decision reaches it.
pub fn connections_end(cluster: &mut Cluster) -> Outcome {
    cluster.wait_all_nodes_ready();
    cluster.import_web_image();
    let server = deploy(cluster, "echo", |workload| {
        let container = &mut workload["spec"]["template"]["spec"]["containers"][0];
        container["command"] = json!(["nc", "-ll", "-p", "9000", "-e", "cat"]);
        container["readinessProbe"] = json!({"tcpSocket": {"port": 9000}});
        workload["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = json!(1);
    });
    let script = format!("{{ echo open; sleep 3000; }} | {{ nc {} 9000 2>/dev/null; echo ended; }}", server.address);
    let container = json!({"name": "c", "image": web::IMAGE, "command": ["sh", "-c", script]});
    let client = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"},
        "spec": {"nodeName": "n1", "terminationGracePeriodSeconds": 1, "containers": [container]}});
    cluster.apply("client.json", &client.to_string());
    let log = || cluster.trellis(&["logs", "client"]).stdout;
    eventually("the connection", || log() == "open\n");
    cluster.lab.partition(&[vec![NODE.to_owned()]]).unwrap();
    eventually("its end", || log() == "open\nended\n");
    cluster.lab.heal().unwrap();
    cluster.wait_all_nodes_ready();
    cluster.wait_settled("app=echo", 1);
    Outcome::Passed
}

pub fn fence_after(cluster: &mut Cluster) -> Outcome {
    cluster.wait_all_nodes_ready();
    cluster.import_web_image();
    let fenced = |workload: &mut Value| {
        workload["spec"]["template"]["metadata"]["annotations"] = json!({"trellis.dev/fence-after": "4s"});
    };
    let stateful = deploy(cluster, "db", |workload| {
        fenced(workload);
        workload["kind"] = json!("StatefulSet");
    });
    let recreated = deploy(cluster, "single", |workload| {
        fenced(workload);
        workload["spec"]["strategy"] = json!({"type": "Recreate"});
    });
    let both = [("app=db", &stateful), ("app=single", &recreated)];
    let changed = cluster.trellis(&["annotate", "pod", &stateful.name, "trellis.dev/fence-after-"]);
    assert!(changed.code != 0 && changed.stderr.contains("cannot be added, changed or removed"), "{changed:?}");

    // A node that returns before its Pods are replaced restarts them in place.
    cluster.api.set_setting("fence-margin", Some("1h")).unwrap();
    cluster.lab.partition(&[vec![NODE.to_owned()]]).unwrap();
    eventually("the end of both Pods", || !runs(cluster, &stateful) && !runs(cluster, &recreated));
    cluster.lab.heal().unwrap();
    for (selector, pod) in both {
        eventually("the Pod's restart", || runs(cluster, pod));
        assert_eq!(cluster.wait_settled(selector, 1)[0].uid, pod.uid);
    }

    // Without an agent, the shim kills them. Nothing else stops them here, so they would still answer.
    cluster.api.set_setting("fence-margin", Some("2s")).unwrap();
    let begin = Instant::now();
    cluster.lab_command(&["daemon", "stop", NODE, "node-agent"]).ok();
    for (selector, pod) in both {
        eventually("a successor", || {
            let pods = cluster.api.list("Pod", "default", selector).unwrap_or_default();
            pods.iter().any(|other| other["metadata"]["uid"] != pod.uid.as_str())
        });
        assert!(!runs(cluster, pod), "{} runs beside its successor", pod.name);
    }
    for (selector, _) in both {
        assert_ne!(cluster.wait_settled(selector, 1)[0].node, NODE);
    }
    eprintln!("  replaced {:.1} s after the agent stopped", begin.elapsed().as_secs_f64());
    cluster.restore_settings().unwrap();
    trellis_lab_core::cluster::up::start_daemons(&cluster.lab, cluster.lab.topology().node(NODE).unwrap()).unwrap();
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}

pub fn settings(cluster: &mut Cluster) -> Outcome {
    let settings = |args: &[&str]| cluster.trellis(&[&["cluster", "settings"], args].concat());
    assert!(settings(&[]).ok().lines().any(|line| line.starts_with("node-lost-timeout ") && line.contains(" 5m ")));
    for (change, cause) in [
        ("nope=1s", "unknown setting \"nope\""),
        ("fence-margin=0s", "from 1s to 1h"),
        ("fence-margin", "NAME=VALUE"),
        ("node-lost-timeout=1s", "more than once"),
    ] {
        let refused = settings(&["set", "node-lost-timeout=90s", change]);
        assert!(refused.code != 0 && refused.stderr.contains(cause), "{change}: {refused:?}");
    }
    assert_eq!(settings(&["get", "node-lost-timeout"]).ok(), "5m\n", "a refused request changes nothing");
    settings(&["set", "node-lost-timeout=90s"]).ok();
    let pod = cluster.trellis(&["run", "p", "--image", web::IMAGE, "--dry-run=server", "-o", "json"]).ok();
    assert_eq!(serde_json::from_str::<Value>(&pod).unwrap()["spec"]["tolerations"][0]["tolerationSeconds"], 90);
    for _ in 0..2 {
        let reset: Value = serde_json::from_str(&settings(&["reset", "node-lost-timeout", "-o", "json"]).ok()).unwrap();
        assert_eq!(reset["settings"][0]["value"], "5m");
    }
    Outcome::Passed
}
