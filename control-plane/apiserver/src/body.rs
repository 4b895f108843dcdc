//! Parsing the body of a write, and field validation.

use std::fmt;
use std::str::FromStr;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Value};
use trellis_model::yaml;
use trellis_store::{LimitExceeded, MAX_OBJECT_BYTES};

use crate::error::ApiError;

const WHAT: &str = "the request body";
/// Most unknown or duplicate fields that one answer names.
pub(crate) const MAX_REPORTED_FIELDS: usize = 100;
/// Paths of duplicate fields are cut off at this length.
const MAX_PATH_BYTES: usize = 1024;
/// Most memory that the aliases of a YAML body may copy.
const MAX_ALIAS_BYTES: usize = 16 << 20;

/// What a write does about unknown and duplicate fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// Drops them silently.
    Ignore,
    /// Drops them with a warning.
    #[default]
    Warn,
    /// Fails.
    Strict,
}

impl FieldValidation {
    /// The warnings about these problems of fields, or with strict validation the error.
    pub(crate) fn judge(self, problems: Vec<String>) -> Result<Vec<String>, StrictError> {
        match self {
            Self::Strict if !problems.is_empty() => Err(StrictError(problems)),
            Self::Ignore => Ok(Vec::new()),
            _ => Ok(problems),
        }
    }
}

/// The unknown and duplicate fields that strict validation refuses.
#[derive(Debug, thiserror::Error)]
#[error("strict decoding error: {}", .0.join(", "))]
pub(crate) struct StrictError(Vec<String>);

impl FromStr for FieldValidation {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        match text {
            "Ignore" => Ok(Self::Ignore),
            "" | "Warn" => Ok(Self::Warn),
            "Strict" => Ok(Self::Strict),
            _ => Err(ApiError::Unprocessable(format!("fieldValidation must be Ignore, Warn or Strict, not {text:?}"))),
        }
    }
}

/// A parsed request body.
pub(crate) struct Body {
    pub value: Value,
    /// Paths of the JSON fields that occur twice. The last value counts.
    duplicates: Vec<String>,
    /// The same for YAML, as messages.
    duplicate_keys: Vec<String>,
}

impl From<Value> for Body {
    fn from(value: Value) -> Self {
        Self { value, duplicates: Vec::new(), duplicate_keys: Vec::new() }
    }
}

impl Body {
    pub fn json(json: &[u8]) -> Result<Self, ApiError> {
        // Go clients escape `<`, `>` and `&` with six bytes each, so a body may be longer than what is stored of it.
        if json.len() > 2 * MAX_OBJECT_BYTES {
            fits(WHAT, json)?;
        }
        let mut duplicates = Vec::new();
        let mut parser = serde_json::Deserializer::from_slice(json);
        let value = Parse { path: &Path::Root, duplicates: &mut duplicates }.deserialize(&mut parser);
        let value = value.and_then(|value| parser.end().map(|()| value));
        if json.len() > MAX_OBJECT_BYTES {
            let compact = value.as_ref().map(Value::to_string);
            fits(WHAT, compact.as_ref().map_or(json, |text| text.as_bytes()))?;
        }
        let value = value.map_err(|e| ApiError::BadRequest(format!("{WHAT} is not JSON: {e}")))?;
        Ok(Self { value, duplicates, duplicate_keys: Vec::new() })
    }

    pub(crate) fn json_or_yaml(text: &[u8]) -> Result<Self, ApiError> {
        match Self::json(text) {
            Err(ApiError::BadRequest(_)) => Self::yaml(text),
            other => other,
        }
    }

    fn yaml(text: &[u8]) -> Result<Self, ApiError> {
        fits(WHAT, text)?;
        let text = str::from_utf8(text).map_err(not_yaml)?;
        let document = yaml::Reader::default().max_alias_bytes(MAX_ALIAS_BYTES).document(text).map_err(not_yaml)?;
        fits(WHAT, document.value.to_string().as_bytes())?;
        let message = |duplicate: &yaml::DuplicateKey| {
            let line = duplicate.position.map(|(line, _)| format!("line {line}: ")).unwrap_or_default();
            let key = &duplicate.key[..duplicate.key.floor_char_boundary(MAX_PATH_BYTES)];
            format!("{line}key {key:?} already set in map")
        };
        let duplicate_keys = document.duplicates.iter().take(MAX_REPORTED_FIELDS).map(message).collect();
        Ok(Self { value: document.value, duplicates: Vec::new(), duplicate_keys })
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
        let duplicates = self.duplicates.iter().map(|path| (path, "duplicate"));
        let unknown = unknown.iter().map(|path| (path, "unknown"));
        let mut fields: Vec<_> = duplicates.chain(unknown).take(MAX_REPORTED_FIELDS).collect();
        fields.sort_by_cached_key(|(path, _)| position(&self.value, path));
        let fields = fields.into_iter().map(|(path, problem)| format!("{problem} field {path:?}"));
        let problems: Vec<String> = self.duplicate_keys.iter().cloned().chain(fields).collect();
        validation.judge(problems).map_err(|error| error.to_string())
    }
}

/// Converts one YAML document. As in Kubernetes, `0644` is octal and `yes` is true.
///
/// # Errors
/// [`ApiError::BadRequest`] if it is malformed or its aliases expand too far, [`ApiError::TooLarge`] if it is too long.
pub fn yaml_to_json(yaml: &[u8]) -> Result<Vec<u8>, ApiError> {
    let body = Body::yaml(yaml)?;
    match body.duplicate_keys.first() {
        Some(duplicate) => Err(not_yaml(duplicate)),
        None => Ok(body.value.to_string().into_bytes()),
    }
}

/// Refuses JSON that is larger than a stored object can be.
pub(crate) fn fits(what: impl std::fmt::Display, json: &[u8]) -> Result<(), ApiError> {
    if json.len() <= MAX_OBJECT_BYTES {
        return Ok(());
    }
    let what = format!("the size of {what} in bytes");
    let (limit, actual) = (MAX_OBJECT_BYTES as u64, json.len() as u64);
    Err(ApiError::TooLarge(LimitExceeded { what, limit, actual }))
}

fn not_yaml(why: impl fmt::Display) -> ApiError {
    ApiError::BadRequest(format!("{WHAT} is not YAML: {why}"))
}

/// The index of each step of a path within its parent, as far as the path exists. It sorts in document order.
fn position(mut value: &Value, mut path: &str) -> Vec<usize> {
    let mut indexes = Vec::new();
    while let Some((index, child, rest)) = first_step(value, path) {
        indexes.push(index);
        (value, path) = (child, rest.strip_prefix('.').unwrap_or(rest));
    }
    indexes
}

fn first_step<'v, 'p>(value: &'v Value, path: &'p str) -> Option<(usize, &'v Value, &'p str)> {
    if let Value::Array(items) = value {
        let (index, rest) = path.strip_prefix('[')?.split_once(']')?;
        let index: usize = index.parse().ok()?;
        return Some((index, items.get(index)?, rest));
    }
    value.as_object()?.iter().enumerate().find_map(|(index, (name, child))| {
        let rest = path.strip_prefix(name.as_str())?;
        (rest.is_empty() || rest.starts_with(['.', '['])).then_some((index, child, rest))
    })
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
