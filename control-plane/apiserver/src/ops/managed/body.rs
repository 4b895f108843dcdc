//! Parsing the body of a REST write, and field validation.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Value};
use trellis_store::MAX_OBJECT_BYTES;

use super::FieldValidation;
use crate::ops::{ApiError, admit};

/// Most unknown or duplicate fields that one answer names.
const MAX_REPORTED_FIELDS: usize = 100;
/// Paths of duplicate fields are cut off at this length.
const MAX_PATH_BYTES: usize = 1024;

/// A parsed request body.
pub(super) struct Body {
    pub value: Value,
    /// Paths of the fields that occur twice. The last value counts.
    duplicates: Vec<String>,
}

impl Body {
    pub fn json(json: &[u8]) -> Result<Self, ApiError> {
        admit::fits("the request body", json)?;
        let mut duplicates = Vec::new();
        let mut parser = serde_json::Deserializer::from_slice(json);
        let value = Parse { path: &Path::Root, duplicates: &mut duplicates }.deserialize(&mut parser);
        let value = value.and_then(|value| parser.end().map(|()| value));
        Ok(Self {
            value: value.map_err(|e| ApiError::BadRequest(format!("the request body is not JSON: {e}")))?,
            duplicates,
        })
    }

    pub fn json_or_yaml(text: &[u8]) -> Result<Self, ApiError> {
        match Self::json(text) {
            Err(ApiError::BadRequest(_)) => Self::json(&yaml_to_json(text)?),
            other => other,
        }
    }

    /// Checks that the body is an object.
    pub fn object(self) -> Result<Self, ApiError> {
        if self.value.is_object() {
            Ok(self)
        } else {
            Err(ApiError::BadRequest("the request body must be an object".into()))
        }
    }

    /// The warnings about duplicate and `unknown` fields, or with strict validation the error message.
    pub fn validate(&self, unknown: &[String], validation: FieldValidation) -> Result<Vec<String>, String> {
        let duplicates = self.duplicates.iter().map(|path| format!("duplicate field {path:?}"));
        let unknown = unknown.iter().map(|path| format!("unknown field {path:?}"));
        let problems: Vec<String> = duplicates.chain(unknown).take(MAX_REPORTED_FIELDS).collect();
        match validation {
            FieldValidation::Strict if !problems.is_empty() => {
                Err(format!("strict decoding error: {}", problems.join(", ")))
            }
            FieldValidation::Ignore => Ok(Vec::new()),
            _ => Ok(problems),
        }
    }
}

/// Converts one YAML document. As in Kubernetes, `0644` is octal and `yes` is true.
///
/// # Errors
/// [`ApiError::BadRequest`] if it is malformed or its aliases expand too far, [`ApiError::TooLarge`] if it is too long.
pub fn yaml_to_json(yaml: &[u8]) -> Result<Vec<u8>, ApiError> {
    admit::fits("the request body", yaml)?;
    let options = serde_saphyr::options! {
        legacy_octal_numbers: true,
        with_snippet: false,
        budget: serde_saphyr::budget! { max_total_scalar_bytes: 2 * MAX_OBJECT_BYTES },
    };
    let value: Value = serde_saphyr::from_slice_with_options(yaml, options)
        .map_err(|e| ApiError::BadRequest(format!("the request body is not YAML: {e}")))?;
    Ok(value.to_string().into_bytes())
}

enum Path<'a> {
    Root,
    Field(&'a Path<'a>, &'a str),
    Item(&'a Path<'a>, usize),
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Field(Path::Root, name) => f.write_str(name),
            Self::Field(parent, name) => write!(f, "{parent}.{name}"),
            Self::Item(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}

/// Builds a [`Value`] and notes duplicate fields, which `serde_json` drops silently.
struct Parse<'a> {
    path: &'a Path<'a>,
    duplicates: &'a mut Vec<String>,
}

impl<'de> DeserializeSeed<'de> for Parse<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Parse<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        loop {
            let path = Path::Item(self.path, items.len());
            match seq.next_element_seed(Parse { path: &path, duplicates: self.duplicates })? {
                Some(item) => items.push(item),
                None => return Ok(Value::Array(items)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(name) = map.next_key::<String>()? {
            let path = Path::Field(self.path, &name);
            let value = map.next_value_seed(Parse { path: &path, duplicates: self.duplicates })?;
            match fields.entry(name) {
                Entry::Vacant(entry) => {
                    entry.insert(value);
                }
                Entry::Occupied(mut entry) => {
                    if self.duplicates.len() < MAX_REPORTED_FIELDS {
                        let path = Path::Field(self.path, entry.key()).to_string();
                        self.duplicates.push(path[..path.floor_char_boundary(MAX_PATH_BYTES)].to_owned());
                    }
                    entry.insert(value);
                }
            }
        }
        Ok(Value::Object(fields))
    }
}
