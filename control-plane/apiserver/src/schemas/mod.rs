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
}
