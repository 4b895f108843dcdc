//! The rules of the admission, certificate, CSI, flow control, network and resource kinds, and what all kinds store.
#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use crate::merge::rfc7386;
use crate::{AnyObject, Resource, Subresource, warnings};

fn rule() -> Value {
    json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]})
}

fn webhook(patch: Value) -> Value {
    let mut hook = json!({"name": "a.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "n", "name": "s", "path": "/a/b"}}, "rules": [rule()]});
    rfc7386(&mut hook, &patch);
    json!({"webhooks": [hook]})
}

fn valid(kind: Resource) -> Value {
    use Resource::*;
    let constraints = json!({"resourceRules": [rule()]});
    let claim = json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}});
    match kind {
        MutatingWebhookConfiguration | ValidatingWebhookConfiguration => webhook(json!({})),
        ValidatingAdmissionPolicy => {
            json!({"spec": {"matchConstraints": constraints, "validations": [{"expression": "true"}]}})
        }
        MutatingAdmissionPolicy => json!({"spec": {"matchConstraints": constraints, "reinvocationPolicy": "Never",
            "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": "[]"}}]}}),
        ValidatingAdmissionPolicyBinding => json!({"spec": {"policyName": "p", "validationActions": ["Deny"]}}),
        MutatingAdmissionPolicyBinding => json!({"spec": {"policyName": "p"}}),
        APIService => json!({"metadata": {"name": "v1.example.com"}, "spec": {"group": "example.com", "version": "v1",
            "groupPriorityMinimum": 1, "versionPriority": 1, "service": {"namespace": "n", "name": "s"}}}),
        CertificateSigningRequest => {
            json!({"spec": {"request": "eA==", "signerName": "a.example/b", "usages": ["any"]}})
        }
        CSIStorageCapacity => json!({"storageClassName": "c"}),
        VolumeAttachment => {
            json!({"spec": {"attacher": "a", "nodeName": "n", "source": {"persistentVolumeName": "v"}}})
        }
        VolumeAttributesClass => json!({"driverName": "d", "parameters": {"a": "1"}}),
        RuntimeClass => json!({"handler": "runc"}),
        ServiceCIDR => json!({"spec": {"cidrs": ["10.0.0.0/24"]}}),
        IPAddress => json!({"metadata": {"name": "fe80::1"}, "spec": {"parentRef": {"resource": "r", "name": "n"}}}),
        FlowSchema => json!({"spec": {"priorityLevelConfiguration": {"name": "p"}}}),
        PriorityLevelConfiguration => {
            json!({"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": {}}}}})
        }
        ResourceClaim => json!({"spec": claim}),
        ResourceClaimTemplate => json!({"spec": {"spec": claim}}),
        ResourceSlice => {
            json!({"spec": {"driver": "d", "allNodes": true, "pool": {"name": "p", "resourceSliceCount": 1}}})
        }
        Pod => json!({"spec": {"containers": [{"name": "c", "image": "i"}]}}),
        _ => json!({}),
    }
}

fn manifest(kind: Resource, patch: &Value) -> Value {
    let metadata = json!({"name": "x", "namespace": kind.namespaced().then_some("default")});
    let mut manifest = json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": metadata});
    rfc7386(&mut manifest, &valid(kind));
    rfc7386(&mut manifest, patch);
    manifest
}

fn object(kind: Resource, patch: Value) -> AnyObject {
    let (mut object, unknown) = AnyObject::from_value(kind, &manifest(kind, &patch)).unwrap();
    assert_eq!(unknown, Vec::<String>::new(), "{kind}");
    object.set_defaults();
    object
}

#[test]
fn a_minimal_object_of_each_level_3_kind_is_valid() {
    for kind in Resource::ALL.into_iter().filter(|kind| kind.info().feature_level == 3) {
        assert_eq!(object(kind, json!({})).validate_create(), [], "{kind}");
        let has_no_effect = matches!(kind.group(), "resource.k8s.io" | "flowcontrol.apiserver.k8s.io");
        let says_so = warnings::for_cluster(kind, &json!({}), false).iter().any(|text| text.contains("no effect"));
        assert_eq!(says_so, has_no_effect, "{kind}");
    }
}

