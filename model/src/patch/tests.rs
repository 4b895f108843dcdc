#![allow(clippy::unwrap_used, missing_docs)]

use jiff::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::Resource;
use crate::apply::{LAST_APPLIED, annotated};
use crate::schema::Schema;

fn strategic(kind: Resource, mut object: Value, patch: Value) -> Result<Value, PatchError> {
    strategic_merge(Schema::builtin(kind), &mut object, &patch).map(|()| object)
}

fn named(names: &str) -> Value {
    names.chars().map(|name| json!({"name": name.to_string()})).collect()
}

#[test]
fn a_strategic_patch_merges_deletes_replaces_and_orders_list_items() {
    let pod = json!({"spec": {"containers": named("abc")}});
    for (patch, expected) in [
        (json!({"containers": named("d")}), named("dabc")),
        (json!({"containers": named("ca")}), named("bca")),
        (json!({"containers": [{"name": "b", "$patch": "delete"}]}), named("ac")),
        (json!({"containers": [{"name": "x"}, {"$patch": "replace"}]}), named("x")),
        (json!({"$setElementOrder/containers": named("cba")}), named("cba")),
        (json!({"$setElementOrder/containers": named("abd"), "containers": named("d")}), named("abdc")),
        (json!({"$patch": "replace", "containers": named("x")}), named("x")),
        (json!({"$patch": "delete"}), Value::Null),
        (
            json!({"containers": [{"name": "b", "image": "i", "env": [{"name": "E", "$patch": "delete"}], "tty": null}]}),
            json!([{"name": "a"}, {"name": "b", "image": "i", "env": []}, {"name": "c"}]),
        ),
    ] {
        let patched = strategic(Resource::Pod, pod.clone(), json!({"spec": patch})).unwrap();
        assert_eq!(patched["spec"]["containers"], expected, "{patch}");
    }
}

#[test]
fn a_strategic_patch_handles_sets_unions_and_plain_lists() {
    let live = json!({"metadata": {"finalizers": ["a", "b"]}, "spec": {
        "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}},
        "template": {"spec": {"tolerations": [{"key": "a"}]}}}});
    let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["a"], "finalizers": ["b", "c"]}, "spec": {
        "strategy": {"$retainKeys": ["type"], "type": "Recreate"},
        "template": {"spec": {"tolerations": [{"key": "b"}]}}}});
    let expected = json!({"metadata": {"finalizers": ["b", "c"]}, "spec": {
        "strategy": {"type": "Recreate"}, "template": {"spec": {"tolerations": [{"key": "b"}]}}}});
    assert_eq!(strategic(Resource::Deployment, live, patch).unwrap(), expected);

    let selector = |key: &str| json!({"spec": {"selector": {"matchLabels": {key: "x"}}}});
    assert_eq!(strategic(Resource::PodDisruptionBudget, selector("a"), selector("b")).unwrap(), selector("b"));
}

#[test]
fn a_strategic_patch_keeps_items_that_share_a_key_in_a_new_list() {
    let ports = json!([{"containerPort": 53, "protocol": "UDP"}, {"containerPort": 53, "protocol": "TCP"}]);
    let patch = json!({"spec": {"containers": [{"name": "d", "ports": ports, "env": named("ABA")}]}});
    for live in ["a", "d"] {
        let patched = strategic(Resource::Pod, json!({"spec": {"containers": named(live)}}), patch.clone()).unwrap();
        assert_eq!(patched["spec"]["containers"][0], patch["spec"]["containers"][0]);
    }
}

#[test]
fn a_strategic_patch_cannot_merge_into_one_item_without_bound() {
    let containers = |count: usize| json!({"spec": {"containers": named(&"a".repeat(count))}});
    assert_eq!(strategic(Resource::Pod, containers(1), containers(8)), Ok(containers(1)));
    assert!(matches!(strategic(Resource::Pod, containers(1), containers(9)), Err(PatchError::TooLarge { .. })));
}

#[test]
fn a_malformed_strategic_patch_names_its_fault() {
    for (patch, fault) in [
        (json!({"containers": [{"image": "i"}]}), "merge key \"name\""),
        (json!({"$patch": "remove"}), "not \"remove\""),
        (json!({"$retainKeys": ["a"], "b": 1}), "sets \"b\""),
        (json!({"$setElementOrder/containers": 1}), "must be a list"),
        (json!({"tolerations": [{"key": "a", "$patch": "delete"}]}), "without a merge key"),
    ] {
        let error = strategic(Resource::Pod, json!({"spec": {"tolerations": [{"key": "a"}]}}), json!({"spec": patch}))
            .unwrap_err();
        assert!(error.to_string().contains(fault), "{error}");
    }
}

