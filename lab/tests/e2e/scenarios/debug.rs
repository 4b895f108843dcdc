//! Image volumes, readiness gates and `trellis debug`, on one Pod.

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::harness::Outcome;
use crate::images::{self, Builder};
use crate::pty::Pty;

const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: gated}, spec: {
  terminationGracePeriodSeconds: 0, readinessGates: [{conditionType: example.com/open}],
  volumes: [{name: data, image: {reference: 'dataset:1'}}],
  containers: [{name: main, image: busybox, imagePullPolicy: Never, command: [sleep, '4242'],
    volumeMounts: [{name: data, mountPath: /data}, {name: data, mountPath: /part, subPath: words}]}]}}";

fn condition(pod: &Value, kind: &str) -> Value {
    let mut all = pod["status"]["conditions"].as_array().into_iter().flatten();
    all.find(|c| c["type"] == kind).cloned().unwrap_or_default()
}

pub fn gated_pod(cluster: &mut Cluster) -> Outcome {
    images::import(cluster, &[Builder::new("busybox"), Builder::new("dataset:1").file("/words/first", "hello\n")]);
    cluster.apply("gated.yaml", POD);
    let pod = cluster
        .wait_pod("gated", "waits for its gate", |p| condition(p, "Ready")["reason"] == "ReadinessGatesNotReady");
    let exec =
        |container: &str, script: &str| cluster.trellis(&["exec", "gated", "-c", container, "--", "sh", "-c", script]);
    assert_eq!(exec("main", "cat /data/words/first /part/first").ok(), "hello\nhello\n");
    for path in ["/data/new", "/part/new"] {
        assert!(exec("main", &format!("touch {path}")).stderr.contains("Read-only"), "{path}");
    }

    let mut conditions = pod["status"]["conditions"].as_array().cloned().unwrap();
    conditions.extend(["example.com/open", "DisruptionTarget"].map(|kind| json!({"type": kind, "status": "True"})));
    let patch = json!({"status": {"conditions": conditions}}).to_string();
    cluster.trellis(&["patch", "pod", "gated", "--subresource=status", "--type=merge", "-p", &patch]).ok();
    cluster.wait_pod("gated", "is ready", |p| condition(p, "Ready")["status"] == "True");

    let base = ["debug", "gated", "--image=busybox", "--image-pull-policy=Never"];
    let debug = |flags: &[&str]| cluster.trellis(&[&base[..], flags].concat());
    let ran = debug(&["-c", "ps", "--target=main", "--attach", "--", "sh", "-c", "sleep 4343 & ps; exit 3"]);
    assert!(ran.code == 3 && ran.stdout.contains("sleep 4242"), "{ran:?}");
    assert!(cluster.trellis(&["logs", "gated", "-c", "ps"]).ok().contains("sleep 4242"));
    assert!(debug(&["-c", "ps"]).stderr.contains("Duplicate"));

    let mut shell = Pty::spawn(&cluster.trellis_command(&[&base[..], &["-it", "-c", "shell"]].concat()), 24, 80);
    shell.expect("# ");
    assert!(!exec("shell", "ps").ok().contains("sleep 4242"), "without --target it has its own PID namespace");
    shell.type_in("exit 5\n");
    assert_eq!(shell.end(), 5);

    let exit_code = |pod: &Value, i: usize| {
        pod["status"]["ephemeralContainerStatuses"][i]["state"]["terminated"]["exitCode"].clone()
    };
    let pod = cluster.wait_pod("gated", "reports both exits", |p| exit_code(p, 0) == 3 && exit_code(p, 1) == 5);
    assert_eq!(pod["status"]["ephemeralContainerStatuses"][0]["restartCount"], 0);
    for kind in ["Ready", "DisruptionTarget"] {
        assert_eq!(condition(&pod, kind)["status"], "True", "{kind}");
    }
    assert!(!exec("main", "ps").ok().contains("sleep 4343"), "the debugger's children end with it");

    let copied = debug(&["--copy-to=copy", "--attach", "--", "ps"]).ok();
    assert!(copied.contains("PID"), "{copied}");
    cluster.trellis(&["delete", "pod", "gated", "copy"]).ok();
    Outcome::Passed
}
