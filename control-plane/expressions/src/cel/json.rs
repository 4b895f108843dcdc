//! From the result of a mutation's expression to JSON.

use base64::Engine as _;
use serde_json::Value as Json;

use super::library::to_text;
use super::value::{Key, Map, Value};
use super::{Error, Result};
use crate::budget::Budget;

impl Value<'_> {
    /// The value as JSON. Each object literal inside another must be named after its path, like `Object.spec`.
    pub fn to_json(&self, budget: &Budget) -> Result<Json> {
        convert(self, None, budget)
    }
}

/// `expected` is the type name that an object literal must have here.
fn convert(value: &Value<'_>, expected: Option<&str>, budget: &Budget) -> Result<Json> {
    budget.allocate(size_of::<Json>() + value.size())?;
    Ok(match value {
        Value::Null | Value::Optional(None) => Json::Null,
        Value::Optional(Some(inner)) => convert(inner, expected, budget)?,
        Value::Bool(value) => (*value).into(),
        Value::Int(n) => (*n).into(),
        Value::Uint(n) => (*n).into(),
        Value::Double(n) if n.is_finite() => (*n).into(),
        Value::Bytes(bytes) => base64::engine::general_purpose::STANDARD.encode(bytes).into(),
        Value::String(_) | Value::Duration(_) | Value::Timestamp(_) => to_text(value)?.into(),
        Value::List(list) => list.iter(budget).map(|item| convert(&item, expected, budget)).collect::<Result<_>>()?,
        Value::Map(map) => object(map, expected, budget)?,
        other => return Err(Error::failed(format!("this {} cannot be written as JSON", other.type_name()))),
    })
}

fn object(map: &Map<'_>, expected: Option<&str>, budget: &Budget) -> Result<Json> {
    let own_name = map.type_name().filter(|name| name.starts_with("Object"));
    if let (Some(name), Some(expected)) = (own_name, expected)
        && name != expected
    {
        return Err(Error::failed(format!("type mismatch: unexpected type name {name:?}, expected {expected:?}")));
    }
    let mut fields = serde_json::Map::new();
    for (key, value) in map.iter(budget) {
        let Key::String(name) = key else { return Err(Error::failed("the keys of a JSON object must be strings")) };
        budget.allocate(size_of::<String>() + name.len() + own_name.map_or(0, str::len))?;
        let expected = own_name.map(|own_name| format!("{own_name}.{}", &*name));
        fields.insert((*name).to_owned(), convert(&value, expected.as_deref(), budget)?);
    }
    Ok(fields.into())
}