#[test]
fn a_json_patch_follows_kubernetes_and_is_bounded() {
    let patched = |patch: Value| {
        let mut object = json!({"a": {"b": "x".repeat(1000)}});
        json_patch(&mut object, &patch).map(|()| object)
    };
    let lenient = json!([{"op": "test", "path": "/a/c", "value": null}, {"op": "replace", "path": "/a/c", "value": 1}]);
    assert_eq!(patched(lenient).unwrap()["a"]["c"], 1);
    assert!(matches!(patched(json!([{"op": "remove", "path": "/x"}])), Err(PatchError::Failed(_))));
    assert!(matches!(patched(json!([{"op": "test", "path": "/a", "value": 1}])), Err(PatchError::Failed(_))));
    assert!(matches!(patched(json!({})), Err(PatchError::Malformed(_))));

    let doubling = (0..64).map(|i| json!({"op": "copy", "from": "/a", "path": format!("/a/{i}")})).collect();
    let nesting = (1..200).map(|i| json!({"op": "add", "path": "/n".repeat(i), "value": {}})).collect();
    let many = vec![json!({"op": "add", "path": "/x", "value": 1}); super::json::MAX_JSON_PATCH_OPERATIONS + 1].into();
    for patch in [doubling, nesting, many] {
        assert!(matches!(patched(patch), Err(PatchError::TooLarge { .. })));
    }
}

/// An object with its owners, which are encoded and decoded after every write.
struct Managed<'a> {
    schema: Schema<'a>,
    live: Value,
    owners: Ownership,
}

fn manager(name: &str) -> Manager<'_> {
    Manager { name, api_version: "v1", subresource: "", now: Timestamp::UNIX_EPOCH }
}

impl<'a> Managed<'a> {
    fn new(schema: Schema<'a>) -> Self {
        Self { schema, live: json!({}), owners: Ownership::default() }
    }

    fn apply(&mut self, name: &str, config: &Value, force: bool) -> Result<(), ApplyError> {
        let apply = Apply { manager: manager(name), config, force, normalize: &|_| None };
        self.live = self.owners.apply(self.schema, &self.live, &apply)?;
        self.owners = Ownership::decode(&self.owners.clone().encode()).unwrap();
        Ok(())
    }

    fn update(&mut self, name: &str, patch: &Value) {
        let old = self.live.clone();
        crate::merge::rfc7386(&mut self.live, patch);
        self.owners.record_update(self.schema, &old, &self.live, &manager(name));
        self.owners = Ownership::decode(&self.owners.clone().encode()).unwrap();
    }

    fn fields(&self, name: &str) -> Value {
        let entry = self.owners.clone().encode().into_iter().find(|entry| entry.manager.as_deref() == Some(name));
        entry.and_then(|entry| entry.fields_v1).map_or(Value::Null, |fields| fields.0)
    }
}

#[test]
fn apply_owns_list_items_by_their_defaulted_keys_and_atomic_values_whole() {
    let mut service = Managed::new(Schema::builtin(Resource::Service));
    let config = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s", "finalizers": ["f"]},
        "spec": {"selector": {"a": "b"}, "ports": [{"port": 53}, {"port": 53, "protocol": "UDP"}]}});
    service.apply("a", &config, false).unwrap();
    let expected = json!({"f:metadata": {"f:finalizers": {"v:\"f\"": {}}}, "f:spec": {"f:selector": {}, "f:ports": {
        "k:{\"port\":53,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}},
        "k:{\"port\":53,\"protocol\":\"UDP\"}": {".": {}, "f:port": {}, "f:protocol": {}}}}});
    assert_eq!(service.fields("a"), expected);

    for (ports, fault) in [(json!([{"port": 1}, {"port": 1}]), ".spec.ports[1]: duplicate"), (json!([]), "")] {
        let result = service.apply("a", &json!({"spec": {"ports": ports}}), false);
        assert!(result.err().map(|e| e.to_string()).unwrap_or_default().starts_with(fault));
    }
}

