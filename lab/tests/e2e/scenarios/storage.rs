//! Provisioned volumes on real nodes, and the policies of a Namespace.

use trellis_lab_core::base::wait;

use crate::cluster::{Cluster, LIMIT};
use crate::harness::Outcome;
use crate::images::{self, Builder};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/restricted-namespace.yaml");
const CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: notes},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}";
const WRITER: &str = "{apiVersion: v1, kind: Pod, metadata: {name: writer, labels: {app: writer}}, spec: {
  terminationGracePeriodSeconds: 0, volumes: [{name: data, persistentVolumeClaim: {claimName: notes}}],
  containers: [{name: main, image: busybox, imagePullPolicy: Never, volumeMounts: [{name: data, mountPath: /data}],
    command: [sh, -c, 'echo start >> /data/log; cat /data/log; exec sleep 600']}]}}";

fn wait_output(cluster: &Cluster, what: &str, args: &[&str], holds: impl Fn(&str) -> bool) {
    wait::until(what, LIMIT, || {
        let ran = cluster.trellis(args);
        if ran.code == 0 && holds(&ran.stdout) { Ok(()) } else { Err(format!("{ran:?}")) }
    })
    .unwrap();
}

pub fn provisioned(cluster: &mut Cluster) -> Outcome {
    images::import(cluster, &[Builder::new("busybox")]);
    cluster.apply("claim.yaml", CLAIM);
    for starts in 1..=2 {
        cluster.apply("writer.yaml", WRITER);
        wait_output(cluster, "one line for each Pod", &["logs", "writer"], |log| log.lines().count() == starts);
        if starts == 1 {
            cluster.trellis(&["delete", "pod", "writer"]).ok();
        }
    }
    assert!(cluster.trellis(&["describe", "pvc", "notes"]).ok().contains("writer"));
    let node = cluster.trellis(&["get", "pod", "writer", "-o", "jsonpath={.spec.nodeName}"]).ok();
    let volume = cluster.trellis(&["get", "pvc", "notes", "-o", "jsonpath={.spec.volumeName}"]).ok();
    let path = format!("/var/lib/trellis/node-agent/persistent-volumes/{}", volume.trim());
    let on_node = |command: &[&str]| cluster.lab_command(&[&["exec", node.trim(), "--"], command].concat());

    // As after a disk was replaced: the Pod must not start on an empty directory.
    cluster.trellis(&["delete", "pod", "writer"]).ok();
    on_node(&["mv", &path, &format!("{path}.moved")]).ok();
    cluster.apply("writer.yaml", WRITER);
    wait_output(cluster, "FailedMount", &["describe", "pod", "writer"], |text| text.contains("is missing on node"));
    on_node(&["mv", &format!("{path}.moved"), &path]).ok();
    wait_output(cluster, "the restored data", &["logs", "writer"], |log| log.lines().count() == 3);

    cluster.trellis(&["delete", "pvc", "notes", "--wait=false"]).ok();
    assert!(cluster.trellis(&["get", "pvc", "notes"]).ok().contains("Terminating"));
    cluster.trellis(&["delete", "pod", "writer"]).ok();
    wait_output(cluster, "the volume to be reclaimed", &["get", "pv"], |text| !text.contains(volume.trim()));
    assert_eq!(on_node(&["test", "-e", &path]).code, 1);
    Outcome::Passed
}

pub fn restricted(cluster: &mut Cluster) -> Outcome {
    images::import(cluster, &[Builder::new("busybox")]);
    cluster.trellis(&["apply", "-f", EXAMPLE]).ok();
    let group = ["exec", "-n", "restricted", "hardened", "--", "stat", "-c", "%u:%g", "/scratch/greeting"];
    wait_output(cluster, "a file with the fsGroup", &group, |owner| owner.trim() == "1000:2000");

    let manifest = cluster.folder().join("privileged.yaml");
    let privileged = "{apiVersion: v1, kind: Pod, metadata: {name: root, namespace: restricted},
      spec: {hostPID: true, containers: [{name: main, image: busybox, securityContext: {privileged: true}}]}}";
    std::fs::write(&manifest, privileged).unwrap();
    let refused = cluster.trellis(&["apply", "-f", manifest.to_str().unwrap()]);
    assert_ne!(refused.code, 0);
    for field in ["hostPID=true", "securityContext.privileged=true", "securityContext.runAsNonRoot=true"] {
        assert!(refused.stderr.contains(field), "{field}: {}", refused.stderr);
    }

    cluster.trellis(&["create", "quota", "team", "-n", "restricted", "--hard=pods=1"]).ok();
    wait_output(cluster, "the quota's usage", &["get", "quota", "-n", "restricted"], |text| text.contains("pods: 1/1"));
    cluster.trellis(&["delete", "namespace", "restricted"]).ok();
    wait_output(cluster, "the ephemeral volume to go", &["get", "pv"], |text| !text.contains("restricted/"));
    Outcome::Passed
}
