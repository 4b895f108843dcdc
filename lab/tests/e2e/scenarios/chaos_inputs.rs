//! `chaos kill-nodes` on an application that needs an unseal and cannot list its values.

use std::{fs, os::unix::fs::PermissionsExt, process::Command};

use crate::{
    cluster::{self, Cluster, LIMIT, Ran},
    harness::{Outcome, Scenario},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("a_failed_chaos_setup_spares_existing_objects_and_reports_no_secret", failed_setup),
    Scenario::new("kill_nodes_unseals_a_store_and_looks_up_its_values", sealed_store).long(),
];

const KEY: &str = "the-only-copy-of-it";
const UNSEAL: &str = "wget -qO- \"http://safe/cgi-bin/unseal?$KEY\"";

/// Each start seals it, and it is Ready only while it is unsealed. A value is a file.
const STORE: &str = r#"
{apiVersion: v1, kind: Secret, metadata: {name: key}, stringData: {KEY: CHANGE-ME}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: safe},
  spec: {selector: {app: safe}, publishNotReadyAddresses: true, ports: [{port: 80, targetPort: 8000}]}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: cgi}
data:
  unseal: |
    #!/bin/sh
    [ "$QUERY_STRING" = "$KEY" ] && touch /data/unsealed && printf 'Content-Type: text/plain\r\n\r\n'
  put: |
    #!/bin/sh
    [ -e /data/unsealed ] && echo "$QUERY_STRING" >"/data/$QUERY_STRING" && busybox sync "/data/$QUERY_STRING" /data &&
      printf 'Content-Type: text/plain\r\n\r\n' || printf 'Status: 503 Sealed\r\n\r\n'
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: safe}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: safe}}
  template:
    metadata: {labels: {app: safe}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: safe
        image: trellis.local/demo/web:1
        command: [sh, -c, 'echo "key $KEY"; busybox rm -f /data/unsealed; exec httpd -f -p 8000 -h /data']
        envFrom: [{secretRef: {name: key}}]
        readinessProbe: {httpGet: {port: 8000, path: /unsealed}, periodSeconds: 1, timeoutSeconds: 3}
        volumeMounts: [{name: data, mountPath: /data}, {name: cgi, mountPath: /data/cgi-bin}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}, {name: cgi, configMap: {name: cgi, defaultMode: 493}}]
"#;

/// Pipes the manifests to the test, in a Namespace that has the real key already.
fn kill_nodes(cluster: &Cluster, manifests: &str, args: &[&str]) -> Ran {
    cluster.trellis(&["create", "namespace", "safe"]).ok();
    cluster.trellis(&["-n", "safe", "create", "secret", "generic", "key", &format!("--from-literal=KEY={KEY}")]).ok();
    let file = cluster.folder().join("safe.yaml");
    fs::write(&file, manifests).unwrap();
    let lab = cluster::lab_command(&cluster.name, cluster.folder());
    let mut command = Command::new("sh");
    command.args(["-c", "umask 077; exec \"$@\"", "sh"]).arg(lab.get_program()).args(lab.get_args());
    for (name, value) in lab.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command.args("chaos kill-nodes - --namespace safe --image-of safe --no-cluster-checks".split(' ')).args(args);
    let ran = cluster::run(command.current_dir(cluster.folder()).stdin(fs::File::open(file).unwrap()), LIMIT * 12);

    let left = cluster.trellis(&["-n", "safe", "get", "secrets,deployments,pvc", "-o=name"]).ok();
    let key = cluster.trellis(&["-n", "safe", "get", "secret", "key", "-o=jsonpath={.data.KEY}"]).ok();
    assert_eq!((left.trim(), key.trim()), ("secret/key", "dGhlLW9ubHktY29weS1vZi1pdA=="), "{ran:?}");
    cluster.trellis(&["delete", "namespace", "safe"]).ok();

    let report = cluster.folder().join("chaos-report");
    assert_eq!(fs::metadata(report.join("report.json")).unwrap().permissions().mode() & 0o777, 0o600);
    let found =
        cluster::run(Command::new("grep").args(["-re", KEY, "-e", "dGhlLW9ubHktY29weS1vZi1pd"]).arg(report), LIMIT);
    assert_eq!(found.code, 1, "{found:?}");
    ran
}

fn failed_setup(cluster: &mut Cluster) -> Outcome {
    let ran = kill_nodes(cluster, STORE, &["--before", "echo -n $KEY | base64; installer"]);
    assert!(ran.code == 2 && ran.stderr.contains("Secret safe/key exists, and is used as it is"), "{ran:?}");
    let report = fs::read_to_string(cluster.folder().join("chaos-report/report.json")).unwrap();
    assert!(report.contains("the before command failed: exit code 127: *** "), "{report}");
    Outcome::Passed
}

fn sealed_store(_: &mut Cluster) -> Outcome {
    let cluster = Cluster::up_named("safe", &["--control-planes", "3", "--workers", "0"], &[]).unwrap();
    let test = |manifests: &str, read: &str| {
        let write = "wget -qO- http://safe/cgi-bin/put?$VALUE";
        let args = ["--before", UNSEAL, "--after-return", UNSEAL, "--write", write, "--read", read, "--accept", "safe"];
        kill_nodes(&cluster, manifests, &args)
    };
    let echoed = test(STORE, "echo $VALUE");
    assert!(echoed.code == 2 && echoed.stderr.contains("even if it was never written"), "{echoed:?}");
    let kept = test(STORE, "wget -qO- http://safe/$VALUE");
    assert!(kept.code == 0 && kept.stdout.contains("down until the node returned"), "{}{}", kept.stderr, kept.stdout);
    assert_eq!(kept.stderr.matches("running the after-return command").count(), 3, "{}", kept.stderr);
    let lost = test(&STORE.replace("rm -f", "rm -f /data/v*7z"), "wget -qO- http://safe/$VALUE");
    assert!(lost.code == 1 && lost.stdout.contains("changed afterwards"), "{}{}", lost.stderr, lost.stdout);
    Outcome::Passed
}
