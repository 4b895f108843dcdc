//! Properties that every registered kind must have, and the errors of finding a kind and decoding an object.
#![allow(clippy::unwrap_used, missing_docs)]

use serde_json::json;

use super::*;

fn minimal(kind: Resource) -> AnyObject {
    let value = json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": {"name": "x"}});
    assert_eq!(AnyObject::kind_of_value(&value).unwrap(), kind);
    AnyObject::from_value(kind, &value).unwrap().0
}

#[test]
fn every_kind_is_found_by_each_of_its_names() {
    for kind in Resource::ALL {
        assert_eq!(Resource::from_group_kind(kind.group(), kind.name()).unwrap(), kind);
        let versioned = format!("{}.{}.{}", kind.plural(), kind.version(), kind.group());
        let names = [kind.plural().to_owned(), kind.qualified_plural(), kind.qualified_singular(), versioned];
        for name in names.iter().map(String::as_str).chain(kind.short_names().iter().copied()) {
            assert_eq!(Resource::from_resource_name(name), Some(kind), "{name}");
        }
    }
    assert_eq!(Resource::from_resource_name("pods.apps"), None);
}

#[test]
fn a_kind_in_a_removed_version_names_the_served_one() {
    let error = Resource::from_api_version_kind("extensions/v1beta1", "Deployment").unwrap_err();
    assert!(error.to_string().ends_with("Trellis serves Deployment (apps/v1)"), "{error}");
}

#[test]
fn every_kind_round_trips_and_defaults_idempotently() {
    for kind in Resource::ALL {
        let mut object = minimal(kind);
        assert_eq!(object.kind(), kind);
        object.set_defaults();
        assert_eq!(AnyObject::decode(kind, &object.encode()).unwrap(), object);
        let once = object.clone();
        object.set_defaults();
        assert_eq!(object, once, "{kind}");
        assert!(!object.spec_changed(&once), "{kind}");
    }
}

/// Clients that were generated for Kubernetes 1.35 or earlier require these.
#[test]
fn fields_that_kubernetes_made_optional_are_always_stored() {
    let cases = [
        (Resource::ControllerRevision, "/revision", json!(0)),
        (Resource::DeviceClass, "/spec", json!({})),
        (Resource::EndpointSlice, "/endpoints", json!([])),
        (Resource::PodDisruptionBudget, "/status/currentHealthy", json!(0)),
        (Resource::PodDisruptionBudget, "/status/desiredHealthy", json!(0)),
        (Resource::PodDisruptionBudget, "/status/disruptionsAllowed", json!(0)),
        (Resource::PodDisruptionBudget, "/status/expectedPods", json!(0)),
        (Resource::PriorityClass, "/value", json!(0)),
        (Resource::ResourceClaim, "/spec", json!({"devices": {}})),
        (Resource::ResourceClaimTemplate, "/spec/spec", json!({"devices": {}})),
        (Resource::RoleBinding, "/roleRef/apiGroup", json!("rbac.authorization.k8s.io")),
    ];
    for (kind, pointer, expected) in cases {
        let mut object = minimal(kind);
        object.set_defaults();
        object.prepare_create();
        assert_eq!(object.to_value().pointer(pointer), Some(&expected), "{kind}");
    }
}

#[test]
fn an_absent_field_that_the_type_requires_is_refused() {
    let cases = [
        (Resource::ControllerRevision, "data: Required value"),
        (Resource::CronJob, "spec.schedule: Required value"),
        (Resource::DaemonSet, "spec.template.spec.containers: Required value"),
        (Resource::Deployment, "spec.template.spec.containers: Required value"),
        (Resource::HorizontalPodAutoscaler, "spec.scaleTargetRef.name: Required value"),
        (Resource::IPAddress, "spec.parentRef.name: Required value"),
        (Resource::ReplicaSet, "spec.template.spec.containers: Required value"),
        (Resource::StatefulSet, "spec.template.spec.containers: Required value"),
        (Resource::ValidatingAdmissionPolicyBinding, "spec.policyName: Required value"),
        (Resource::ValidatingAdmissionPolicyBinding, "spec.validationActions: Required value"),
    ];
    for (kind, expected) in cases {
        let mut manifest = json!({"metadata": {"name": "x"}});
        crate::canonical::canonicalize(kind, &mut manifest);
        let (mut object, _) = AnyObject::from_value(kind, &manifest).unwrap();
        object.set_defaults();
        let problems: Vec<String> = object.validate_create().iter().map(ToString::to_string).collect();
        assert!(problems.iter().any(|problem| problem.starts_with(expected)), "{kind}: {problems:?}");
    }
}

