//! The JSON schemas of the built-in kinds.
//!
//! `make tables` extracts them from `k8s-openapi` into `table.txt`, because that crate's `schemars` feature takes 3.4 MB
//! of code to build the same values. A schema is parsed only when it is needed.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::{Map, Value, json};
use trellis_model::Resource;

/// The name of the schema of an object's `metadata`.
pub const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const REFERENCE_PREFIX: &str = "#/components/schemas/";

struct Entry {
    /// The built-in kind that the schema describes, or `-`.
    kind: &'static str,
    json: &'static str,
}

static TABLE: LazyLock<BTreeMap<&str, Entry>> = LazyLock::new(|| {
    let lines = include_str!("table.txt").lines().filter(|line| !line.starts_with('#'));
    let entries = lines.filter_map(|line| {
        let mut columns = line.splitn(3, ' ');
        Some((columns.next()?, Entry { kind: columns.next()?, json: columns.next()? }))
    });
    entries.collect()
});

/// The name of a built-in kind's schema; `None` for a custom kind.
pub fn builtin(kind: Resource) -> Option<&'static str> {
    if kind.is_custom() {
        return None;
    }
    TABLE.iter().find(|(_, entry)| entry.kind == kind.name()).map(|(name, _)| *name)
}

/// A built-in schema; `null` for an unknown name.
pub fn schema(name: &str) -> Value {
    TABLE.get(name).and_then(|entry| serde_json::from_str(entry.json).ok()).unwrap_or_default()
}

/// A reference to a schema of an OpenAPI v3 document.
pub fn reference(name: &str) -> Value {
    json!({"$ref": format!("{REFERENCE_PREFIX}{name}")})
}

/// A set of built-in schemas that includes every schema that they refer to.
#[derive(Debug, Default)]
pub struct Definitions(Map<String, Value>);

impl Definitions {
    /// Adds a schema and returns a reference to it.
    pub fn add(&mut self, name: &str) -> Value {
        let mut pending = vec![name.to_owned()];
        while let Some(name) = pending.pop() {
            if !self.0.contains_key(&name) {
                let schema = schema(&name);
                collect_references(&schema, &mut pending);
                self.0.insert(name, schema);
            }
        }
        reference(name)
    }

    /// The schemas by name.
    pub fn into_map(self) -> Map<String, Value> {
        self.0
    }
}

fn collect_references(schema: &Value, names: &mut Vec<String>) {
    let referenced = schema["$ref"].as_str().and_then(|path| path.strip_prefix(REFERENCE_PREFIX));
    names.extend(referenced.map(str::to_owned));
    match schema {
        Value::Object(fields) => fields.values().for_each(|field| collect_references(field, names)),
        Value::Array(items) => items.iter().for_each(|item| collect_references(item, names)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use trellis_model::AnyObject;

    use super::*;

    #[test]
    fn every_kind_has_a_schema_whose_references_resolve() {
        let mut definitions = Definitions::default();
        for kind in Resource::ALL {
            definitions.add(builtin(kind).unwrap_or_else(|| panic!("{kind} has no schema; run `make tables`")));
        }
        let definitions = definitions.into_map();
        assert!(definitions.contains_key(OBJECT_META));
        for (name, schema) in definitions {
            assert!(schema.is_object(), "{name}");
        }
    }

    /// An object with every field of a schema. Scalars are null, and lists and maps of them are left out.
    fn skeleton(of: &Value) -> Value {
        if let Some(name) = of["$ref"].as_str().and_then(|path| path.strip_prefix(REFERENCE_PREFIX)) {
            // One is recursive, and the other requires a time.
            let is_skipped = name.ends_with(".JSONSchemaProps") || name.ends_with(".Condition");
            return if is_skipped { Value::Null } else { skeleton(&schema(name)) };
        }
        if let Some(fields) = of["properties"].as_object() {
            // These two cannot be null.
            let fields = fields.iter().filter(|(name, _)| !matches!(name.as_str(), "apiVersion" | "kind"));
            return Value::Object(fields.map(|(name, field)| (name.clone(), skeleton(field))).collect());
        }
        let element = |key| of.get(key).map(skeleton).filter(Value::is_object);
        let list = element("items").map(|item| json!([item]));
        list.or_else(|| element("additionalProperties").map(|item| json!({"key": item}))).unwrap_or_default()
    }

    #[test]
    fn every_field_of_the_served_schemas_is_accepted() {
        for kind in Resource::ALL {
            let object = skeleton(&reference(builtin(kind).unwrap_or_default()));
            assert!(object["metadata"].is_object(), "{kind}");
            let (_, unknown) = AnyObject::from_value(kind, &object).unwrap_or_else(|error| panic!("{kind}: {error}"));
            assert!(unknown.is_empty(), "the type of {kind} lacks these fields: {unknown:?}");
        }
    }
}
