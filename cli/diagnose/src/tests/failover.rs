use trellis_model::node_loss::{CONDITION, FAILOVER_PAUSED, REPLACED, REPLACES, START_ALLOWED};

use super::*;

#[test]
fn a_pod_that_looks_ready_on_a_failed_node_names_the_pause() {
    let node = json!({"metadata": {"annotations": {FAILOVER_PAUSED: "too few nodes are Ready"}}});
    let mut pod = pod(json!({}), json!({"running": {}}));
    pod["spec"]["nodeName"] = "n2".into();
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    let finding = Case::of_pod(pod, &[object(Resource::Node, "n2", node)]).first();
    assert_says(&finding, "Failover is paused: too few nodes are Ready");
}

#[test]
fn a_lost_replica_says_why_it_waits_and_what_moves_it() {
    let unreachable = json!({"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"});
    for (strategy, replicas, path, expected) in [
        ("Recreate", 1, "/tmp", Some("it has the Recreate strategy")),
        ("RollingUpdate", 1, "/data", Some("keeps data in an emptyDir")),
        ("RollingUpdate", 2, "/data", None),
        ("RollingUpdate", 1, "/tmp", None),
    ] {
        let mut pod = pod(json!({"volumeMounts": [{"name": "v", "mountPath": path}]}), json!({"running": {}}));
        pod["metadata"] = json!({"ownerReferences": owner("ReplicaSet", "web-1")});
        pod["spec"]["nodeName"] = "n2".into();
        pod["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
        pod["spec"]["tolerations"] = json!([{"operator": "Exists", "tolerationSeconds": 300}]);
        pod["status"]["conditions"] = json!([{"type": CONDITION, "status": "True"}]);
        let spec = json!({"replicas": replicas, "selector": {}, "strategy": {"type": strategy}});
        let others = [
            object(Resource::Deployment, "web", json!({"spec": spec})),
            object(Resource::ReplicaSet, "web-1", json!({"metadata": {"ownerReferences": owner("Deployment", "web")}})),
            object(Resource::Node, "n2", json!({"spec": {"taints": [unreachable]}})),
        ];
        let finding = Case::of_pod(pod, &others).first();
        let Some(reason) = expected else {
            assert!(!finding.cause.contains("waits"), "{finding}");
            continue;
        };
        for part in [reason, "350 s after the node was lost", "out-of-service", "tolerationSeconds below 300"] {
            assert_says(&finding, part);
        }
    }
}

#[test]
fn a_lost_pod_names_the_controller_or_toleration_that_keeps_it() {
    let node = json!({"spec": {"taints": [{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}]}});
    for (kind, seconds, expected) in [
        (None, json!(300), ["it has no controller", "deletes the Pod for good"]),
        (Some("ReplicaSet"), json!(null), ["without a time limit", "--force"]),
        (Some("StatefulSet"), json!(300), ["known to have stopped", "out-of-service"]),
        (Some("Job"), json!(300), ["evicted first", "out-of-service"]),
        (Some("DaemonSet"), json!(null), ["node n2 is lost", "start the machine"]),
    ] {
        let mut pod = pod(json!({}), json!({"running": {}}));
        pod["metadata"] = json!({"ownerReferences": kind.map(|kind| owner(kind, "web"))});
        pod["spec"]["nodeName"] = "n2".into();
        pod["spec"]["tolerations"] = json!([{"operator": "Exists", "tolerationSeconds": seconds}]);
        pod["status"]["conditions"] = json!([{"type": CONDITION, "status": "True"}]);
        let finding = Case::of_pod(pod, &[object(Resource::Node, "n2", node.clone())]).first();
        for part in expected {
            assert_says(&finding, part);
        }
    }
}

#[test]
fn replicas_on_one_node_get_a_warning_if_another_could_run_them() {
    let ready = json!([{"type": "Ready", "status": "True"}]);
    let tainted = json!({"taints": [{"key": "a", "effect": "NoSchedule"}]});
    for (second, other_node, warns) in [("n1", json!({}), true), ("n2", json!({}), false), ("n1", tainted, false)] {
        let replica = |name: &str, node: &str| {
            let fields = json!({"metadata": {"ownerReferences": owner("ReplicaSet", "web-1")},
                "spec": {"nodeName": node, "containers": []}, "status": {"phase": "Running", "conditions": ready}});
            object(Resource::Pod, name, fields)
        };
        let spec = json!({"replicas": 2, "selector": {}, "template": {"spec": {"containers": []}}});
        let set = json!({"metadata": {"ownerReferences": owner("Deployment", "web")}, "spec": spec});
        let case = Case::new(&[
            object(Resource::Deployment, "web", json!({"spec": spec})),
            object(Resource::ReplicaSet, "web-1", set),
            object(Resource::Node, "n2", json!({"spec": other_node, "status": {"conditions": ready}})),
            replica("a", "n1"),
            replica("b", second),
        ]);
        let warnings = judge(&case.facts, &case.subject).0.unwrap().warnings.concat();
        assert_eq!(warnings.contains("rollout restart deployment/web"), warns, "{second} {other_node}: {warnings}");
    }
}

#[test]
fn a_reboot_is_not_blamed_on_the_original_that_returns() {
    let mut pod = crashed(json!({}));
    pod["status"]["conditions"] = json!([{"type": CONDITION, "status": "True", "reason": REPLACED}]);
    assert_says(&Case::of_pod(pod, &[]).first(), "was replaced while node n1 was away");
}

#[test]
fn an_original_that_is_held_or_fails_to_return_says_so() {
    for (status, since, expected) in [
        ("False", TIME, "must not run beside its replacement"),
        ("True", TIME, "is starting there again"),
        ("True", "2025-12-31T23:58:00Z", "code 1"),
    ] {
        let mut pod = crashed(json!({}));
        pod["status"]["conditions"] = json!([{"type": CONDITION, "status": "True", "reason": REPLACED},
            {"type": START_ALLOWED, "status": status, "lastTransitionTime": since}]);
        assert_says(&Case::of_pod(pod, &[]).first(), expected);
    }
}

#[test]
fn a_failover_is_named_unless_its_replacement_has_worked_for_long() {
    const DAY_AGO: &str = "2025-12-31T00:00:00Z";
    let original = json!({"spec": {"nodeName": "n2", "containers": []},
        "status": {"conditions": [{"type": CONDITION, "status": "True", "reason": REPLACED}]}});
    for (unready_since, is_named) in [(DAY_AGO, true), (TIME, false)] {
        let mut pod = crashed(json!({}));
        pod["metadata"] = json!({"creationTimestamp": DAY_AGO, "annotations": {REPLACES: "old"}});
        pod["status"]["conditions"] =
            json!([{"type": "Ready", "status": "False", "lastTransitionTime": unready_since}]);
        let finding = Case::of_pod(pod, &[object(Resource::Pod, "old", original.clone())]).first().to_string();
        assert_eq!(finding.contains("in place of old on node n2, and it has not worked since"), is_named, "{finding}");
    }
}

#[test]
fn a_replacement_that_stops_on_time_gets_no_warning() {
    for (deadline, is_reported) in [(TIME, false), ("2025-12-31T23:59:00Z", true)] {
        let original = json!({"metadata": {"ownerReferences": owner("ReplicaSet", "web")},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        let mut replacement = original.clone();
        replacement["metadata"]["annotations"] = json!({REPLACES: "old"});
        replacement["metadata"]["deletionTimestamp"] = deadline.into();
        let case = Case::new(&[
            object(Resource::ReplicaSet, "web", json!({"spec": {"replicas": 1, "selector": {}}})),
            object(Resource::Pod, "old", original),
            object(Resource::Pod, "new", replacement),
        ]);
        let report = judge(&case.facts, &case.subject).0.unwrap().to_string();
        assert_eq!(report.contains("was deleted"), is_reported, "{report}");
    }
}

/// A StatefulSet's Pod with the claim `data` and this other volume.
fn database(other: &Value, state: Value) -> Value {
    let mounts = ["data", "other"].map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
    let mut pod = pod(json!({"volumeMounts": mounts}), state);
    pod["metadata"] = json!({"ownerReferences": owner("StatefulSet", "db")});
    pod["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}, other]);
    pod
}

const HELD: &str = "external-attacher/disk-test";

/// The claim `data`, whose CSI volume is attached to `node`. `attachment` is the metadata of its VolumeAttachment.
fn disk(node: &str, detach_fences: bool, attachment: &Value) -> Vec<AnyObject> {
    let claim = json!({"spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
    let volume = json!({"accessModes": ["ReadWriteOnce"], "csi": {"driver": "disk.test", "volumeHandle": "h"}});
    let annotations = json!({"trellis.dev/detach-fences": detach_fences.to_string()});
    let spec = json!({"attacher": "disk.test", "nodeName": node, "source": {}});
    let attachment = json!({"metadata": attachment, "spec": spec, "status": {"attached": true}});
    vec![
        object(Resource::PersistentVolumeClaim, "data", claim),
        object(Resource::PersistentVolume, "pv", json!({"spec": volume, "status": {"phase": "Bound"}})),
        object(Resource::CSIDriver, "disk.test", json!({"metadata": {"annotations": annotations}, "spec": {}})),
        object(Resource::VolumeAttachment, &trellis_proto::csi::attachment_name("disk.test", "h", node), attachment),
    ]
}

#[test]
fn a_lost_pod_names_the_volume_that_keeps_it_and_what_would_let_it_move() {
    let share = json!({"name": "other", "nfs": {"server": "nas", "path": "/"}});
    let on_host = json!({"name": "other", "hostPath": {"path": "/srv"}});
    let scratch = json!({"name": "other", "emptyDir": {}});
    let held = json!({"finalizers": [HELD]});
    let detaching = json!({"finalizers": [HELD], "deletionTimestamp": TIME});
    for (detach_fences, other, attachment, expected) in [
        (false, &scratch, &held, "trellis annotate csidriver disk.test trellis.dev/detach-fences=true"),
        (true, &share, &held, "would not keep the Pod from writing to its volume \"other\""),
        (true, &on_host, &held, "the data of its hostPath volume \"other\""),
        (true, &scratch, &json!({}), "nothing proves a detach"),
        (true, &scratch, &held, "fits on one other node"),
        (true, &scratch, &detaching, "is still being detached"),
    ] {
        let mut pod = database(other, json!({"running": {}}));
        pod["spec"]["nodeName"] = "n2".into();
        pod["status"]["conditions"] = json!([{"type": CONDITION, "status": "True"}]);
        let mut others = disk("n2", detach_fences, attachment);
        others.push(object(
            Resource::Node,
            "n2",
            json!({"status": {"volumesInUse": ["kubernetes.io/csi/disk.test^h"]}}),
        ));
        assert_says(&Case::of_pod(pod, &others).first(), expected);
    }
}

#[test]
fn a_volume_that_was_attached_after_its_container_started_is_reported() {
    for (started_at, is_stale) in [("2025-12-31T23:00:00Z", true), (TIME, false)] {
        let pod = database(&json!({"name": "other", "emptyDir": {}}), json!({"running": {"startedAt": started_at}}));
        let finding = Case::of_pod(pod, &disk("n1", true, &json!({"creationTimestamp": TIME, "finalizers": [HELD]})))
            .first()
            .to_string();
        assert_eq!(finding.contains("its mount has lost the disk"), is_stale, "{finding}");
    }
}

#[test]
fn a_pod_that_has_completed_but_cannot_be_removed_is_a_problem() {
    let mut pod = pod(json!({}), json!({"terminated": {"exitCode": 0}}));
    pod["status"]["phase"] = "Succeeded".into();
    pod["metadata"] = json!({"deletionTimestamp": "2025-12-31T23:59:55Z"});
    assert_says(&Case::of_pod(pod, &[]).first(), "has stopped, but node n1 has not removed it");
}
