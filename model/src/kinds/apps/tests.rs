//! Defaults and validation of StatefulSet, DaemonSet, ControllerRevision and ReplicationController.
#![allow(clippy::unwrap_used, missing_docs)]

use serde_json::{Value, json};

use crate::{AnyObject, Resource, merge, workload};

fn defaulted(kind: Resource, patch: Value) -> AnyObject {
    let mut value = json!({"metadata": {"name": "x", "namespace": "default"}});
    if kind != Resource::ControllerRevision {
        let containers = json!([{"name": "c", "image": "i"}]);
        value["spec"] = json!({"template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": containers}}});
    }
    if matches!(kind, Resource::StatefulSet | Resource::DaemonSet) {
        value["spec"]["selector"] = json!({"matchLabels": {"a": "b"}});
    }
    merge::rfc7386(&mut value, &patch);
    let mut object = AnyObject::from_value(kind, &value).unwrap().0;
    object.set_defaults();
    object
}

fn invalid_fields(kind: Resource, patch: Value) -> Vec<String> {
    defaulted(kind, patch).validate_create().into_iter().map(|error| error.field).collect()
}

fn claim(name: &str, size: &str) -> Value {
    json!({"metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}})
}

#[test]
fn defaults_match_kubernetes() {
    let set = defaulted(Resource::StatefulSet, json!({"spec": {"volumeClaimTemplates": [claim("d", "1Gi")]}}));
    let spec = &set.to_value()["spec"];
    assert_eq!(spec["podManagementPolicy"], "OrderedReady");
    assert_eq!(spec["updateStrategy"], json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}));
    assert_eq!(spec["persistentVolumeClaimRetentionPolicy"], json!({"whenDeleted": "Retain", "whenScaled": "Retain"}));
    assert_eq!(spec["volumeClaimTemplates"][0]["spec"]["volumeMode"], "Filesystem");
    assert_eq!(
        defaulted(Resource::DaemonSet, json!({})).to_value()["spec"]["updateStrategy"],
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}})
    );
    let controller = defaulted(Resource::ReplicationController, json!({})).to_value();
    assert_eq!(controller["spec"]["selector"], json!({"a": "b"}));
    assert_eq!(controller["metadata"]["labels"], json!({"a": "b"}));
}

#[test]
fn each_invalid_spec_names_its_field() {
    use Resource::{DaemonSet, ReplicationController, StatefulSet};
    let rolling = |fields: Value| json!({"updateStrategy": {"rollingUpdate": fields}});
    let on_delete = json!({"updateStrategy": {"type": "OnDelete", "rollingUpdate": {"partition": 1}}});
    let retention = json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Keep"}});
    let claims = |claims: &[Value]| json!({"volumeClaimTemplates": claims});
    for (kind, spec, field) in [
        (StatefulSet, json!({"podManagementPolicy": "Y"}), "podManagementPolicy"),
        (StatefulSet, json!({"updateStrategy": {"type": "X"}}), "updateStrategy"),
        (StatefulSet, on_delete, "updateStrategy.rollingUpdate"),
        (StatefulSet, rolling(json!({"partition": -1})), "updateStrategy.rollingUpdate.partition"),
        (StatefulSet, rolling(json!({"maxUnavailable": "0%"})), "updateStrategy.rollingUpdate.maxUnavailable"),
        (StatefulSet, retention, "persistentVolumeClaimRetentionPolicy.whenScaled"),
        (StatefulSet, json!({"ordinals": {"start": -1}}), "ordinals.start"),
        (StatefulSet, json!({"serviceName": "a.b"}), "serviceName"),
        (StatefulSet, claims(&[claim("", "1Gi")]), "volumeClaimTemplates[0].metadata.name"),
        (StatefulSet, claims(&[claim("d", "1Gi"), claim("d", "1Gi")]), "volumeClaimTemplates[1].metadata.name"),
        (StatefulSet, claims(&[claim("d", "0")]), "volumeClaimTemplates[0].spec.resources[storage]"),
        (DaemonSet, rolling(json!({"maxSurge": 1})), "updateStrategy.rollingUpdate.maxSurge"),
        (DaemonSet, rolling(json!({"maxUnavailable": 0})), "updateStrategy.rollingUpdate.maxUnavailable"),
        (DaemonSet, rolling(json!({"maxUnavailable": 0, "maxSurge": "200%"})), "updateStrategy.rollingUpdate.maxSurge"),
        (DaemonSet, json!({"updateStrategy": {"type": "X"}}), "updateStrategy.type"),
        (ReplicationController, json!({"selector": {"x": "y"}}), "template.metadata.labels"),
        (ReplicationController, json!({"template": {"metadata": null}}), "selector"),
    ] {
        assert_eq!(invalid_fields(kind, json!({"spec": spec})), [format!("spec.{field}")], "{kind} {spec}");
    }
    assert_eq!(invalid_fields(Resource::ControllerRevision, json!({"revision": -1})), ["revision", "data"]);
}

#[test]
fn a_stateful_sets_name_must_fit_in_the_revision_label() {
    let named = |length| invalid_fields(Resource::StatefulSet, json!({"metadata": {"name": "a".repeat(length)}}));
    assert!(named(52).is_empty());
    assert_eq!(named(53), ["metadata.name"]);
}

#[test]
fn containers_can_mount_claim_templates() {
    let mounting = |volume: &str| {
        let containers = json!([{"name": "c", "image": "i", "volumeMounts": [{"name": volume, "mountPath": "/d"}]}]);
        let spec =
            json!({"volumeClaimTemplates": [claim("d", "1Gi")], "template": {"spec": {"containers": containers}}});
        invalid_fields(Resource::StatefulSet, json!({"spec": spec}))
    };
    assert!(mounting("d").is_empty());
    assert_eq!(mounting("e"), ["spec.template.spec.containers[0].volumeMounts[0].name"]);
}

#[test]
fn only_mutable_fields_can_change() {
    let allowed = |kind, old, new| defaulted(kind, new).validate_update(&defaulted(kind, old)).is_empty();
    let sized = |size: &str| json!({"spec": {"volumeClaimTemplates": [claim("d", size)]}});
    assert!(allowed(Resource::StatefulSet, json!({}), json!({"spec": {"replicas": 3, "ordinals": {"start": 1}}})));
    assert!(allowed(Resource::StatefulSet, sized("1Gi"), sized("1024Mi")));
    assert!(!allowed(Resource::StatefulSet, sized("1Gi"), sized("2Gi")));
    assert!(!allowed(Resource::StatefulSet, json!({}), json!({"spec": {"serviceName": "other"}})));
    let revision = |number: i64, data: i64| json!({"revision": number, "data": {"x": data}});
    assert!(allowed(Resource::ControllerRevision, revision(1, 1), revision(2, 1)));
    assert!(!allowed(Resource::ControllerRevision, revision(1, 1), revision(1, 2)));
}

#[test]
fn a_revision_holds_its_template_as_a_patch() {
    let template = defaulted(Resource::DaemonSet, json!({})).to_value()["spec"]["template"].clone();
    let data = workload::revision_data(&serde_json::from_value(template.clone()).unwrap());
    assert!(data.to_string().starts_with(r#"{"spec":{"template":{"$patch":"replace","metadata":"#), "{data}");
    assert_eq!(workload::revision_template(&data), Some(template));
}
