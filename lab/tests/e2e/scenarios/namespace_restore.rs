//! `cluster restore --only-namespace`.

use serde_json::{Value, json};
use trellis_lab_core::base::wait;

use crate::{
    cluster::{Cluster, LIMIT, Ran, run},
    harness::{Outcome, Scenario},
    images::{self, Builder},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("one_namespace_is_restored_and_the_others_stay_current", one_namespace).long(),
    Scenario::new("a_namespace_is_copied_and_its_restore_outlives_the_command", copy_and_dead_command).long(),
];

const PASSPHRASE: (&str, &str) = ("TRELLIS_BACKUP_PASSPHRASE", "correct horse battery");
const PODS: [&str; 3] = ["db-0", "db-1", "bare"];
/// Records what each start found in the volume and in the Secret.
const SCRIPT: &str = "echo \"[$(cat /data/note) $word]\" >>/data/starts; exec sleep 3600";

fn container(script: &str) -> Value {
    json!({"name": "main", "image": "busybox", "imagePullPolicy": "Never", "command": ["sh", "-c", script],
        "envFrom": [{"secretRef": {"name": "login"}}], "volumeMounts": [{"name": "data", "mountPath": "/data"}]})
}

fn deploy(cluster: &Cluster, namespace: &str) {
    let meta = |name: &str| json!({"name": name, "namespace": namespace});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [container(SCRIPT)]});
    let mut bare = spec.clone();
    bare["volumes"] = json!([{"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}]);
    let job = json!({"restartPolicy": "Never", "containers": [container("echo ran >>/data/jobs")],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data-db-0"}}]});
    let objects = [
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}),
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": meta("login"), "stringData": {"word": "old"}}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": meta("bare"), "spec": bare}),
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": meta("db"), "spec": {"replicas": 2,
            "selector": {"matchLabels": {"app": "db"}}, "template": {"metadata": {"labels": {"app": "db"}}, "spec": spec},
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}]}}),
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": meta("migrate"), "spec": {"template": {"spec": job}}}),
    ];
    cluster.apply("application.json", &json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string());
    cluster.trellis(&["-n", namespace, "wait", "job/migrate", "--for=condition=Complete", "--timeout=120s"]).ok();
}

/// Runs a script in a Pod until it succeeds.
#[track_caller]
fn shell(cluster: &Cluster, namespace: &str, pod: &str, script: &str) -> String {
    let output = wait::until(&format!("{namespace}/{pod} to run {script}"), LIMIT, || {
        let ran = cluster.trellis(&["-n", namespace, "exec", pod, "--", "sh", "-ec", script]);
        if ran.code == 0 { Ok(ran.stdout) } else { Err(format!("{ran:?}")) }
    });
    output.unwrap_or_else(|error| panic!("{error}"))
}

fn write_notes(cluster: &Cluster, note: &str) {
    for namespace in ["shop", "other"] {
        for pod in PODS {
            shell(cluster, namespace, pod, &format!("test -s /data/starts; echo {note} >/data/note"));
        }
    }
}

fn with_backup(cluster: &Cluster, verb: &str, flags: &[&str]) -> Ran {
    let file = cluster.folder().join("cluster.backup");
    run(cluster.trellis_command(&["cluster", verb]).arg(file).args(flags).envs([PASSPHRASE]), LIMIT * 3)
}

#[track_caller]
fn restore_and_check(cluster: &Cluster) {
    with_backup(cluster, "restore", &["--only-namespace", "shop", "--yes"]).ok();
    for pod in PODS {
        let starts = shell(cluster, "shop", pod, "test $(wc -l </data/starts) -gt 1; cat /data/starts");
        assert_eq!(starts, "[ old]\n[old old]\n", "{pod}");
        assert_eq!(shell(cluster, "other", pod, "cat /data/note /data/starts"), "new\n[ old]\n", "{pod}");
    }
    assert_eq!(shell(cluster, "shop", "db-0", "cat /data/jobs"), "ran\n");
    assert_eq!(cluster.trellis(&["-n", "shop", "get", "configmap", "newer"]).code, 3);
}

/// Kills a restore once it has replaced the objects. A finalizer keeps it from getting further.
fn interrupt_restore(cluster: &Cluster) {
    let set_finalizers = |finalizers: Value| {
        let patch = json!({"metadata": {"finalizers": finalizers}}).to_string();
        cluster.trellis(&["-n", "shop", "patch", "pod", "bare", "--type=merge", "-p", &patch]).ok();
    };
    set_finalizers(json!(["example.com/hold"]));
    let mut command = cluster.trellis_command(&["cluster", "restore", "--only-namespace", "shop", "--yes"]);
    let mut child = command.arg(cluster.folder().join("cluster.backup")).envs([PASSPHRASE]).spawn().unwrap();
    let replaced = cluster.trellis(&["-n", "shop", "wait", "configmap/newer", "--for=delete", "--timeout=120s"]);
    child.kill().unwrap();
    child.wait().unwrap();
    replaced.ok();
    set_finalizers(Value::Null);
}

