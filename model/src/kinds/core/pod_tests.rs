//! Pod-level resources, `fileKeyRef`, `hostnameOverride` and capability names.
#![allow(clippy::unwrap_used)]

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::resource::Strategy as _;
use crate::{Resource, merge, pod_resources, quota, warnings};

/// As an earlier release stored it.
fn stored(patch: &Value) -> Pod {
    let mut spec = json!({"containers": [{"name": "c", "image": "i"}]});
    merge::rfc7386(&mut spec, patch);
    let mut pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap();
    pod.set_defaults();
    pod
}

fn created(patch: &Value) -> Pod {
    let mut pod = stored(patch);
    pod.prepare_create();
    pod
}

fn problems(patch: &Value) -> String {
    let mut out = Vec::new();
    created(patch).validate(&mut out);
    out.iter().map(ToString::to_string).collect()
}

fn containers(resources: &Value) -> Value {
    json!([{"name": "c", "image": "i", "resources": resources}])
}

#[test]
fn pod_level_requests_are_defaulted_and_decide_the_qos_class() {
    let limits = json!({"cpu": "1", "memory": "64Mi"});
    for (shared, own, requests, class) in [
        (json!({"limits": limits}), json!({}), limits.clone(), "Guaranteed"),
        (
            json!({"limits": limits}),
            json!({"requests": {"cpu": "250m"}}),
            json!({"cpu": "250m", "memory": "64Mi"}),
            "Burstable",
        ),
        (json!({"requests": {"cpu": "2"}}), json!({"limits": limits}), json!({"cpu": "2"}), "Burstable"),
        (json!({}), json!({"limits": limits}), Value::Null, "Guaranteed"),
    ] {
        let pod = serde_json::to_value(created(&json!({"resources": shared, "containers": containers(&own)}))).unwrap();
        assert_eq!(pod["spec"]["resources"]["requests"], requests, "{shared}");
        assert_eq!(pod["status"]["qosClass"], class, "{shared}");
    }
}

#[test]
fn pod_level_resources_count_only_in_a_pod_that_this_release_created() {
    let spec = json!({"resources": {"limits": {"cpu": "2"}, "requests": {"cpu": "1"}}, "overhead": {"cpu": "10m"},
        "containers": containers(&json!({"limits": {"cpu": "100m", "memory": "1Mi"}}))});
    let usage = |pod: &Pod| ["cpu", "limits.cpu", "memory"].map(|name| quota::of_pod(pod)[name].to_string());
    assert_eq!(usage(&created(&spec)), ["1010m", "2010m", "1Mi"]);
    assert_eq!(usage(&stored(&spec)), ["110m", "110m", "1Mi"]);
    assert_eq!(pod_resources::of_pod(&stored(&spec)), None);
}

#[test]
fn a_container_in_a_pod_with_pod_level_resources_can_be_resized() {
    let spec = |cpu| json!({"resources": {"limits": {"cpu": "1"}}, "containers": containers(&json!({"limits": {"cpu": cpu}}))});
    let mut out = Vec::new();
    crate::validate::resize::update(&stored(&spec("1")), &stored(&spec("2")), &mut out);
    assert_eq!(out, []);
    crate::validate::resize::update(&created(&spec("1")), &created(&spec("500m")), &mut out);
    assert_eq!(out, []);
}

#[test]
fn invalid_values_of_the_new_fields_are_refused() {
    let env = |reference: Value| {
        json!({"volumes": [{"name": "e", "emptyDir": {}}, {"name": "h", "hostPath": {"path": "/"}}],
            "containers": [{"name": "c", "image": "i", "env": [{"name": "A", "valueFrom": {"fileKeyRef": reference}}]}]})
    };
    let file = |volume: &str, path: &str, key: &str| env(json!({"volumeName": volume, "path": path, "key": key}));
    let shared = |shared: Value, own: Value| json!({"resources": shared, "containers": containers(&own)});
    let cpu = |side: &str, amount: &str| json!({side: {"cpu": amount}});
    for valid in
        [file("e", "a/b", "K"), shared(cpu("limits", "1"), cpu("limits", "1")), json!({"hostnameOverride": "a.b"})]
    {
        assert_eq!(problems(&valid), "");
    }
    for (spec, expected) in [
        (
            file("h", "a", "K"),
            "fileKeyRef.volumeName: Invalid value: \"h\": referenced volume must be of type emptyDir",
        ),
        (file("none", "a", "K"), "fileKeyRef.volumeName: Not found"),
        (file("e", "a/../../b", "K"), "fileKeyRef.path: Invalid value"),
        (file("e", "", "K"), "fileKeyRef.path: Required"),
        (file("e", "a", "K=V"), "fileKeyRef.key: Invalid value"),
        (shared(cpu("limits", "1"), json!({"limits": {"cpu": "2"}, "requests": {"cpu": "1"}})), "pod limits of 1"),
        (shared(cpu("requests", "1"), cpu("requests", "2")), "aggregate container requests of 2"),
        (shared(cpu("limits", "1"), cpu("requests", "2")), "cpu limit of 1"),
        (shared(cpu("limits", "-1"), json!({})), "greater than or equal to 0"),
        (shared(json!({"limits": {"ephemeral-storage": "1"}}), json!({})), "Unsupported value"),
        (json!({"hostnameOverride": "A_b"}), "spec.hostnameOverride: Invalid value"),
        (json!({"hostnameOverride": "a".repeat(65)}), "spec.hostnameOverride: Too long"),
        (json!({"hostnameOverride": "a", "hostNetwork": true}), "when hostNetwork is true"),
        (json!({"hostnameOverride": "a", "setHostnameAsFQDN": true}), "when setHostnameAsFQDN is true"),
    ] {
        assert!(problems(&spec).contains(expected), "{expected}: {}", problems(&spec));
    }
    assert_eq!(warnings::for_cluster(Resource::Pod, &json!({"spec": file("e", "a", "K")}), false), [""; 0]);
}

#[test]
fn what_kubernetes_would_refuse_or_ignore_gets_a_warning() {
    let context =
        json!({"procMount": "Unmasked", "capabilities": {"add": ["CAP_CHOWN", "kill"], "drop": ["all", "SET_UID"]}});
    let spec = json!({"priority": 5, "securityContext": {"runAsGroup": 1}, "overhead": {"cpu": "1"}, "resources": {"limits": {"cpu": "1"}},
        "containers": [{"securityContext": context}, {"securityContext": {"procMount": "Default"}}]});
    let found = warnings::for_cluster(Resource::Pod, &json!({"spec": spec}), false);
    let found: Vec<_> = found.iter().map(|text| text.replace("spec.containers[0].securityContext.", "")).collect();
    let expected = [
        "spec.overhead: works in Trellis, but Kubernetes refuses it without a runtimeClassName",
        "spec.priority: works in Trellis, but Kubernetes refuses it without a priorityClassName",
        "spec.securityContext.runAsGroup: works in Trellis, but Kubernetes with containerd cannot start the Pod unless runAsUser is set beside it",
        r#"capabilities.add[0]: works in Trellis, but Kubernetes with containerd ignores "CAP_CHOWN"; write "CHOWN""#,
        r#"capabilities.drop[1]: unknown capability "SET_UID" is ignored"#,
    ];
    assert_eq!(found, expected);
}
