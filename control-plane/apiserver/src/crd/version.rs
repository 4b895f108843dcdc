//! One version of a CustomResourceDefinition.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceColumnDefinition, CustomResourceDefinitionNames, CustomResourceSubresourceScale,
    CustomResourceSubresources, SelectableField,
};
use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use trellis_model::field::{FieldError, Path};
use trellis_model::jsonpath::Template;
use trellis_model::resource::{CustomInfo, CustomSchema, ScalePaths};
use trellis_model::table;
use trellis_store::Versioned;

use super::CustomResourceDefinition;
use super::schema::{Schema, Type};
use crate::budget::Budget;
use crate::pattern::Compiler;

const MAX_COLUMNS: usize = 64;
const MAX_SELECTABLE_FIELDS: usize = 8;
/// The limit for a column's name, and for the path of a selectable or scale field.
const MAX_NAME_BYTES: usize = 256;
const COLUMN_TYPES: &[&str] = &["boolean", "date", "integer", "number", "string"];

/// A definition's spec, with unparsed schemas.
#[derive(Deserialize)]
pub(super) struct Spec<'a> {
    pub(super) group: String,
    names: CustomResourceDefinitionNames,
    scope: String,
    #[serde(borrow)]
    pub versions: Vec<Version<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Version<'a> {
    pub name: String,
    pub served: bool,
    #[serde(default)]
    storage: bool,
    #[serde(default)]
    deprecated: bool,
    deprecation_warning: Option<String>,
    #[serde(borrow)]
    schema: Option<Validation<'a>>,
    #[serde(default)]
    subresources: CustomResourceSubresources,
    #[serde(default)]
    additional_printer_columns: Vec<CustomResourceColumnDefinition>,
    #[serde(default)]
    selectable_fields: Vec<SelectableField>,
}

#[derive(Deserialize)]
struct Validation<'a> {
    #[serde(borrow, rename = "openAPIV3Schema")]
    openapi: Option<&'a RawValue>,
}

/// `.spec.replicas` as a JSON pointer.
pub(super) fn pointer(path: &str) -> String {
    path.replace('~', "~0").replace('/', "~1").replace('.', "/")
}

impl Spec<'_> {
    pub(super) fn storage_version(&self) -> Option<&str> {
        self.versions.iter().find(|version| version.storage).map(|version| version.name.as_str())
    }
}

