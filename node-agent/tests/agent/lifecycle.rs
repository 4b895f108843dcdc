//! Hooks, probes, Events and shutdown, with real containers.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use trellis_proto::api::ObjectKey;

use crate::common::control_plane::key;
use crate::common::{Node, container, gone, running};

/// Appends its name to `/out/up`, and its hook and its signal to `/out/log`.
fn logging(name: &str) -> Value {
    let script = format!(
        "trap 'echo {name}-signal >>/out/log; exit 0' TERM; echo {name} >>/out/up; \
         while :; do sleep 0.1; done"
    );
    let mut container = container(name, &script);
    container["volumeMounts"] = json!([{"name": "out", "mountPath": "/out"}]);
    container["lifecycle"] = json!({"preStop": shell(&format!("echo {name}-hook >>/out/log"))});
    container
}

fn shell(script: &str) -> Value {
    json!({"exec": {"command": ["sh", "-c", script]}})
}

fn volumes(directory: &Path) -> Value {
    json!([{"name": "out", "hostPath": {"path": directory, "type": "DirectoryOrCreate"}}])
}

fn words(path: &Path) -> Vec<String> {
    std::fs::read_to_string(path).unwrap_or_default().split_whitespace().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_runs_hooks_and_stops_sidecars_and_critical_pods_last() {
    let Some(mut node) = Node::start("shutdown").await else { return };
    node.import_busybox().await;
    let out = node.dir.path().join("out");
    let mut proxy = logging("proxy");
    proxy["restartPolicy"] = json!("Always");
    let mut app = logging("app");
    app["lifecycle"]["preStop"] = shell("until [ -s /out/log ]; do sleep 0.1; done; echo app-hook >>/out/log");
    let meshed = json!({"initContainers": [proxy], "containers": [app], "volumes": volumes(&out)});
    let critical = json!({"priority": 2_000_000_000, "containers": [logging("dns")], "volumes": volumes(&out)});
    let stubborn = json!({"terminationGracePeriodSeconds": 0, "containers": [container("a", "exec sleep 1000")]});
    let worker = json!({"restartPolicy": "OnFailure", "volumes": volumes(&out), "containers": [{
        "name": "a", "image": meshed["containers"][0]["image"], "volumeMounts": meshed["containers"][0]["volumeMounts"],
        "command": ["sh", "-c", "trap 'exit 0' TERM; echo worker >>/out/up; while :; do sleep 0.1; done"]}]});
    let pods = [("meshed", meshed), ("critical", critical), ("stubborn", stubborn), ("interrupted", worker)];
    let pods = pods.map(|(name, spec)| (name, node.api.bind(name, spec)));
    for (name, _) in &pods {
        node.api.until(name, "up", |pod| running(pod) && words(&out.join("up")).len() == 4).await;
    }
    node.ask_agent_to_end();
    // A Pod whose saved state is lost is terminated all the same.
    std::fs::remove_file(node.data().join("pods").join(&pods[2].1).join("state.json")).unwrap();

    let mut command = Command::new(env!("CARGO_BIN_EXE_trellis-node-agent"));
    command.arg("--config-dir").arg(node.dir.path().join("etc")).arg("--data-dir").arg(node.data());
    command.arg("--run-dir").arg(node.run()).arg("end-pods").env("TRELLIS_SHUTDOWN_GRACE_SECONDS", "600");
    let ending = tokio::task::spawn_blocking(move || command.output());
    let stored_node = || node.api.get(&key("Node", "n1")).unwrap().to_string();
    node.api.until("meshed", "on a node that shuts down", |_| stored_node().contains("NodeShutdownPending")).await;
    assert!(words(&out.join("log")).is_empty(), "nothing stops before the node controller answers");
    let approved = stored_node().replace("NodeShutdownPending", "NodeShuttingDown");
    node.api.put(&key("Node", "n1"), serde_json::from_str(&approved).unwrap());
    let output = ending.await.unwrap().unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "stopped 4 Pods; 1 of their containers had to be killed\n",
        "{output:?}"
    );
    let expected = ["proxy-hook", "app-hook", "app-signal", "proxy-signal", "dns-hook", "dns-signal"];
    assert_eq!(words(&out.join("log")), expected);

    let first = |pod: &Value| pod["status"]["containerStatuses"][0].clone();
    node.api.until("meshed", "stopped", |pod| first(pod)["state"]["waiting"]["reason"] == "NodeShutdown").await;

    node.start_agent();
    let pod = node.api.until("meshed", "restarted", |pod| running(pod) && first(pod)["restartCount"] == 1).await;
    assert_eq!(first(&pod)["lastState"]["terminated"]["reason"], "Completed");
    let pod = node.api.until("interrupted", "failed", |pod| pod["status"]["phase"] == "Failed").await;
    assert_eq!(pod["status"]["reason"], "Terminated");
    let mut conditions = pod["status"]["conditions"].as_array().unwrap().iter();
    assert!(conditions.any(|c| c["type"] == "DisruptionTarget" && c["status"] == "True"), "{pod:#}");
    pods.iter().for_each(|(name, _)| node.api.terminate(name, 1));
    for (name, uid) in &pods {
        gone(&node, name, uid).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_counted_and_have_the_output_of_probes_but_not_of_hooks() {
    let Some(node) = Node::start("events").await else { return };
    node.import_busybox().await;
    let node_key = key("Node", "n1");
    node.api.until("p", "on a registered node", |_| node.api.get(&node_key).is_some()).await;
    let mut c = container("a", "trap exit TERM; while :; do sleep 0.1; done");
    c["livenessProbe"] =
        json!({"exec": {"command": ["missing"]}, "periodSeconds": 1, "timeoutSeconds": 20, "failureThreshold": 1});
    c["lifecycle"] = json!({"preStop": shell("echo secret; exit 1")});
    let mut hooked = container("b", "trap exit TERM; while :; do sleep 0.1; done");
    hooked["lifecycle"] = json!({"postStart": shell("echo secret; exit 1")});
    let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 5, "nodeSelector": {"no": "match"},
        "containers": [c, hooked]});
    let uid = node.api.bind("p", spec);
    let is_repeated = |_: &Value| node.api.events("p", "Unhealthy").iter().any(|e| e["count"].as_i64() >= Some(2));
    let pod = node.api.until("p", "probed twice", is_repeated).await;
    assert!(pod["status"]["containerStatuses"][0]["state"]["running"].is_object(), "{pod:#}");
    let messages = |reason: &str| Vec::from_iter(node.api.events("p", reason).iter().map(|e| e["message"].clone()));
    let errored =
        "Liveness probe errored and resulted in unknown state: exec: \"missing\": executable file not found in $PATH";
    assert_eq!(messages("Unhealthy"), [errored]);
    node.api.until("p", "warned about", |_| messages("NodeAffinity").len() == 1).await;
    node.api.until("p", "hooked", |_| messages("FailedPostStartHook") == ["PostStartHook failed"]).await;
    node.api.terminate("p", 20);
    node.api.until("p", "hooked", |_| messages("FailedPreStopHook") == ["PreStopHook failed"]).await;
    gone(&node, "p", &uid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_with_an_unknown_handler_waits_until_its_class_has_a_known_one() {
    let Some(mut node) = Node::start("handler").await else { return };
    node.import_busybox().await;
    let class = ObjectKey { group: "node.k8s.io".into(), namespace: String::new(), ..key("RuntimeClass", "safe") };
    let with_handler = |handler: &str| json!({"metadata": {"name": "safe"}, "handler": handler});
    node.api.put(&class, with_handler("runsc"));
    let uid = node.api.bind(
        "p",
        json!({"runtimeClassName": "safe", "containers": [container("a", "exit 0")],
        "restartPolicy": "Never"}),
    );
    node.api.until("p", "refused", |_| node.api.has_event("FailedCreatePodSandBox", "handler \"runsc\"")).await;
    node.kill_agent();
    node.api.remove(&class);
    node.start_agent();
    let pod = node.api.until("p", "refused", |_| node.api.has_event("FailedCreatePodSandBox", "safe not found")).await;
    assert_eq!(pod["status"]["phase"], "Pending");
    node.api.put(&class, with_handler("runc"));
    node.api.until("p", "finished", |pod| pod["status"]["phase"] == "Succeeded").await;
    node.api.terminate("p", 0);
    gone(&node, "p", &uid).await;
}
