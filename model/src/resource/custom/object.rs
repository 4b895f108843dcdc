//! A custom resource: typed metadata, and JSON that its kind's schema interprets.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::ser::{Serialize, SerializeMap as _, Serializer};
use serde_json::{Map, Value};

use crate::field::{FieldError, Path};
use crate::resource::registry::DynStrategy;
use crate::resource::{AnyObject, Resource, Subresource};
use crate::strict::{self, StrictError};
use crate::table;

const STATUS: &str = "status";
const DEFINITION_CHANGED: &str = "the CustomResourceDefinition changed during the request; try again";

/// An object of a kind that a CustomResourceDefinition defines.
#[derive(Clone, Debug, PartialEq)]
pub struct CustomObject {
    kind: Resource,
    api_version: String,
    metadata: ObjectMeta,
    /// All other fields.
    content: Map<String, Value>,
}

/// Decodes a stored object. If `kind` has a version, the object is converted to it, pruned and defaulted.
pub(super) fn decode(kind: Resource, json: &[u8]) -> serde_json::Result<AnyObject> {
    let mut content: Map<String, Value> = serde_json::from_slice(json)?;
    let mut take = |field| content.shift_remove(field).unwrap_or_default();
    take("kind");
    let (stored_version, metadata) = (take("apiVersion"), serde_json::from_value(take("metadata"))?);
    let api_version =
        if kind.version().is_empty() { serde_json::from_value(stored_version)? } else { kind.api_version().to_owned() };
    content.values_mut().for_each(whole_numbers);
    if let Some(schema) = kind.custom_schema() {
        schema.prune(&mut content);
        schema.set_defaults(&mut content);
    }
    Ok(AnyObject::Custom(Box::new(CustomObject { kind, api_version, metadata, content })))
}

pub(super) fn decode_strict(kind: Resource, value: &Value) -> Result<(AnyObject, Vec<String>), StrictError> {
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    let Value::Object(mut content) = sorted else { return Err(StrictError::new("(root)", "expected an object")) };
    let (metadata, mut unknown) = match content.shift_remove("metadata") {
        None | Some(Value::Null) => Default::default(),
        Some(metadata) => strict::decode::<ObjectMeta>(&metadata).map_err(in_metadata)?,
    };
    unknown.iter_mut().for_each(|path| path.insert_str(0, "metadata."));
    content.shift_remove("apiVersion");
    content.shift_remove("kind");
    content.values_mut().for_each(whole_numbers);
    // Without a schema, validation rejects the object.
    unknown.extend(kind.custom_schema().map(|schema| schema.prune(&mut content)).unwrap_or_default());
    unknown.sort();
    let object = CustomObject { kind, api_version: kind.api_version().to_owned(), metadata, content };
    Ok((AnyObject::Custom(Box::new(object)), unknown))
}

/// Turns `2.0` into `2`, as Kubernetes does. Typed clients cannot read the former into an integer field.
fn whole_numbers(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(whole_numbers),
        Value::Object(fields) => fields.values_mut().for_each(whole_numbers),
        Value::Number(number) if number.is_f64() => *value = number.as_f64().map_or(Value::Null, crate::yaml::float),
        _ => {}
    }
}

pub(super) fn type_errors(value: &Value) -> Vec<StrictError> {
    strict::errors::<ObjectMeta>(&value["metadata"]).into_iter().map(in_metadata).collect()
}

fn in_metadata(mut error: StrictError) -> StrictError {
    error.field = if error.field == "(root)" { "metadata".to_owned() } else { format!("metadata.{}", error.field) };
    error
}

impl CustomObject {
    /// `example.com/v1`
    pub fn api_version(&self) -> &str {
        &self.api_version
    }

    fn value(&self) -> Value {
        self.to_value().unwrap_or_default()
    }

    fn check(&self, old: Option<&AnyObject>, out: &mut Vec<FieldError>) {
        match self.kind.custom_schema() {
            Some(schema) => schema.validate(&self.value(), old.map(AnyObject::to_value).as_ref(), out),
            None => out.push(FieldError::forbidden(&Path::new("apiVersion"), DEFINITION_CHANGED)),
        }
    }

    /// The fields whose change increments the generation.
    fn spec(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.content.iter().filter(|(name, _)| *name != STATUS || !self.kind.has(Subresource::Status))
    }
}

impl Serialize for CustomObject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(3 + self.content.len()))?;
        map.serialize_entry("apiVersion", &self.api_version)?;
        map.serialize_entry("kind", self.kind.name())?;
        map.serialize_entry("metadata", &self.metadata)?;
        self.content.iter().try_for_each(|(name, value)| map.serialize_entry(name, value))?;
        map.end()
    }
}

impl DynStrategy for CustomObject {
    fn resource(&self) -> Resource {
        self.kind
    }

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }

    fn encode(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    fn encode_metadata_first(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    fn to_value(&self) -> serde_json::Result<Value> {
        serde_json::to_value(self)
    }

    fn set_defaults(&mut self) {
        if let Some(schema) = self.kind.custom_schema() {
            schema.set_defaults(&mut self.content);
        }
    }

    fn prepare_create(&mut self) {
        if self.kind.has(Subresource::Status) && self.content.shift_remove(STATUS).is_some() {
            // The status itself may have a default.
            self.set_defaults();
        }
    }

    fn prepare_update(&mut self, _: &AnyObject) {}

    fn copy_status(&mut self, from: &AnyObject) {
        if let AnyObject::Custom(from) = from
            && self.kind.has(Subresource::Status)
        {
            match from.content.get(STATUS) {
                Some(status) => self.content.insert(STATUS.to_owned(), status.clone()),
                None => self.content.shift_remove(STATUS),
            };
        }
    }

    fn spec_changed(&self, old: &AnyObject) -> bool {
        let AnyObject::Custom(old) = old else { return false };
        self.spec().count() != old.spec().count() || self.spec().any(|(name, new)| old.content.get(name) != Some(new))
    }

    // The schema needs the old object to tell which problems are new.
    fn validate(&self, _: &mut Vec<FieldError>) {}

    fn validate_create(&self, out: &mut Vec<FieldError>) {
        self.check(None, out);
    }

    fn validate_update(&self, old: &AnyObject, out: &mut Vec<FieldError>) {
        self.check(Some(old), out);
    }

    fn copy_subresource(&mut self, _: &AnyObject, _: Subresource) {}

    fn validate_subresource(&self, old: &AnyObject, _: Subresource, out: &mut Vec<FieldError>) {
        self.check(Some(old), out);
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        let text = |path: &str| {
            let mut names = path.split('.');
            let first = self.content.get(names.next()?)?;
            match names.try_fold(first, |value, name| value.get(name))? {
                Value::String(text) => Some(text.clone()),
                Value::Null => None,
                other => Some(other.to_string()),
            }
        };
        self.kind.info().selectable_fields.iter().map(|path| (*path, text(path).unwrap_or_default())).collect()
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let mut row = vec![table::name(&self.metadata)];
        row.extend(self.kind.custom_schema().map(|schema| schema.cells(&self.value(), now)).unwrap_or_default());
        row.resize(self.kind.info().columns.len(), String::new());
        row
    }
}