#[test]
fn changing_another_managers_field_conflicts_unless_forced() {
    let mut pod = Managed::new(Schema::builtin(Resource::Pod));
    let image = |image: &str| json!({"spec": {"containers": [{"name": "c", "image": image}]}});
    pod.apply("a", &image("1"), false).unwrap();
    pod.apply("b", &image("1"), false).unwrap();
    assert_eq!(pod.fields("a"), pod.fields("b"));
    let error = pod.apply("b", &image("2"), false).unwrap_err().to_string();
    assert_eq!(error, "Apply failed with 1 conflict: conflict with \"a\": .spec.containers[name=\"c\"].image");
    pod.apply("b", &image("2"), true).unwrap();
    assert_eq!(pod.live, image("2"));
    assert_eq!(pod.fields("a")["f:spec"]["f:containers"]["k:{\"name\":\"c\"}"], json!({".": {}, "f:name": {}}));

    pod.update("edit", &image("3"));
    assert!(pod.apply("b", &image("2"), false).unwrap_err().to_string().contains("\"edit\" using v1"));
}

#[test]
fn apply_removes_what_only_its_manager_owned() {
    let mut pod = Managed::new(Schema::builtin(Resource::Pod));
    let first = json!({"metadata": {"labels": {"a": "1", "both": "1"}, "annotations": {"a": "1"}},
        "spec": {"containers": [{"name": "a", "livenessProbe": {"exec": {"command": ["x"]}}}, {"name": "b"}]}});
    pod.apply("a", &first, false).unwrap();
    pod.apply("b", &json!({"metadata": {"labels": {"both": "1"}}, "spec": {"containers": named("c")}}), false).unwrap();
    // Neither a default nor a controller's annotation has an owner.
    pod.live["spec"]["containers"][0]["livenessProbe"]["periodSeconds"] = 10.into();
    pod.live["metadata"]["annotations"]["revision"] = "1".into();

    pod.apply("a", &json!({"spec": {"containers": named("a")}}), false).unwrap();
    let metadata = json!({"labels": {"both": "1"}, "annotations": {"revision": "1"}});
    assert_eq!(pod.live, json!({"metadata": metadata, "spec": {"containers": named("ac")}}));
}

#[test]
fn apply_orders_its_own_items_and_leaves_the_others_in_place() {
    for (live, config, expected) in
        [("abc", "d", "abcd"), ("abc", "ca", "bca"), ("abc", "xb", "axbc"), ("", "ba", "ba")]
    {
        let mut pod = Managed::new(Schema::builtin(Resource::Pod));
        pod.live = json!({"spec": {"containers": named(live)}});
        pod.apply("a", &json!({"spec": {"containers": named(config)}}), false).unwrap();
        assert_eq!(pod.live["spec"]["containers"], named(expected), "{live} + {config}");
    }
}

#[test]
fn a_custom_resource_merges_by_its_schema() {
    let schema = json!({"properties": {"spec": {"properties": {
        "ports": {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]},
        "tags": {"x-kubernetes-list-type": "set"},
        "whole": {"x-kubernetes-map-type": "atomic"},
        "free": {"x-kubernetes-preserve-unknown-fields": true}}}}});
    let mut widget = Managed::new(Schema::custom(&schema));
    let spec = |x: &str| json!({"spec": {"ports": named(x), "tags": [x], "free": {x: {"list": [x]}}}});
    widget.apply("a", &spec("a"), false).unwrap();
    widget.apply("b", &spec("b"), false).unwrap();
    assert_eq!((&widget.live["spec"]["ports"], &widget.live["spec"]["tags"]), (&named("ab"), &json!(["a", "b"])));
    assert_eq!(widget.fields("a")["f:spec"]["f:free"], json!({"f:a": {".": {}, "f:list": {}}}));

    widget.apply("a", &json!({"spec": {"whole": {"a": 1}}}), false).unwrap();
    assert_eq!(widget.live["spec"]["free"], spec("b")["spec"]["free"]);
    assert!(widget.apply("b", &json!({"spec": {"whole": {"b": 1}}}), false).is_err());
}