fn one_namespace(_: &mut Cluster) -> Outcome {
    let cluster = &Cluster::up_named("a", &["--control-planes", "1", "--workers", "1"], &[]).unwrap();
    images::import(cluster, &[Builder::new("busybox")]);
    deploy(cluster, "shop");
    deploy(cluster, "other");
    write_notes(cluster, "old");
    with_backup(cluster, "backup", &["--volumes"]).ok();
    write_notes(cluster, "new");
    cluster.trellis(&["-n", "shop", "patch", "secret", "login", "-p", r#"{"stringData": {"word": "new"}}"#]).ok();
    cluster.trellis(&["-n", "shop", "create", "configmap", "newer"]).ok();
    cluster.trellis(&["cluster", "rotate", "encryption-key"]).ok();

    let asked = with_backup(cluster, "restore", &["--only-namespace", "shop"]);
    let is_listed =
        ["secret/login", "configmap/newer", "shop/data-db-1"].iter().all(|name| asked.stdout.contains(name));
    assert!(asked.code == 2 && asked.stderr.contains("--yes") && is_listed, "{asked:?}");
    assert_eq!(shell(cluster, "shop", "db-0", "cat /data/note"), "new\n");

    cluster.trellis(&["auth", "create-user", "ann", "--context-name", "ann"]).ok();
    cluster.trellis(&["create", "clusterrolebinding", "ann", "--clusterrole=cluster-admin", "--user=ann"]).ok();
    let user = with_backup(cluster, "restore", &["--only-namespace", "shop", "--yes", "--context", "ann"]);
    assert!(user.code == 1 && user.stderr.contains("restoring a Namespace"), "{user:?}");

    interrupt_restore(cluster);
    let half = with_backup(cluster, "restore", &["--volumes-only", "--yes"]);
    assert!(half.code == 4 && half.stderr.contains("--only-namespace shop"), "{half:?}");
    restore_and_check(cluster);
    cluster.trellis(&["delete", "namespace", "shop", "--wait=false"]).ok();
    restore_and_check(cluster);
    cluster.trellis(&["delete", "namespace", "shop"]).ok();
    cluster.trellis(&["create", "namespace", "shop"]).ok();
    let uid = || cluster.trellis(&["get", "namespace", "shop", "-o", "jsonpath={.metadata.uid}"]).ok();
    let newer = uid();
    restore_and_check(cluster);
    assert_ne!(uid(), newer);
    Outcome::Passed
}

fn copy_and_dead_command(_: &mut Cluster) -> Outcome {
    let cluster = &Cluster::up_named("a", &["--control-planes", "1", "--workers", "1"], &[]).unwrap();
    images::import(cluster, &[Builder::new("busybox")]);
    deploy(cluster, "shop");
    cluster.trellis(&["-n", "shop", "create", "service", "nodeport", "db", "--tcp=5432"]).ok();
    let write = |namespace: &str, note: &str| {
        for pod in PODS {
            shell(cluster, namespace, pod, &format!("test -s /data/starts; echo {note} >/data/note"));
        }
    };
    write("shop", "old");
    with_backup(cluster, "backup", &["--volumes"]).ok();
    write("shop", "new");

    with_backup(cluster, "restore", &["--only-namespace", "shop", "--as", "drill", "--yes"]).ok();
    for pod in PODS {
        assert_eq!(shell(cluster, "drill", pod, "cat /data/note"), "old\n", "{pod}");
    }
    let node_port = |namespace| {
        cluster.trellis(&["-n", namespace, "get", "service", "db", "-o", "jsonpath={.spec.ports[0].nodePort}"]).ok()
    };
    assert_ne!(node_port("drill"), node_port("shop"));
    write("drill", "copy");
    cluster.trellis(&["delete", "namespace", "drill"]).ok();
    for pod in PODS {
        assert_eq!(shell(cluster, "shop", pod, "cat /data/note /data/starts"), "new\n[ old]\n", "{pod}");
    }

    cluster.trellis(&["-n", "shop", "create", "configmap", "newer"]).ok();
    interrupt_restore(cluster);
    let status = cluster.trellis(&["cluster", "restore-status"]).ok();
    assert!(status.contains("its controllers are paused"), "{status}");
    let refused = cluster.trellis(&["cluster", "restore-cancel"]);
    assert!(refused.code != 0 && refused.stderr.contains("--force"), "{refused:?}");
    let mixed = with_backup(cluster, "backup", &["--volumes", "--force"]);
    assert!(mixed.code == 4 && mixed.stderr.contains("shop is half restored"), "{mixed:?}");
    let resumed = wait::until("the leader to resume the controllers", LIMIT * 3, || {
        let status = cluster.trellis(&["cluster", "restore-status"]).ok();
        if status.contains("was restored except for the Pods") { Ok(()) } else { Err(status) }
    });
    resumed.unwrap();
    for pod in ["db-0", "db-1"] {
        assert_eq!(shell(cluster, "shop", pod, "cat /data/note"), "old\n", "{pod}");
    }
    Outcome::Passed
}
