//! The schemas of kinds. Built-in ones come from `k8s-openapi`, with Kubernetes' extensions added from the merge table.

use serde_json::{Map, Value, json};
use trellis_apiserver::schemas::{self, Definitions, OBJECT_META, builtin};
use trellis_model::Resource;
use trellis_model::schema::{Rules, Type};

use super::Kind;

const CONFIG_MAP: &str = "io.k8s.api.core.v1.ConfigMap";
const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
const SCALE: &str = "io.k8s.api.autoscaling.v1.Scale";
pub(super) const KIND_EXTENSION: &str = "x-kubernetes-group-version-kind";

/// A schema that describes a whole request or response body.
pub(super) struct Named {
    /// Its key among the schemas.
    pub name: String,
    /// Its group, version and kind.
    pub id: Value,
}

impl Named {
    pub fn reference(&self) -> Value {
        schemas::reference(&self.name)
    }
}

/// Collects the schemas of some kinds, with all that they refer to.
pub(super) struct Schemas {
    builtin: Definitions,
    /// Schemas that `k8s-openapi` does not define: lists and custom resources.
    own: Map<String, Value>,
    /// The group, version and kind of each [`Named`] schema.
    ids: Map<String, Value>,
}

impl Schemas {
    pub fn new() -> Self {
        Self { builtin: Definitions::default(), own: Map::new(), ids: Map::new() }
    }

    pub(crate) fn add_kind(&mut self, kind: &Kind) -> Named {
        let (json, kind) = (kind.schema.as_deref().unwrap_or_default(), kind.resource);
        let id = json!({"group": kind.group(), "version": kind.version(), "kind": kind.name()});
        if let Some(name) = builtin(kind) {
            return self.add_builtin(name, id);
        }
        let mut schema = serde_json::from_slice(json).unwrap_or_else(|_| json!({"type": "object"}));
        self.add_object_fields(&mut schema);
        let group: Vec<&str> = kind.group().rsplit('.').collect();
        let name = format!("{}.{}.{}", group.join("."), kind.version(), kind.name());
        self.own.insert(name.clone(), schema);
        self.named(name, id)
    }

    pub(crate) fn add_list(&mut self, kind: Resource, item: &Named) -> Named {
        let mut schema = json!({"description": format!("A list of {} objects.", kind.name()), "type": "object",
            "required": ["items"], "properties": {"items": {"type": "array", "items": item.reference()}}});
        self.add_object_fields(&mut schema);
        let metadata = self.builtin.add(LIST_META);
        schema["properties"]["metadata"] = json!({"description": "Standard list metadata.", "allOf": [metadata]});
        let name = format!("{}{}", item.name.strip_suffix(kind.name()).unwrap_or_default(), kind.list_kind());
        self.own.insert(name.clone(), schema);
        self.named(name, json!({"group": kind.group(), "version": kind.version(), "kind": kind.list_kind()}))
    }

    pub(crate) fn add_scale(&mut self) -> Named {
        let id = json!({"group": "autoscaling", "version": "v1", "kind": "Scale"});
        self.add_builtin(SCALE, id)
    }

    /// Adds `apiVersion`, `kind` and `metadata` as the built-in kinds describe them.
    fn add_object_fields(&mut self, schema: &mut Value) {
        self.builtin.add(OBJECT_META);
        let mut builtin = schemas::schema(CONFIG_MAP);
        annotate(&mut builtin, None);
        for field in ["apiVersion", "kind", "metadata"] {
            schema["properties"][field] = builtin["properties"][field].take();
        }
    }

    fn add_builtin(&mut self, name: &str, id: Value) -> Named {
        self.builtin.add(name);
        self.named(name.to_owned(), id)
    }

    fn named(&mut self, name: String, id: Value) -> Named {
        self.ids.insert(name.clone(), id.clone());
        Named { name, id }
    }

    /// All schemas by name.
    pub fn finish(mut self) -> Map<String, Value> {
        let mut schemas = self.builtin.into_map();
        for (name, schema) in &mut schemas {
            let short = name.rmatch_indices('.').nth(2).map_or(name.as_str(), |(dot, _)| &name[dot + 1..]);
            annotate(schema, Type::named(short));
        }
        schemas.append(&mut self.own);
        for (name, id) in self.ids {
            if let Some(schema) = schemas.get_mut(&name) {
                schema[KIND_EXTENSION] = json!([id]);
            }
        }
        schemas.sort_keys();
        schemas
    }
}

fn annotate(schema: &mut Value, of_type: Option<&Type>) {
    if let Some(of_type) = of_type {
        add_extensions(schema, &of_type.rules);
    }
    for (name, field) in schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
        // OpenAPI 3.0 ignores the siblings of a reference.
        if let Some(reference) = field.as_object_mut().and_then(|field| field.shift_remove("$ref")) {
            field["allOf"] = json!([{"$ref": reference}]);
        }
        if field["type"] == "array" {
            field["x-kubernetes-list-type"] = "atomic".into();
        }
        if let Some(rules) = of_type.and_then(|of_type| of_type.fields.get(name.as_str())) {
            add_extensions(field, rules);
        }
    }
}

fn add_extensions(schema: &mut Value, rules: &Rules) {
    for (name, value) in [
        ("x-kubernetes-list-type", rules.list_type),
        ("x-kubernetes-map-type", rules.map_type),
        ("x-kubernetes-patch-strategy", rules.patch_strategy),
        ("x-kubernetes-patch-merge-key", rules.patch_merge_key),
    ] {
        if let Some(value) = value {
            schema[name] = value.into();
        }
    }
    if !rules.list_map_keys.is_empty() {
        schema["x-kubernetes-list-map-keys"] = rules.list_map_keys.iter().map(|(key, _)| *key).collect();
    }
}
