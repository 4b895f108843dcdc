//! Advice that is safe to follow literally, whatever a manifest or a Pod has written.

use super::*;
use crate::report::{Reason, Report};
use crate::summary::Survey;

/// It has run out of memory, and writes to the volume `data`.
fn writer(kind: &str, mut volume: Value) -> Value {
    let container = json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let mut pod = pod(container, json!({"terminated": {"exitCode": 137, "reason": "OOMKilled"}}));
    volume["name"] = "data".into();
    pod["spec"]["volumes"] = json!([volume]);
    pod["metadata"] = json!({"ownerReferences": owner(kind, "db-1")});
    if kind == "ReplicaSet" {
        pod["metadata"]["labels"] = json!({"pod-template-hash": "1"});
    }
    pod
}

fn on_claim() -> Value {
    json!({"persistentVolumeClaim": {"claimName": "data"}})
}

fn claim(mode: &str) -> AnyObject {
    let fields = json!({"spec": {"accessModes": [mode]}, "status": {"phase": "Bound"}});
    object(Resource::PersistentVolumeClaim, "data", fields)
}

#[test]
fn no_quoted_text_starts_a_line() {
    let text = || "a\nforged\r\n  Fix:   forged\rb\u{2028}c\u{1b}[1G".to_owned();
    let finding = Finding::new(Reason::Crash, text(), text()).with([text()]);
    let finding = Finding { path: vec![text()], changes: vec![text(), text()], ..finding };
    let report = Report::named(text(), text(), [Finding { past: true, ..finding.clone() }, finding.clone()]);
    let report = Report { warnings: vec![text()], checked: vec![text()], skipped: vec![text()], ..report };
    let mut survey = Survey::default();
    survey.finish(vec![report.clone(), Report::named(text() + "2", "", [finding])], [text()].into());
    for output in [report.to_string(), survey.to_string()] {
        assert!(output.contains("forged") && !output.contains(['\r', '\u{2028}', '\u{1b}']), "{output}");
        assert!(output.lines().all(|line| !line.contains("forged") || line.starts_with("    | ")), "{output}");
    }
}

#[test]
fn a_name_or_key_adds_nothing_to_a_command() {
    let missing = |secret: Value| {
        let mut pod = writer("ReplicaSet", json!({"secret": secret}));
        pod["status"]["containerStatuses"][0]["state"] = json!({"waiting": {"reason": "ContainerCreating"}});
        Case::of_pod(pod, &[]).first()
    };
    for name in ["db; reboot", "--help"] {
        assert!(missing(json!({"secretName": name})).fix.starts_with("create a Secret with a valid name"));
    }
    let with_key = missing(json!({"secretName": "db", "items": [{"key": "a; b", "path": "a"}]}));
    assert_says(&with_key, "--from-literal='a; b'=VALUE`");
    let role =
        object(Resource::Role, "a; b", json!({"metadata": {"deletionTimestamp": TIME, "finalizers": ["a.io/b"]}}));
    assert_says(&Case::new(&[role]).first(), "patch 'role/a; b' --type=merge");
}

#[test]
fn a_fix_gives_a_volume_no_second_writer() {
    for (strategy, replicas, mode, precaution) in [
        ("RollingUpdate", 1, "ReadWriteOnce", Some("before any rollout, set the Deployment's strategy")),
        ("Recreate", 2, "ReadWriteOnce", Some("run only one")),
        ("Recreate", 1, "ReadWriteOnce", None),
        ("RollingUpdate", 1, "ReadWriteOncePod", None),
        ("RollingUpdate", 2, "ReadWriteMany", None),
    ] {
        let spec = json!({"replicas": replicas, "strategy": {"type": strategy}});
        let others = [object(Resource::Deployment, "db", json!({"spec": spec})), claim(mode)];
        let fix = Case::of_pod(writer("ReplicaSet", on_claim()), &others).first().fix;
        assert!(precaution.map_or(!fix.contains("volume"), |words| fix.contains(words)), "{spec} {mode}: {fix}");
    }
}

#[test]
fn a_budget_or_autoscaler_asks_for_no_replica_on_the_same_claim() {
    let budget = object(Resource::PodDisruptionBudget, "db", json!({"spec": {"minAvailable": 1, "selector": {}}}));
    let cordoned = object(Resource::Node, "n2", json!({"spec": {"unschedulable": true}}));
    let templates = json!({"spec": {"volumeClaimTemplates": [{"metadata": {"name": "data"}}]}});
    let set = object(Resource::StatefulSet, "db-1", templates);
    for (kind, may_add) in [("ReplicaSet", false), ("StatefulSet", true)] {
        let mut pod = writer(kind, on_claim());
        pod["spec"]["nodeName"] = "n2".into();
        let objects = [budget.clone(), cordoned.clone(), set.clone(), object(Resource::Pod, "app", pod)];
        assert_eq!(Case::new(&objects).first().fix.contains("add replicas"), may_add, "{kind}");
    }

    let scaler = json!({"spec": {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "db"}},
        "status": {"conditions": [{"type": "ScalingActive", "status": "False", "reason": "FailedGetPodsMetric"}]}});
    let target = json!({"spec": {"template": {"spec": writer("ReplicaSet", on_claim())["spec"]}}});
    let objects = [object(Resource::HorizontalPodAutoscaler, "db", scaler), object(Resource::Deployment, "db", target)];
    assert_says(&Case::new(&objects).first(), "same files in volume data");
}

#[test]
fn a_fix_names_the_data_that_replacing_moving_or_scaling_would_lose() {
    assert_says(&Case::of_pod(writer("ReplicaSet", json!({"emptyDir": {}})), &[]).first(), "temporary volume data");

    let mut pending = writer("StatefulSet", json!({"hostPath": {"path": "/srv"}}));
    (pending["spec"]["nodeName"], pending["spec"]["nodeSelector"]) = (Value::Null, json!({"disk": "ssd"}));
    let unscheduled = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "no"});
    pending["status"] = json!({"phase": "Pending", "conditions": [unscheduled]});
    let set = json!({"spec": {"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}});
    let finding = Case::of_pod(pending, &[object(Resource::StatefulSet, "db-1", set)]).first();
    assert_says(&finding, "whenScaled to Retain");
    assert_says(&finding, "does not follow the Pod");
}

#[test]
fn the_volume_of_a_deleted_claim_is_retained_and_offered_to_no_stranger() {
    let metadata = json!({"deletionTimestamp": TIME, "finalizers": [trellis_model::storage::CLAIM_PROTECTION]});
    let deleted =
        object(Resource::PersistentVolumeClaim, "data", json!({"metadata": metadata, "spec": {"volumeName": "v"}}));
    assert_says(&Case::new(&[deleted]).first(), "to keep its data, first run `trellis patch pv/v ");

    let released =
        json!({"spec": {"claimRef": {"namespace": "shop", "name": "data"}}, "status": {"phase": "Released"}});
    let finding = Case::new(&[object(Resource::PersistentVolume, "v", released)]).first();
    assert_says(&finding, r#""Retain","claimRef":{"namespace":"shop","name":"data","uid":null}"#);
}
