//! What a schema tells CEL about a value: its type, and how large it can be.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use serde_json::{Value as Json, json};

use super::Type;

/// Kubernetes' estimates assume that a value without a limit fills a request of this size.
pub const REQUEST_BYTES: u64 = 3 * 1024 * 1024;
const MAX_BYTES_PER_CHAR: u64 = 4;

/// `x-kubernetes-list-type`
#[derive(Debug, Default)]
pub enum ListType {
    #[default]
    Atomic,
    Set,
    /// Items are identified by these fields.
    Map(Vec<String>),
}

#[derive(Debug)]
pub struct Shape {
    pub type_: Type,
    /// The most bytes, items or entries; 0 for other types.
    pub max_size: u64,
    pub min_json_bytes: u64,
    /// The items of a list, or the values of a map.
    pub element: Option<Arc<Shape>>,
    pub list_type: ListType,
}

impl Shape {
    /// The shape of a self-contained OpenAPI schema.
    pub fn of_schema(schema: &Json, is_resource: bool) -> Arc<Self> {
        Self::with_definitions(schema, is_resource, &Json::Null)
    }

    /// The shape of a schema whose references end in keys of `definitions`.
    pub fn with_definitions(schema: &Json, is_resource: bool, definitions: &Json) -> Arc<Self> {
        Reader { definitions, known: HashMap::new() }.read(schema, is_resource)
    }

    fn scalar(type_: Type, max_size: u64, min_json_bytes: u64) -> Self {
        Self { type_, max_size, min_json_bytes, element: None, list_type: ListType::Atomic }
    }

    pub fn property(&self, name: &str) -> Option<&Arc<Self>> {
        if let Type::Object(fields) = &self.type_ { fields.get(name) } else { None }
    }

    /// The shape of a property or of a map's values.
    pub(super) fn member(&self, name: &str) -> Option<&Self> {
        self.property(name).or(self.element.as_ref()).map(Arc::as_ref)
    }
}

struct Reader<'d> {
    definitions: &'d Json,
    known: HashMap<String, Arc<Shape>>,
}

impl Reader<'_> {
    fn read(&mut self, schema: &Json, is_resource: bool) -> Arc<Shape> {
        if let Some(reference) = schema["$ref"].as_str() {
            return self.definition(reference.rsplit('/').next().unwrap_or_default());
        }
        let is_resource = is_resource || schema["x-kubernetes-embedded-resource"] == true;
        let max_bytes = schema["maxLength"].as_u64().map(|chars| chars.saturating_mul(MAX_BYTES_PER_CHAR));
        Arc::new(match schema["type"].as_str() {
            Some("boolean") => Shape::scalar(Type::Bool, 0, 4),
            Some("integer") => Shape::scalar(Type::Int, 0, 1),
            Some("number") => Shape::scalar(Type::Double, 0, 1),
            Some("string") if schema["x-kubernetes-int-or-string"] != true => string(schema, max_bytes),
            Some("array") => self.list(schema),
            Some("object") if !is_resource && schema["additionalProperties"].is_object() => self.map(schema),
            Some("object") if schema["additionalProperties"] != true => self.object(schema, is_resource),
            _ => Shape::scalar(Type::Dyn, max_bytes.unwrap_or(REQUEST_BYTES - 2), 1),
        })
    }

    fn definition(&mut self, name: &str) -> Arc<Shape> {
        if let Some(known) = self.known.get(name) {
            return known.clone();
        }
        // A definition that refers to itself finds this.
        self.known.insert(name.to_owned(), Arc::new(Shape::scalar(Type::Dyn, 0, 1)));
        let shape = self.read(&self.definitions[name], false);
        self.known.insert(name.to_owned(), shape.clone());
        shape
    }

    fn list(&mut self, schema: &Json) -> Shape {
        let item = self.read(&schema["items"], false);
        let keys = schema["x-kubernetes-list-map-keys"].as_array().into_iter().flatten().filter_map(Json::as_str);
        Shape {
            type_: Type::List(Arc::new(item.type_.clone())),
            max_size: schema["maxItems"].as_u64().unwrap_or((REQUEST_BYTES - 2) / (item.min_json_bytes + 1)),
            min_json_bytes: 2,
            element: Some(item),
            list_type: match schema["x-kubernetes-list-type"].as_str() {
                Some("set") => ListType::Set,
                Some("map") => ListType::Map(keys.map(str::to_owned).collect()),
                _ => ListType::Atomic,
            },
        }
    }

    fn map(&mut self, schema: &Json) -> Shape {
        let value = self.read(&schema["additionalProperties"], false);
        let max_size = schema["maxProperties"].as_u64().unwrap_or((REQUEST_BYTES - 2) / (value.min_json_bytes + 6));
        let type_ = Type::Map(Arc::new(Type::String), Arc::new(value.type_.clone()));
        Shape { element: Some(value), ..Shape::scalar(type_, max_size, 2) }
    }

    fn object(&mut self, schema: &Json, is_resource: bool) -> Shape {
        let properties = schema["properties"].as_object().into_iter().flatten();
        let mut fields: BTreeMap<_, _> =
            properties.map(|(name, field)| (name.clone(), self.read(field, false))).collect();
        if is_resource {
            self.add_resource_fields(&mut fields);
        }
        let required = schema["required"].as_array().into_iter().flatten().filter_map(Json::as_str);
        let written = required.filter(|name| schema["properties"][name]["default"].is_null());
        let field_bytes = written.filter_map(|name| Some(name.len() as u64 + 4 + fields.get(name)?.min_json_bytes));
        let min_json_bytes = field_bytes.fold(2, u64::saturating_add).min(REQUEST_BYTES);
        Shape::scalar(Type::Object(Arc::new(fields)), 0, min_json_bytes)
    }

    /// Every resource has `apiVersion`, `kind`, `metadata.name` and `metadata.generateName`.
    fn add_resource_fields(&mut self, fields: &mut BTreeMap<String, Arc<Shape>>) {
        let text = self.read(&json!({"type": "string"}), false);
        let add = |fields: &mut BTreeMap<String, Arc<Shape>>, names: [&str; 2]| {
            for name in names {
                fields.entry(name.to_owned()).or_insert_with(|| text.clone());
            }
        };
        let mut metadata = match fields.get("metadata").map(|metadata| &metadata.type_) {
            Some(Type::Object(declared)) => BTreeMap::clone(declared),
            _ => BTreeMap::new(),
        };
        add(&mut metadata, ["name", "generateName"]);
        add(fields, ["apiVersion", "kind"]);
        fields.insert("metadata".to_owned(), Arc::new(Shape::scalar(Type::Object(Arc::new(metadata)), 0, 2)));
    }
}

fn string(schema: &Json, max_bytes: Option<u64>) -> Shape {
    match schema["format"].as_str() {
        Some("byte") => Shape::scalar(Type::Bytes, schema["maxLength"].as_u64().unwrap_or(REQUEST_BYTES - 2), 2),
        Some("duration") => Shape::scalar(Type::Duration, 32, 3),
        Some("date") => Shape::scalar(Type::Timestamp, 12, 12),
        Some("date-time") => Shape::scalar(Type::Timestamp, 32, 21),
        _ => {
            let choices = schema["enum"].as_array().into_iter().flatten().filter_map(Json::as_str);
            let longest_choice = choices.map(|choice| choice.len() as u64).max();
            Shape::scalar(Type::String, max_bytes.or(longest_choice).unwrap_or(REQUEST_BYTES - 2), 2)
        }
    }
}
