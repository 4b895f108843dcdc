#![allow(clippy::unwrap_used)]

use serde_json::json;
use trellis_model::field::Path;

use super::*;

/// The schema of a resource whose `spec` is `spec`, and its errors.
fn compile(spec: Value) -> (Schema, Vec<String>) {
    let mut errors = Vec::new();
    let schema =
        Schema::compile(&json!({"type": "object", "properties": {"spec": spec}}), &Path::default(), &mut errors);
    (schema, errors.iter().map(ToString::to_string).collect())
}

fn valid(spec: Value) -> Schema {
    let (schema, errors) = compile(spec);
    assert!(errors.is_empty(), "{errors:?}");
    schema
}

fn errors(schema: &Schema, spec: Value, old: Option<Value>) -> String {
    let old = old.map(|spec| json!({"spec": spec}));
    schema.validate(&json!({"spec": spec}), old.as_ref()).iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

#[test]
fn a_schema_must_be_structural() {
    let rule = |rule: &str| json!([{"rule": rule}]);
    for (spec, why) in [
        (json!({}), "properties[spec].type: Required value"),
        (json!({"type": "text"}), "Unsupported value"),
        (json!({"type": "array"}), "items: Required value"),
        (json!({"type": "object", "$ref": "#/x"}), "$ref is not supported"),
        (json!({"type": "string", "anyOf": [{"type": "string"}]}), "anyOf[0].type: Forbidden"),
        (json!({"type": "string", "pattern": "("}), "valid regular expression"),
        (
            json!({"type": "integer", "minimum": 1, "default": 0}),
            "default in body should be greater than or equal to 1",
        ),
        (json!({"type": "object", "default": {"x": 1}}), "must not have unknown fields"),
        (
            json!({"type": "array", "items": {"type": "object"}, "x-kubernetes-list-type": "map"}),
            "list-map-keys: Required",
        ),
        (json!({"type": "object", "x-kubernetes-validations": rule("self.typo > 1")}), "undefined field 'typo'"),
        (
            json!({"type": "array", "items": {"type": "string", "x-kubernetes-validations": rule("self == oldSelf")}}),
            "oldSelf cannot",
        ),
    ] {
        let (_, errors) = compile(spec);
        assert!(errors.len() == 1 && errors[0].contains(why), "{why}: {errors:?}");
    }
    valid(json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]}));
}

#[test]
fn unknown_fields_are_pruned_and_defaults_filled_in() {
    let port = json!({"type": "object", "properties": {"protocol": {"type": "string", "default": "TCP"}}});
    let schema = valid(json!({"type": "object", "properties": {
        "size": {"type": "integer", "default": 1},
        "kept": {"type": "string", "nullable": true, "default": "x"},
        "ports": {"type": "array", "items": port},
        "nested": {"type": "object", "default": {}, "properties": {"on": {"type": "boolean", "default": true}}},
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"port": port}},
    }}));
    let mut object = json!({"extra": 1, "spec": {"size": null, "kept": null, "ports": [{"x": 1}], "free": {"a": {"b": 1}, "port": {"c": 1}}}});
    let fields = object.as_object_mut().unwrap();
    assert_eq!(schema.prune(fields), ["extra", "spec.ports[0].x", "spec.free.port.c"]);
    schema.set_defaults(fields);
    let spec = json!({"size": 1, "kept": null, "ports": [{"protocol": "TCP"}], "nested": {"on": true},
        "free": {"a": {"b": 1}, "port": {"protocol": "TCP"}}});
    assert_eq!(object, json!({"spec": spec}));
}

#[test]
fn nested_defaults_cannot_multiply_without_bound() {
    let wrap = |inner| json!({"type": "array", "default": vec![json!({}); 100], "items": {"type": "object", "properties": {"a": inner}}});
    let (_, errors) = compile((0..8).fold(json!({"type": "string", "default": "x"}), |inner, _| wrap(inner)));
    assert!(errors[0].contains("Too long"), "{errors:?}");
}