impl Version<'_> {
    pub(super) fn info(&self, spec: &Spec<'_>, accepted: &CustomResourceDefinitionNames) -> CustomInfo {
        let Spec { group, names: CustomResourceDefinitionNames { kind, plural, .. }, .. } = spec;
        let column = |c: &CustomResourceColumnDefinition| (c.name.to_uppercase(), c.priority.unwrap_or(0) > 0);
        let mut columns: Vec<(String, bool)> = self.additional_printer_columns.iter().map(column).collect();
        if columns.is_empty() {
            columns.push(("AGE".to_owned(), false));
        }
        let default_warning = || format!("{group}/{} {kind} is deprecated", self.name);
        let selectable = self.selectable_fields.iter().map(|field| field.json_path.trim_start_matches('.').to_owned());
        CustomInfo {
            group: group.clone(),
            version: self.name.clone(),
            kind: kind.clone(),
            list_kind: accepted.list_kind.clone().unwrap_or_else(|| format!("{kind}List")),
            plural: plural.clone(),
            singular: accepted.singular.clone().unwrap_or_else(|| kind.to_ascii_lowercase()),
            namespaced: spec.scope == "Namespaced",
            short_names: accepted.short_names.clone().unwrap_or_default(),
            categories: accepted.categories.clone().unwrap_or_default(),
            has_status: self.subresources.status.is_some(),
            scale: self.subresources.scale.as_ref().map(|scale| ScalePaths {
                spec_replicas: pointer(&scale.spec_replicas_path),
                status_replicas: pointer(&scale.status_replicas_path),
                label_selector: scale.label_selector_path.as_deref().filter(|path| !path.is_empty()).map(pointer),
            }),
            columns,
            selectable_fields: selectable.collect(),
            deprecation_warning: self
                .deprecated
                .then(|| self.deprecation_warning.clone().unwrap_or_else(default_warning)),
        }
    }

    pub(super) fn schema_json(&self) -> &str {
        self.schema.as_ref().and_then(|schema| schema.openapi).map_or("", RawValue::get)
    }

    /// `compiler` is `None` if the schema was accepted before.
    fn check(&self, path: &Path, compiler: Option<&mut Compiler>, budget: &Budget, out: &mut Vec<FieldError>) {
        let at = path.child("schema.openAPIV3Schema");
        if self.schema_json().is_empty() {
            return out.push(FieldError::required(&at, "schemas are required"));
        }
        let schema = match compiler {
            Some(compiler) => {
                let openapi = serde_json::from_str(self.schema_json()).unwrap_or_default();
                let (schema, errors) = Schema::compile(&openapi, &at, compiler, budget);
                out.extend(errors);
                schema
            }
            None if self.selectable_fields.is_empty() => Schema::default(),
            None => compile_stored(self.schema_json().as_bytes()),
        };
        self.check_columns(&path.child("additionalPrinterColumns"), out);
        self.check_selectable_fields(&schema, &path.child("selectableFields"), out);
        if let Some(scale) = &self.subresources.scale {
            check_scale(scale, &path.child("subresources.scale"), out);
        }
    }

    fn check_columns(&self, path: &Path, out: &mut Vec<FieldError>) {
        let columns = &self.additional_printer_columns;
        if columns.len() > MAX_COLUMNS {
            return out.push(FieldError::too_many(path, columns.len(), MAX_COLUMNS));
        }
        for (i, column) in columns.iter().enumerate() {
            let (path, name) = (path.index(i), column.name.as_str());
            if name.is_empty() {
                out.push(FieldError::required(&path.child("name"), ""));
            } else if name.len() > MAX_NAME_BYTES {
                out.push(FieldError::too_long(&path.child("name"), MAX_NAME_BYTES));
            } else if name.contains(char::is_control) {
                out.push(FieldError::invalid(&path.child("name"), name, "must not contain control characters"));
            }
            if !COLUMN_TYPES.contains(&column.type_.as_str()) {
                out.push(FieldError::not_supported(&path.child("type"), &column.type_, COLUMN_TYPES));
            }
            // Kubernetes checks only the first character, and definitions in use rely on that. Their cells are empty.
            if !column.json_path.starts_with('.') {
                let why = "must be a simple json path starting with .";
                out.push(FieldError::invalid(&path.child("jsonPath"), column.json_path.as_str(), why));
            }
        }
    }

    fn check_selectable_fields(&self, schema: &Schema, path: &Path, out: &mut Vec<FieldError>) {
        if self.selectable_fields.len() > MAX_SELECTABLE_FIELDS {
            return out.push(FieldError::too_many(path, self.selectable_fields.len(), MAX_SELECTABLE_FIELDS));
        }
        let mut seen = BTreeSet::new();
        for (i, field) in self.selectable_fields.iter().enumerate() {
            let (path, text) = (path.index(i).child("jsonPath"), field.json_path.as_str());
            let found = text.strip_prefix('.').and_then(|names| names.split('.').try_fold(schema, Schema::field));
            let why = match found.map(Schema::type_) {
                _ if text.len() > MAX_NAME_BYTES => "is too long",
                _ if text.starts_with(".metadata.") => "must not point to fields in metadata",
                None => "does not refer to a field of the schema",
                Some(Some(Type::String | Type::Boolean | Type::Integer)) if seen.insert(text) => continue,
                Some(Some(Type::String | Type::Boolean | Type::Integer)) => "is listed twice",
                Some(_) => "must point to a field of type string, boolean or integer",
            };
            out.push(FieldError::invalid(&path, text, why));
        }
    }
}

/// Admission has reported the errors.
fn compile_stored(json: &[u8]) -> Schema {
    let openapi = serde_json::from_slice(json).unwrap_or_default();
    Schema::compile(&openapi, &Path::default(), &mut Compiler::for_stored(), &Budget::default()).0
}

fn remove_descriptions(schema: &mut Value) {
    let Value::Object(keywords) = schema else { return };
    keywords.shift_remove("description");
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(properties)) => properties.values_mut().for_each(remove_descriptions),
            ("items" | "additionalProperties", child) => remove_descriptions(child),
            _ => {}
        }
    }
}

fn check_scale(scale: &CustomResourceSubresourceScale, path: &Path, out: &mut Vec<FieldError>) {
    let selector = scale.label_selector_path.as_ref().filter(|text| !text.is_empty());
    for (field, text, roots) in [
        ("specReplicasPath", Some(&scale.spec_replicas_path), &[".spec"][..]),
        ("statusReplicasPath", Some(&scale.status_replicas_path), &[".status"][..]),
        ("labelSelectorPath", selector, &[".spec", ".status"][..]),
    ] {
        let Some(text) = text else { continue };
        if text.len() > MAX_NAME_BYTES {
            out.push(FieldError::too_long(&path.child(field), MAX_NAME_BYTES));
        } else if !roots.iter().any(|root| text.starts_with(&format!("{root}."))) {
            let why = format!("should be a json path under {}", roots.join(" or "));
            out.push(FieldError::invalid(&path.child(field), text.as_str(), &why));
        }
    }
}

/// The JSON of a definition's spec, and of the one that it replaces.
pub(super) struct SpecChange {
    new: Vec<u8>,
    old: Vec<u8>,
}

impl SpecChange {
    pub(super) fn new(crd: &CustomResourceDefinition, old: Option<&CustomResourceDefinition>) -> Self {
        let json = |crd: &CustomResourceDefinition| serde_json::to_vec(&crd.spec).unwrap_or_default();
        Self { new: json(crd), old: old.map(json).unwrap_or_default() }
    }

