//! Objects as JSON.

use serde_json::Value;
use trellis_model::{ObjectError, Typed};

use crate::error::CliError;

/// An object with one table cell for each of its kind's columns.
#[derive(Clone, Debug)]
pub struct Row {
    /// The whole object.
    pub object: Value,
    /// In the order of the kind's columns.
    pub cells: Vec<String>,
}

/// Namespace and name of an object.
pub fn identity(object: &Value) -> (&str, &str) {
    let text = |f: &str| object["metadata"][f].as_str().unwrap_or_default();
    (text("namespace"), text("name"))
}

/// A condition of an object's status.
pub fn condition<'o>(object: &'o Value, type_: &str) -> Option<&'o Value> {
    let list = object["status"]["conditions"].as_array()?;
    list.iter().find(|c| c["type"].as_str().is_some_and(|t| t.eq_ignore_ascii_case(type_)))
}

/// An object as its Rust type.
pub fn typed<T: Typed>(object: &Value) -> Result<T, CliError> {
    T::from_manifest(object).map_err(|error| {
        let why = match error {
            ObjectError::Field { field, message, .. } => format!("{field}: {message}"),
            other => other.to_string(),
        };
        let kind = object["kind"].as_str().unwrap_or("object");
        CliError::Local(format!("{kind} {:?} is invalid: {why}", identity(object).1))
    })
}

/// The JSON merge patch from one object to another. `None` if they are equal.
pub fn difference(from: &Value, to: &Value) -> Option<Value> {
    Some(trellis_model::patch::merge_diff(from, from, to)).filter(|patch| *patch != serde_json::json!({}))
}