#[test]
fn each_keyword_accepts_and_rejects() {
    let strings = json!({"type": "string"});
    let named = json!({"type": "object", "required": ["name"], "properties": {"name": strings, "x": strings}});
    for (spec, good, bad, why) in [
        (json!({"type": "integer"}), json!(1.0), json!(1.5), r#"spec in body must be of type integer: "number""#),
        (json!({"x-kubernetes-int-or-string": true}), json!("1%"), json!(true), "must be of type integer,string"),
        (
            json!({"type": "number", "maximum": 5, "exclusiveMaximum": true}),
            json!(4),
            json!(5),
            "should be less than 5",
        ),
        (json!({"type": "number", "multipleOf": 0.1}), json!(0.3), json!(0.35), "multiple of 0.1"),
        (
            json!({"type": "string", "enum": ["a"]}),
            json!("a"),
            json!("b"),
            r#"Unsupported value: "b": supported values: "a""#,
        ),
        (json!({"type": "string", "maxLength": 1}), json!("é"), json!("ab"), "Too long"),
        (json!({"type": "string", "pattern": "^a"}), json!("ab"), json!("b"), "should match '^a'"),
        (json!({"type": "string", "format": "date-time"}), json!("2026-01-02T03:04:05Z"), json!("today"), "date-time"),
        (json!({"type": "string", "format": "duration"}), json!("1h30m"), json!("1x"), "duration"),
        (json!({"type": "array", "items": strings, "minItems": 1}), json!(["a"]), json!([]), "at least 1 items"),
        (
            json!({"type": "array", "items": strings, "x-kubernetes-list-type": "set"}),
            json!(["a", "b"]),
            json!(["a", "a"]),
            "spec[1]: Duplicate",
        ),
        (
            json!({"type": "array", "items": named, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]}),
            json!([{"name": "a"}, {"name": "b"}]),
            json!([{"name": "a"}, {"name": "a", "x": "y"}]),
            r#"Duplicate value: {"name":"a"}"#,
        ),
        (named.clone(), json!({"name": "a"}), json!({}), "spec.name: Required value"),
        (
            json!({"type": "object", "additionalProperties": strings}),
            json!({"a": "b"}),
            json!({"a": 1}),
            "spec.a: Invalid",
        ),
        (json!({"type": "integer", "oneOf": [{"minimum": 5}, {"multipleOf": 2}]}), json!(5), json!(6), "oneOf"),
        (
            json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true}),
            json!({"apiVersion": "v1", "kind": "Pod"}),
            json!({"apiVersion": "v1"}),
            "spec.kind: Required value",
        ),
    ] {
        let schema = valid(spec);
        assert_eq!(errors(&schema, good, None), "");
        let found = errors(&schema, bad, None);
        assert!(found.contains(why), "{why}: {found}");
    }
}

#[test]
fn rules_see_old_values_and_unchanged_values_are_ratcheted() {
    let item = json!({"type": "object", "required": ["name"], "properties": {"name": {"type": "string"},
        "size": {"type": "integer", "maximum": 9, "x-kubernetes-validations": [{"rule": "self >= oldSelf", "message": "cannot shrink"}]}}});
    let schema = valid(json!({"type": "object",
        "x-kubernetes-validations": [{"rule": "size(self.disks) < 3", "fieldPath": ".disks", "reason": "FieldValueForbidden",
            "messageExpression": "'has ' + string(size(self.disks)) + ' disks'"}],
        "properties": {"disks": {"type": "array", "items": item, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]}}}));
    let disks = |all: &[(&str, i32)]| json!({"disks": Vec::from_iter(all.iter().map(|(name, size)| json!({"name": name, "size": size})))});
    let old = || Some(disks(&[("a", 5), ("b", 50)]));
    assert_eq!(errors(&schema, disks(&[("b", 50), ("a", 6)]), old()), "");
    assert_eq!(
        errors(&schema, disks(&[("b", 50), ("a", 4)]), old()),
        "spec.disks[1].size: Invalid value: 4: cannot shrink"
    );
    assert!(errors(&schema, disks(&[("b", 51)]), old()).contains("less than or equal to 9"));
    let three = disks(&[("a", 1), ("b", 1), ("c", 1)]);
    assert_eq!(errors(&schema, three.clone(), None), "spec.disks: Forbidden: has 3 disks");
    assert_eq!(errors(&schema, three.clone(), Some(three)), "");
}

#[test]
fn an_expensive_rule_fails_once() {
    let rules = json!([{"rule": "self.all(a, self.all(b, a == b))"}, {"rule": "false"}]);
    let schema = valid(json!({"type": "array", "items": {"type": "integer"}, "x-kubernetes-validations": rules}));
    let found = errors(&schema, json!(vec![1; 2_000]), None);
    assert!(found.contains("cost limit exceeded") && !found.contains("failed rule"), "{found}");
}
