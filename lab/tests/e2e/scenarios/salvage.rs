//! The only member has a damaged log record, and there is no backup.

use std::fs;

use serde_json::{Value, json};
use trellis_lab_core::{base::wait, cluster::workload::web};
use trellis_test_support::files::flip_bits;

use super::recovery::{Log, config_map, control_plane, data_dir, oldest_file, refused, shell};
use crate::{
    cluster::{Cluster, LIMIT},
    harness::{Outcome, Scenario},
};

pub const SCENARIOS: &[Scenario] =
    &[Scenario::new("a_salvage_keeps_what_precedes_the_damage_and_names_the_rest", only_member)];

fn revision(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

fn only_member(_: &mut Cluster) -> Outcome {
    let cluster = &Cluster::up_named("s", &["--control-planes", "1", "--workers", "0"], &[]).unwrap();
    cluster.import_web_image();
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db", "labels": {"app": "db"}}, "spec": {
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        "containers": [{"name": "c", "image": web::IMAGE, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}});
    for object in [claim, pod] {
        cluster.api.apply(&object).unwrap();
    }
    let pods = cluster.wait_ready("default", "app=db", 1);
    // Its Pod holds it. The lost writes could have retained its volume.
    cluster.api.delete("PersistentVolumeClaim", "default", "data", None).unwrap();
    for name in ["before", "damaged-write", "after"] {
        cluster.api.apply(&config_map(name)).unwrap();
    }
    let get = |name| cluster.api.get("ConfigMap", "default", name).unwrap();
    let (old_revision, old_id) = (revision(&get("after").unwrap()), cluster.api.status().unwrap().leader_id);

    control_plane(cluster, "stop", "n1");
    let segment = oldest_file(cluster, "n1", "log");
    let written = fs::read(&segment).unwrap();
    flip_bits(&segment, memchr::memmem::find(&written, b"damaged-write").unwrap(), 1);
    let damaged = fs::read(&segment).unwrap();
    let log = Log::of(cluster, "n1");
    control_plane(cluster, "start", "n1");
    log.wait_for("trellis cluster recover --salvage");
    refused(shell(cluster, "n1", "trellis cluster recover --yes"), "--salvage keeps what precedes");

    let salvaged = shell(cluster, "n1", "trellis cluster recover --salvage --yes");
    assert_eq!(salvaged.code, 0, "{salvaged:?}");
    eprintln!("{}", salvaged.stderr);
    for text in ["is damaged at byte", "cannot be read: 1\n", "write ConfigMap default/after"] {
        assert!(salvaged.stderr.contains(text), "{text}");
    }
    let status = wait::until("the API", LIMIT, || cluster.api.status().map_err(|error| error.to_string())).unwrap();
    assert!(status.leader_id > old_id && revision(&get("before").unwrap()) > old_revision);
    assert_eq!((get("damaged-write"), get("after")), (None, None));
    let volumes = cluster.api.list("PersistentVolume", "", "").unwrap();
    assert_eq!(volumes[0]["spec"]["persistentVolumeReclaimPolicy"], "Retain");
    assert_eq!(cluster.wait_ready("default", "app=db", 1), pods);

    let mut dirs = fs::read_dir(data_dir(cluster, "n1")).unwrap().map(|entry| entry.unwrap().path());
    let kept = dirs.find(|dir| dir.join("lost-writes.json").exists()).unwrap();
    assert!(fs::read(kept.join("raft/log").join(segment.file_name().unwrap())).unwrap() == damaged);
    cluster.api.apply(&config_map("after")).unwrap();
    Outcome::Passed
}
