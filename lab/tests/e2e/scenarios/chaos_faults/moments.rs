//! Faults that start on an event, and those of planned work.

use serde_json::json;
use trellis_lab_core::base::wait;

use super::{faults, proven, run, timed};
use crate::{
    cluster::{Cluster, LIMIT},
    harness::Outcome,
    images::{self, Builder},
};

/// It refuses a damaged file, syncs another one all the time, and records a clean shutdown.
const SERVER: &str = "cd /data; trap 'echo clean >> shutdowns; exit 0' TERM
test -e state || echo good > state; grep -qx good state || exit 1
echo recovering; while :; do echo x >> wal; sync wal; sleep 0.2; done";

pub(super) fn events_and_planned_work(cluster: &mut Cluster) -> Outcome {
    images::import(cluster, &["moments:1", "moments:2"].map(Builder::new));
    let container = json!({"name": "main", "image": "moments:1", "command": ["sh", "-c", SERVER],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}});
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "moments"}, "spec": {
        "selector": {"matchLabels": {"app": "moments"}},
        "template": {"metadata": {"labels": {"app": "moments"}}, "spec": {"containers": [container]}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}]}});
    cluster.api.apply(&set).unwrap();
    let fault = |kind, at, fields: &str| timed(kind, at, "1s", &format!("pod = 'moments-0'; {fields}"));
    let read = |file| cluster.trellis(&["exec", "moments-0", "--", "cat", file]).ok();
    let image = || {
        let pod = cluster.api.get("Pod", "default", "moments-0").unwrap().unwrap_or_default();
        pod["spec"]["containers"][0]["image"].clone()
    };

    // The watch ignores the line of the first start, and follows the Pod's replacement.
    let on_recovery = fault("freeze-pod", "0s", "on = { event = 'log', pattern = '^recover', delay = '1s' }");
    let ran = proven(cluster, &(on_recovery + &fault("restart-pod", "1s", "")));
    assert_eq!([&ran[0]["kind"], &ran[1]["kind"]], ["restart-pod", "freeze-pod"]);
    assert!(ran[1]["trigger"]["eventAt"].as_f64() > ran[0]["start"].as_f64(), "{}", ran[1]);
    assert_eq!(read("/data/shutdowns"), "clean\n");

    let ran = proven(cluster, &fault("disk-error", "0s", "operations = 'sync'; on = { event = 'sync', file = 'wal' }"));
    assert!(ran[0]["trigger"]["evidence"].as_str().unwrap().contains("a sync of \"wal\""), "{}", ran[0]);

    let never =
        |rest| fault("freeze-pod", "0s", &format!("on = {{ event = 'sync', file = 'no', within = '1s'{rest} }}"));
    let missed = run(cluster, &never(""));
    assert!(missed.code == 2 && missed.stdout.contains("in vain for a sync of no"), "{}", missed.stdout);
    assert!(faults(cluster).is_empty());
    assert_eq!(proven(cluster, &never(", required = false"))[0]["trigger"]["hit"], false);

    let refused = run(cluster, &timed("corrupt", "0s", "5s", "pod = 'moments-0'; file = 'state'; restore = true"));
    assert!(refused.code == 0 && refused.stdout.contains("The test restored the file"), "{}", refused.stdout);
    assert_eq!(read("/data/state"), "good\n");

    let rollout = |to| timed("rollout", "0s", "1s", &format!("workload = 'statefulset/moments'; image = '{to}'"));
    proven(cluster, &rollout("moments:2"));
    assert_eq!(image(), "moments:1");
    let stuck = run(cluster, &(rollout("moments:missing") + "[expect]\nconverge_within = '15s'"));
    assert!(stuck.code == 2 && stuck.stdout.contains("did not take effect"), "{}", stuck.stdout);
    wait::until_true("the rollback", LIMIT, || image() == "moments:1").unwrap();
    cluster.trellis(&["delete", "statefulset/moments", "pvc/data-moments-0"]).ok();
    Outcome::Passed
}