#[test]
fn only_kubectl_takes_over_from_client_side_apply() {
    let schema = Schema::builtin(Resource::ConfigMap);
    let data = |a: &str, b: &str| json!({"metadata": {"name": "m"}, "data": {"a": a, "b": b}});
    let mut map = Managed::new(schema);
    map.live = annotated(&data("1", "1"));
    map.live["data"]["b"] = "edited".into();
    map.owners = Ownership::before_first_apply(schema, &map.live, &manager("kubectl"));
    assert!(map.apply("helm", &data("2", "edited"), false).is_err());
    assert!(map.apply("kubectl", &data("2", "2"), false).unwrap_err().to_string().ends_with(": .data.b"));
    map.apply("kubectl", &data("2", "edited"), false).unwrap();
    let last: Value =
        serde_json::from_str(map.live["metadata"]["annotations"][LAST_APPLIED].as_str().unwrap()).unwrap();
    assert_eq!(last, data("2", "edited"));
    assert_eq!(map.owners.applied_by_kubectl(schema, &map.live).unwrap(), json!({"data": last["data"]}));
    map.apply("team", &json!({"data": {"a": "2"}}), false).unwrap();
    assert_eq!(map.owners.applied_by_kubectl(schema, &map.live).unwrap(), json!({"data": {"b": "edited"}}));
}

#[test]
fn migration_removes_only_what_client_side_apply_still_owns() {
    let schema = Schema::builtin(Resource::ConfigMap);
    let mut map = Managed::new(schema);
    map.live = annotated(&json!({"data": {"kept": "1", "dropped": "1", "edited": "1"}}));
    map.live["data"]["edited"] = "2".into();
    map.owners = Ownership::before_first_apply(schema, &map.live, &manager("kubectl"));
    let config = json!({"data": {"kept": "1"}});
    map.apply("kubectl", &config, false).unwrap();
    assert!(map.owners.migrate_client_side_apply(&manager("kubectl")));
    map.apply("kubectl", &config, false).unwrap();
    assert_eq!(map.live["data"], json!({"kept": "1", "edited": "2"}));
    assert!(map.live["metadata"]["annotations"][LAST_APPLIED].is_string());
    assert!(!map.owners.migrate_client_side_apply(&manager("kubectl")));
}

#[test]
fn migration_keeps_what_the_other_verbs_of_an_older_cli_set() {
    let schema = Schema::builtin(Resource::ConfigMap);
    let mut map = Managed::new(schema);
    map.update("trellis", &annotated(&json!({"data": {"kept": "1", "dropped": "1", "edited": "1"}})));
    map.update("trellis", &json!({"data": {"edited": "2", "added": "2"}}));
    map.owners.separate_client_side_apply(schema, &map.live, &manager("kubectl"));
    let config = json!({"data": {"kept": "1"}});
    map.apply("kubectl", &config, false).unwrap();
    assert!(map.owners.migrate_client_side_apply(&manager("kubectl")));
    map.apply("kubectl", &config, false).unwrap();
    assert_eq!(map.live["data"], json!({"kept": "1", "edited": "2", "added": "2"}));
}

#[test]
fn old_updaters_are_merged_into_one_entry() {
    let mut map = Managed::new(Schema::builtin(Resource::ConfigMap));
    for i in 10..30 {
        map.update(&format!("m{i}"), &json!({"data": {format!("k{i}"): ""}}));
    }
    assert_eq!(map.owners.clone().encode().len(), 10);
    assert_eq!(map.fields("m29"), json!({"f:data": {"f:k29": {}}}));
    assert_eq!(map.fields("ancient-changes")["f:data"].as_object().unwrap().len(), 12);
}

#[test]
fn negative_indexes_count_from_the_end() {
    for (operation, expected) in [
        (json!({"op": "remove", "path": "/a/-1"}), Some(json!([1, 2]))),
        (json!({"op": "add", "path": "/a/-1", "value": 4}), Some(json!([1, 2, [3], 4]))),
        (json!({"op": "replace", "path": "/a/-1/-1", "value": 4}), Some(json!([1, 2, [4]]))),
        (json!({"op": "move", "from": "/a/-3", "path": "/a/-1"}), Some(json!([2, [3], 1]))),
        (json!({"op": "remove", "path": "/-1"}), Some(json!([1, 2, [3]]))),
        (json!({"op": "remove", "path": "/a/-4"}), None),
    ] {
        let mut object = json!({"a": [1, 2, [3]], "-1": 0});
        let result = super::json_patch(&mut object, &json!([operation]));
        assert_eq!(result.ok().map(|()| object["a"].take()), expected, "{operation}");
    }
}