    /// Every problem in the schemas, columns, selectable fields and subresources. A schema that the stored definition
    /// already has is not checked again: an earlier release may have accepted it under other rules.
    pub(super) fn check(&self) -> Vec<FieldError> {
        let spec: Spec<'_> = match serde_json::from_slice(&self.new) {
            Ok(spec) => spec,
            Err(error) => return vec![FieldError::type_invalid("spec", &error.to_string())],
        };
        let old_versions = serde_json::from_slice(&self.old).map_or_else(|_| Vec::new(), |old: Spec<'_>| old.versions);
        let mut accepted: BTreeSet<&str> = old_versions.iter().map(Version::schema_json).collect();
        let (mut compiler, budget, mut out) = (Compiler::for_request(), Budget::default(), Vec::new());
        for (i, version) in spec.versions.iter().enumerate() {
            let compiler = accepted.insert(version.schema_json()).then_some(&mut compiler);
            version.check(&Path::new("spec.versions").index(i), compiler, &budget, &mut out);
            if !out.is_empty() {
                break;
            }
        }
        out
    }
}

/// A served version. Its schema is parsed and compiled on first use, as many definitions are large and unused.
pub(super) struct VersionSchema {
    /// Its `openAPIV3Schema`, which shares its memory with the store.
    pub json: Bytes,
    scale: Option<CustomResourceSubresourceScale>,
    revision: u64,
    /// The type and path of each printer column; `None` if the path is not supported.
    columns: Vec<(String, Option<Template>)>,
    /// For merging, so without descriptions.
    openapi: OnceLock<Value>,
    /// Shared with the other versions and revisions that have the same schema.
    compiled: Arc<OnceLock<Schema>>,
}

impl VersionSchema {
    pub(super) fn new(version: Version<'_>, stored: &Versioned, compiled: Arc<OnceLock<Schema>>) -> Self {
        let parse = |column: &CustomResourceColumnDefinition| {
            Template::parse(&format!("{{{}}}", column.json_path)).ok().filter(Template::is_linear)
        };
        let columns = version.additional_printer_columns.iter().map(|c| (c.type_.clone(), parse(c))).collect();
        let json = stored.object.json.slice_ref(version.schema_json().as_bytes());
        Self {
            json,
            scale: version.subresources.scale,
            revision: stored.revision,
            columns,
            openapi: OnceLock::new(),
            compiled,
        }
    }

    pub(super) fn schema(&self) -> &Schema {
        self.compiled.get_or_init(|| compile_stored(&self.json))
    }

    pub(super) fn is_compiled(&self) -> bool {
        self.compiled.get().is_some()
    }
}

impl CustomSchema for VersionSchema {
    fn openapi(&self) -> &Value {
        self.openapi.get_or_init(|| {
            let mut schema = serde_json::from_slice(&self.json).unwrap_or_default();
            remove_descriptions(&mut schema);
            schema
        })
    }

    fn revision(&self) -> u64 {
        self.revision
    }

    fn prune(&self, content: &mut Map<String, Value>) -> Vec<String> {
        self.schema().prune(content)
    }

    fn set_defaults(&self, content: &mut Map<String, Value>) {
        self.schema().set_defaults(content);
    }

    fn validate(&self, object: &Value, old: Option<&Value>, out: &mut Vec<FieldError>) {
        out.append(&mut self.schema().validate(object, old));
        let Some(scale) = &self.scale else { return };
        for path in [&scale.spec_replicas_path, &scale.status_replicas_path] {
            let at = pointer(path);
            let changed = object.pointer(&at).filter(|new| old.and_then(|old| old.pointer(&at)) != Some(*new));
            if let Some(count) = changed.filter(|n| !n.as_i64().is_some_and(|n| (0..=i64::from(i32::MAX)).contains(&n)))
            {
                let why = format!("should be an integer from 0 to {}", i32::MAX);
                out.push(FieldError::invalid(&Path::new(path), count.clone(), &why));
            }
        }
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<String> {
        if self.columns.is_empty() {
            return vec![cell("date", &object["metadata"]["creationTimestamp"], now)];
        }
        let cells = self.columns.iter().map(|(type_, path)| Some(cell(type_, path.as_ref()?.first(object)?, now)));
        cells.map(Option::unwrap_or_default).collect()
    }
}

/// Empty if the value does not have the column's type.
fn cell(type_: &str, value: &Value, now: Timestamp) -> String {
    match (type_, value) {
        ("date", Value::String(time)) => {
            time.parse().map_or_else(|_| "<invalid>".to_owned(), |then| table::elapsed(Some(then), now))
        }
        ("string", Value::String(text)) => text.clone(),
        ("string", _) | ("integer" | "number", Value::Number(_)) | ("boolean", Value::Bool(_)) => value.to_string(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn descriptions_are_removed_but_not_fields_or_defaults_of_that_name() {
        let text = json!({"description": "words", "type": "string"});
        let default = json!({"description": "kept"});
        let mut schema = json!({"description": "words", "default": default, "properties": {
            "description": text, "list": {"items": text}, "map": {"additionalProperties": text}}});
        super::remove_descriptions(&mut schema);
        let text = json!({"type": "string"});
        let fields = json!({"description": text, "list": {"items": text}, "map": {"additionalProperties": text}});
        assert_eq!(schema, json!({"default": default, "properties": fields}));
    }
}
