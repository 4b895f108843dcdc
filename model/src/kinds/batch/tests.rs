#![allow(clippy::unwrap_used, missing_docs)]

use serde_json::{Value, json};

use crate::{AnyObject, Resource, merge};

fn job_spec(patch: &Value) -> Value {
    let mut spec =
        json!({"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}});
    merge::rfc7386(&mut spec, patch);
    spec
}

fn admitted(kind: Resource, spec: Value) -> AnyObject {
    let value = json!({"metadata": {"name": "j", "namespace": "n", "uid": "u1"}, "spec": spec});
    let (mut object, unknown) = AnyObject::from_value(kind, &value).unwrap();
    assert!(unknown.is_empty(), "{unknown:?}");
    object.set_defaults();
    object.prepare_create();
    object
}

fn job(patch: Value) -> AnyObject {
    admitted(Resource::Job, job_spec(&patch))
}

fn fields(errors: Vec<crate::FieldError>) -> String {
    errors.into_iter().map(|e| e.field).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_job_gets_defaults_and_a_selector() {
    let object = job(json!({}));
    assert_eq!(fields(object.validate_create()), "");
    let value = object.to_value();
    let spec = &value["spec"];
    assert_eq!([&spec["completions"], &spec["parallelism"], &spec["backoffLimit"]], [1, 1, 6]);
    assert_eq!(spec["selector"], json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u1"}}));
    assert_eq!(spec["template"]["metadata"]["labels"]["job-name"], "j");
    assert_eq!(value["metadata"]["labels"], spec["template"]["metadata"]["labels"]);
    assert!(job(json!({"parallelism": 3})).to_value()["spec"]["completions"].is_null());
}

#[test]
fn invalid_jobs_name_the_field() {
    let exit = |action: &str, values: Value| json!({"podFailurePolicy": {"rules": [{"action": action, "onExitCodes": {"operator": "In", "values": values}}]}});
    let success =
        |rule: Value| json!({"completionMode": "Indexed", "completions": 3, "successPolicy": {"rules": [rule]}});
    for (patch, want) in [
        (json!({"template": {"spec": {"restartPolicy": null}}}), "spec.template.spec.restartPolicy"),
        (json!({"parallelism": -1}), "spec.parallelism"),
        (json!({"parallelism": 2, "completionMode": "Indexed"}), "spec.completions"),
        (json!({"backoffLimitPerIndex": 1}), "spec.backoffLimitPerIndex"),
        (json!({"manualSelector": true}), "spec.selector"),
        (
            json!({"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}}}),
            "spec.selector",
        ),
        (json!({"managedBy": "nobody"}), "spec.managedBy"),
        (exit("FailJob", json!([1, 2])), ""),
        (exit("FailJob", json!([2, 1])), "spec.podFailurePolicy.rules[0].onExitCodes.values"),
        (exit("Ignore", json!([0])), "spec.podFailurePolicy.rules[0].onExitCodes.values[0]"),
        (exit("FailIndex", json!([1])), "spec.podFailurePolicy.rules[0].action"),
        (success(json!({"succeededIndexes": "0,2", "succeededCount": 2})), ""),
        (success(json!({"succeededIndexes": "1-3"})), "spec.successPolicy.rules[0].succeededIndexes"),
        (success(json!({"succeededIndexes": "1", "succeededCount": 2})), "spec.successPolicy.rules[0].succeededCount"),
    ] {
        assert_eq!(fields(job(patch.clone()).validate_create()), want, "{patch}");
    }
}

#[test]
fn only_some_fields_of_a_job_can_change() {
    let placed = json!({"template": {"spec": {"nodeSelector": {"a": "b"}}}});
    for (old, new, want) in [
        (json!({}), json!({"parallelism": 4, "completions": 1, "suspend": true, "backoffLimit": 1}), ""),
        (json!({}), json!({"completions": 2}), "spec.completions"),
        (
            json!({"completionMode": "Indexed"}),
            json!({"completionMode": "Indexed", "completions": 2, "parallelism": 2}),
            "",
        ),
        (json!({}), placed.clone(), "spec.template"),
        (json!({"suspend": true}), placed, ""),
    ] {
        assert_eq!(fields(job(new.clone()).validate_update(&job(old))), want, "{new}");
    }
}

#[test]
fn resources_can_change_while_a_job_is_suspended_and_has_no_pods() {
    let with_container = |container: Value| job(json!({"template": {"spec": {"containers": [container]}}}));
    let resized = with_container(json!({"name": "c", "image": "i", "resources": {"requests": {"cpu": "1"}}}));
    let invalid = with_container(json!({"name": "c", "image": "i", "resources": {"requests": {"cpu": "-1"}}}));
    let other_image = with_container(json!({"name": "c", "image": "j"}));
    let (started, suspended) = ("2026-01-01T00:00:00Z", json!([{"type": "Suspended", "status": "True"}]));
    for (suspend, status, new, is_allowed) in [
        (true, json!({}), &resized, true),
        (true, json!({"startTime": started, "conditions": suspended}), &resized, true),
        (true, json!({"conditions": suspended, "active": 1}), &resized, false),
        (true, json!({"startTime": started}), &resized, false),
        (false, json!({}), &resized, false),
        (true, json!({}), &invalid, false),
        (true, json!({}), &other_image, false),
    ] {
        let mut old = job(json!({"suspend": suspend})).to_value();
        old["status"] = status;
        let errors = fields(new.validate_update(&AnyObject::from_value(Resource::Job, &old).unwrap().0));
        assert_eq!(errors.is_empty(), is_allowed, "{errors}: {old}");
    }
}

#[test]
fn invalid_cron_jobs_name_the_field() {
    for (patch, want) in [
        (json!({}), ""),
        (json!({"schedule": "* * *"}), "spec.schedule"),
        (json!({"timeZone": "Local"}), "spec.timeZone"),
        (json!({"concurrencyPolicy": "Queue"}), "spec.concurrencyPolicy"),
        (json!({"jobTemplate": {"spec": {"backoffLimit": -1}}}), "spec.jobTemplate.spec.backoffLimit"),
    ] {
        let mut spec = json!({"schedule": "@daily", "jobTemplate": {"spec": job_spec(&json!({}))}});
        merge::rfc7386(&mut spec, &patch);
        assert_eq!(fields(admitted(Resource::CronJob, spec).validate_create()), want, "{patch}");
    }
    let never = crate::warnings::for_cluster(Resource::CronJob, &json!({"spec": {"schedule": "0 0 31 4 *"}}), false);
    assert!(never[0].contains("never runs"), "{never:?}");
}