#[test]
fn every_row_matches_its_columns_and_every_field_is_declared() {
    for kind in Resource::ALL {
        let object = minimal(kind);
        assert_eq!(object.row(Timestamp::UNIX_EPOCH).len(), kind.info().columns.len(), "{kind}");
        let declared: Vec<&str> = kind.selectable_fields().collect();
        let returned = object.fields().into_iter().map(|(name, _)| name);
        for name in returned.chain(kind.info().indexed_fields.iter().copied()) {
            assert!(declared.contains(&name), "{kind} {name}");
        }
    }
}

#[test]
fn exactly_the_kinds_with_a_status_subresource_copy_their_status() {
    for kind in Resource::ALL {
        let mut value = minimal(kind).to_value();
        value["status"] = json!({});
        let with_status = AnyObject::from_value(kind, &value).unwrap().0;
        let copied = minimal(kind).with_status_of(&with_status).to_value();
        assert_eq!(copied.get("status").is_some(), kind.has(Subresource::Status), "{kind}");
    }
}

#[test]
fn only_the_released_kinds_are_served_at_feature_level_1() {
    let first: Vec<Resource> = Resource::ALL.into_iter().filter(|r| r.info().feature_level == 1).collect();
    let mut released = [
        Resource::Namespace,
        Resource::Node,
        Resource::ConfigMap,
        Resource::Secret,
        Resource::NetworkPolicy,
        Resource::Pod,
        Resource::ReplicaSet,
        Resource::Deployment,
        Resource::Event,
    ];
    released.sort();
    assert_eq!(first, released);
}

#[test]
fn all_wrong_types_are_told() {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "t"},
        "spec": {"hostNetwork": "yes", "containers": [
            {"name": 1, "image": "x", "command": "ls", "args": ["a", 2], "ports": [{"containerPort": "80"}]}, "text"]}});
    let fields: Vec<String> = AnyObject::type_errors(Resource::Pod, &pod).into_iter().map(|(f, _)| f).collect();
    let mut sorted = fields.clone();
    sorted.sort();
    let c = |rest: &str| format!("spec.containers[{rest}");
    let want = [
        c("0].args[1]"),
        c("0].command"),
        c("0].name"),
        c("0].ports[0].containerPort"),
        c("1]"),
        "spec.hostNetwork".into(),
    ];
    assert_eq!(sorted, want);
    assert!(AnyObject::type_errors(Resource::Pod, &json!({"metadata": {"name": "t"}})).is_empty());
    assert_eq!(AnyObject::type_errors(Resource::Pod, &json!([])).len(), 1);
}

#[test]
fn a_wrong_type_is_told_with_its_path() {
    let v = json!({"apiVersion":"v1","kind":"Pod","metadata":{"name":"x"},
        "spec":{"containers":[{"name":"a","ports":[{"containerPort":"eighty"}]}]}});
    let e = AnyObject::from_value(Resource::Pod, &v).unwrap_err().to_string();
    assert!(e.contains("spec.containers[0].ports[0].containerPort"), "{e}");
}

#[test]
fn unknown_fields_come_back() {
    let v = json!({"apiVersion":"v1","kind":"Pod","metadata":{"name":"x","colour":"red"},
        "spec":{"containers":[{"name":"a","imag":"y"}]}, "extra": 1});
    let (_, unknown) = AnyObject::from_value(Resource::Pod, &v).unwrap();
    assert_eq!(unknown, ["extra", "metadata.colour", "spec.containers[0].imag"]);
}

#[test]
fn no_kind() {
    assert!(matches!(AnyObject::kind_of_value(&json!({})), Err(ObjectError::NoKind("apiVersion"))));
    assert!(matches!(
        AnyObject::kind_of_value(&json!({"apiVersion":"v1","kind":"Widget"})),
        Err(ObjectError::Unknown(_))
    ));
}

#[test]
fn an_unknown_kind_says_what_is_served() {
    let e = Resource::from_api_version_kind("example.com/v1", "Widget").unwrap_err();
    let text = e.to_string();
    assert!(text.starts_with("no matches for kind \"Widget\" in version \"example.com/v1\""), "{text}");
    assert!(text.contains("CustomResourceDefinition"), "{text}");
    let text = Resource::from_api_version_kind("apps/v1", "Widget").unwrap_err().to_string();
    assert!(text.contains("Deployment (apps/v1)"), "{text}");
}
