//! Problems of a manifest, each with the path of its field, in Kubernetes' words.

use std::fmt;

use serde_json::Value;

/// How much of a value an error quotes: enough to know it by.
const QUOTED_BYTES: usize = 300;

/// One problem: the field, Kubernetes' reason for it, and the message that a person reads.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {message}")]
pub struct FieldError {
    /// `spec.containers[0].image`
    pub field: String,
    /// Kubernetes' cause: `FieldValueRequired`, `FieldValueInvalid`, `FieldValueNotSupported`,
    /// `FieldValueForbidden`, `FieldValueDuplicate`, `FieldValueTooLong`, `FieldValueTypeInvalid`,
    /// `FieldValueNotFound`, `FieldValueTooMany`.
    pub reason: &'static str,
    /// `Invalid value: "x": must be …`; without the field.
    pub message: String,
}

/// A value as an error quotes it: as JSON, and no more than its beginning where it is long.
fn quoted(value: impl Into<Value>) -> String {
    let mut text = value.into().to_string();
    if text.len() > QUOTED_BYTES {
        text.truncate(text.floor_char_boundary(QUOTED_BYTES));
        text.push('…');
    }
    text
}

impl FieldError {
    fn new(field: &Path, reason: &'static str, message: String) -> Self {
        FieldError { field: field.to_string(), reason, message }
    }

    /// A field that must be there is not.
    pub fn required(field: &Path, detail: &str) -> Self {
        let m = if detail.is_empty() { String::new() } else { format!(": {detail}") };
        Self::new(field, "FieldValueRequired", format!("Required value{m}"))
    }

    /// The value breaks a rule. Strings are shown quoted, everything else as JSON.
    pub fn invalid(field: &Path, value: impl Into<Value>, detail: &str) -> Self {
        Self::new(field, "FieldValueInvalid", format!("Invalid value: {}: {detail}", quoted(value)))
    }

    /// The value is not one of a closed set.
    pub fn not_supported(field: &Path, value: &str, supported: &[&str]) -> Self {
        let all: Vec<String> = supported.iter().map(|s| format!("{s:?}")).collect();
        Self::new(
            field,
            "FieldValueNotSupported",
            format!("Unsupported value: {}: supported values: {}", quoted(value), all.join(", ")),
        )
    }

    /// The field may not be set, or not be changed.
    pub fn forbidden(field: &Path, detail: &str) -> Self {
        Self::new(field, "FieldValueForbidden", format!("Forbidden: {detail}"))
    }

    /// The value was there before in the same list.
    pub fn duplicate(field: &Path, value: impl Into<Value>) -> Self {
        Self::new(field, "FieldValueDuplicate", format!("Duplicate value: {}", quoted(value)))
    }

    /// The value is longer than `max` bytes.
    pub fn too_long(field: &Path, max: usize) -> Self {
        Self::new(field, "FieldValueTooLong", format!("Too long: may not be more than {max} bytes"))
    }

    /// The list has more than `max` items.
    pub fn too_many(field: &Path, actual: usize, max: usize) -> Self {
        Self::new(field, "FieldValueTooMany", format!("Too many: {actual}: must have at most {max} items"))
    }

    /// The value names something that is not there.
    pub fn not_found(field: &Path, value: &str) -> Self {
        Self::new(field, "FieldValueNotFound", format!("Not found: {}", quoted(value)))
    }

    /// The value has the wrong JSON type.
    pub fn type_invalid(field: &str, detail: &str) -> Self {
        FieldError {
            field: field.to_owned(),
            reason: "FieldValueTypeInvalid",
            message: format!("Invalid value: {detail}"),
        }
    }
}

/// The path of a field, grown while walking an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Path(String);

impl Path {
    /// Starts at a top-level field.
    pub fn new(name: &str) -> Self {
        Path(name.to_owned())
    }

    /// A field of the object at this path; dots in `name` are taken as written.
    #[must_use]
    pub fn child(&self, name: &str) -> Self {
        // By hand: most paths are made for nothing to be said of them, and formatting costs several times as much.
        let mut path = String::with_capacity(self.0.len() + 1 + name.len());
        path.push_str(&self.0);
        if !path.is_empty() {
            path.push('.');
        }
        path.push_str(name);
        Path(path)
    }

    /// An element of the list at this path.
    #[must_use]
    pub fn index(&self, i: usize) -> Self {
        Path(format!("{}[{i}]", self.0))
    }

    /// An entry of the map at this path.
    #[must_use]
    pub fn key(&self, key: &str) -> Self {
        Path(format!("{}[{key}]", self.0))
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