#[test]
fn each_mistake_is_reported_at_its_field() {
    use Resource::*;
    let url = |url: &str| webhook(json!({"clientConfig": {"service": null, "url": url}}));
    let spec = |spec: Value| json!({"spec": spec});
    let overlapping = json!({"rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"],
        "resources": ["pods/*", "pods/log"]}]});
    for (kind, patch, field) in [
        (MutatingWebhookConfiguration, webhook(json!({"name": "a.b"})), "webhooks[0].name"),
        (MutatingWebhookConfiguration, webhook(json!({"timeoutSeconds": 31})), "webhooks[0].timeoutSeconds"),
        (MutatingWebhookConfiguration, webhook(overlapping), "webhooks[0].rules[0].resources[1]"),
        (ValidatingWebhookConfiguration, url("http://a"), "webhooks[0].clientConfig.url"),
        (ValidatingWebhookConfiguration, url("https://user@a/"), "webhooks[0].clientConfig.url"),
        (ValidatingWebhookConfiguration, url("https://a/?b"), "webhooks[0].clientConfig.url"),
        (
            ValidatingAdmissionPolicy,
            spec(json!({"variables": [{"name": "in", "expression": "1"}]})),
            "spec.variables[0].name",
        ),
        (
            ValidatingAdmissionPolicyBinding,
            spec(json!({"validationActions": ["Deny", "Warn"]})),
            "spec.validationActions",
        ),
        (
            MutatingAdmissionPolicy,
            spec(json!({"mutations": [{"patchType": "JSONPatch"}]})),
            "spec.mutations[0].jsonPatch",
        ),
        (
            MutatingAdmissionPolicyBinding,
            spec(json!({"paramRef": {"name": "p"}})),
            "spec.paramRef.parameterNotFoundAction",
        ),
        (APIService, spec(json!({"version": "v2"})), "metadata.name"),
        (CertificateSigningRequest, spec(json!({"signerName": "local/b"})), "spec.signerName"),
        (CSIDriver, spec(json!({"fsGroupPolicy": "Always"})), "spec.fsGroupPolicy"),
        (CSINode, spec(json!({"drivers": [{"name": "d", "nodeID": ""}]})), "spec.drivers[0].nodeID"),
        (CSIStorageCapacity, json!({"capacity": "-1"}), "capacity"),
        (VolumeAttachment, spec(json!({"source": {"persistentVolumeName": null}})), "spec.source"),
        (VolumeAttributesClass, json!({"parameters": null}), "parameters"),
        (RuntimeClass, json!({"handler": "a.b"}), "handler"),
        (ServiceCIDR, spec(json!({"cidrs": ["10.0.0.1/24"]})), "spec.cidrs[0]"),
        (IPAddress, json!({"metadata": {"name": "fe80:0::1"}}), "metadata.name"),
        (FlowSchema, spec(json!({"matchingPrecedence": 1})), "spec.matchingPrecedence"),
        (PriorityLevelConfiguration, spec(json!({"limited": null})), "spec.limited"),
        (DeviceClass, spec(json!({"selectors": [{}]})), "spec.selectors[0].cel.expression"),
        (ResourceClaim, spec(json!({"devices": {"requests": [{"name": "r"}]}})), "spec.devices.requests[0]"),
        (ResourceSlice, spec(json!({"nodeName": "n"})), "spec"),
        (Pod, spec(json!({"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]})), "spec.resourceClaims"),
        (DeviceClass, spec(json!({"config": [{}]})), "spec.config[0].opaque"),
        (LimitRange, spec(json!({"limits": [{"type": "Pod", "max": {"ram": "1"}}]})), "spec.limits[0].max[ram]"),
        (
            PriorityLevelConfiguration,
            spec(json!({"limited": {"limitResponse": {"queuing": {"queues": 70000}}}})),
            "spec.limited.limitResponse.queuing.handSize",
        ),
        (Pod, spec(json!({"os": {"name": "plan9"}})), "spec.os"),
        (
            Pod,
            spec(json!({"os": {"name": "windows"}, "securityContext": {"runAsUser": 1}})),
            "spec.securityContext.runAsUser",
        ),
    ] {
        let fields: Vec<String> = object(kind, patch).validate_create().into_iter().map(|error| error.field).collect();
        assert_eq!(fields, [field], "{kind}");
    }
}

#[test]
fn only_the_approval_subresource_decides_a_request() {
    let request = |status: Value| object(Resource::CertificateSigningRequest, json!({"status": status}));
    let approved = json!([{"type": "Approved", "status": "True"}]);
    let (pending, wanted) = (request(json!({})), request(json!({"conditions": approved, "certificate": "eA=="})));
    assert_eq!(wanted.validate_change(&pending, Subresource::Status).len(), 1);

    let decided = pending.clone().with_subresource_of(&wanted, Subresource::Approval);
    assert_eq!(decided.to_value()["status"], json!({"conditions": approved}));
    assert_eq!(decided.validate_change(&pending, Subresource::Approval), []);
    assert_eq!(wanted.validate_change(&decided, Subresource::Status), []);
    assert_eq!(pending.validate_change(&decided, Subresource::Approval).len(), 1, "a decision is final");
    assert_eq!(decided.validate_change(&wanted, Subresource::Status).len(), 1, "so is a certificate");
}

#[test]
fn every_new_object_with_a_status_subresource_has_a_status() {
    for kind in Resource::ALL.into_iter().filter(|kind| kind.has(Subresource::Status) && *kind != Resource::Node) {
        let mut object = object(kind, json!({}));
        object.prepare_create();
        assert!(object.to_value()["status"].is_object(), "{kind}");
    }
}

#[test]
fn empty_lists_and_maps_are_dropped_but_empty_structs_and_json_stay() {
    let spec = json!({"nodeSelector": {}, "hostAliases": [], "volumes": [{"name": "v", "emptyDir": {}}]});
    let pod = object(Resource::Pod, json!({"metadata": {"finalizers": [], "labels": {}}, "spec": spec})).to_value();
    assert_eq!(pod["metadata"], json!({"name": "x", "namespace": "default"}));
    assert_eq!((pod["spec"].get("nodeSelector"), pod["spec"].get("hostAliases")), (None, None));
    assert_eq!(pod["spec"]["volumes"], spec["volumes"]);

    let schema = json!({"openAPIV3Schema": {"type": "array", "default": []}});
    let definition = object(Resource::CustomResourceDefinition, json!({"spec": {"versions": [{"schema": schema}]}}));
    assert_eq!(definition.to_value()["spec"]["versions"][0]["schema"], schema);
}

#[test]
fn an_empty_map_that_an_earlier_release_stored_does_not_block_updates() {
    let stored = manifest(Resource::ConfigMap, &json!({"immutable": true, "data": {}}));
    let old = AnyObject::decode(Resource::ConfigMap, stored.to_string().as_bytes()).unwrap();
    let new = |data: Value| object(Resource::ConfigMap, json!({"immutable": true, "data": data}));
    assert_eq!(new(json!({})).validate_update(&old), []);
    assert_eq!(new(json!({"a": "1"})).validate_update(&old).len(), 1);
}

#[test]
fn an_empty_string_is_no_change_to_an_immutable_field() {
    let new = object(Resource::IPAddress, json!({"spec": {"parentRef": {"namespace": ""}}}));
    assert_eq!(new.validate_update(&object(Resource::IPAddress, json!({}))), []);
}

#[test]
fn a_service_account_keeps_only_the_names_of_its_secrets() {
    let account = object(Resource::ServiceAccount, json!({"secrets": [{"name": "s", "namespace": "other"}]}));
    assert_eq!(account.to_value()["secrets"], json!([{"name": "s"}]));
}

#[test]
fn a_condition_without_a_time_gets_the_zero_time_of_go() {
    let conditions = json!([{"type": "A", "status": "True"}, {"type": "B", "lastTransitionTime": null}]);
    let service = object(Resource::Service, json!({"status": {"conditions": conditions}}));
    let stored = AnyObject::decode(Resource::Service, &service.encode()).unwrap().to_value();
    for i in 0..2 {
        assert_eq!(stored["status"]["conditions"][i]["lastTransitionTime"], "0001-01-01T00:00:00Z");
    }
}
