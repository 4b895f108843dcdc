#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use crate::{AnyObject, Resource, Subresource};

fn object(kind: Resource, mut body: Value) -> AnyObject {
    (body["apiVersion"], body["kind"]) = (kind.api_version().into(), kind.name().into());
    if body["metadata"].is_null() {
        body["metadata"] = json!({"name": "system:Any name", "namespace": kind.namespaced().then_some("default")});
    }
    let mut object = AnyObject::decode(kind, body.to_string().as_bytes()).unwrap();
    object.set_defaults();
    object
}

fn invalid_fields(kind: Resource, body: Value) -> Vec<String> {
    object(kind, body).validate_create().into_iter().map(|error| error.field).collect()
}

#[test]
fn rules_name_either_resources_or_urls() {
    let rules = json!({"rules": [
        {"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]},
        {"verbs": []},
        {"verbs": ["get"], "nonResourceURLs": ["/metrics"]},
    ]});
    let incomplete = ["rules[1].verbs", "rules[1].apiGroups", "rules[1].resources"];
    assert_eq!(invalid_fields(Resource::ClusterRole, rules.clone()), incomplete);
    assert_eq!(invalid_fields(Resource::Role, rules)[3..], ["rules[2].nonResourceURLs"]);
    let empty = json!({"aggregationRule": {}});
    assert_eq!(invalid_fields(Resource::ClusterRole, empty), ["aggregationRule.clusterRoleSelectors"]);
}

#[test]
fn names_are_path_segments() {
    for name in ["a/b", "50%", ".", "..", "a\nb", &"x".repeat(254)] {
        assert_eq!(invalid_fields(Resource::ClusterRole, json!({"metadata": {"name": name}})), ["metadata.name"]);
    }
}

#[test]
fn bindings_default_their_groups_and_keep_their_role() {
    let binding = |role: &str| {
        json!({"roleRef": {"kind": "Role", "name": role},
            "subjects": [{"kind": "User", "name": "jane"}, {"kind": "ServiceAccount", "name": "app"}]})
    };
    assert_eq!(invalid_fields(Resource::RoleBinding, binding("a")), [""; 0]);
    assert_eq!(invalid_fields(Resource::ClusterRoleBinding, binding("a")), ["roleRef.kind", "subjects[1].namespace"]);
    let (old, new) = (object(Resource::RoleBinding, binding("a")), object(Resource::RoleBinding, binding("b")));
    assert_eq!(old.to_value()["subjects"][0]["apiGroup"], crate::rbac::GROUP);
    assert_eq!(new.validate_change(&old, Subresource::Main)[0].field, "roleRef");
}
