//! Encodes the JSON of a response as protobuf. Fields that the table lacks are left out.

use base64::Engine as _;
use jiff::Timestamp;
use serde_json::Value;

use super::MAGIC;
use super::table::{Field, Shape, TABLE, Type, UNION_PREFIX};
use super::wire::Writer;

/// The fields of every list message.
const LIST_METADATA: u64 = 1;
const LIST_ITEMS: u64 = 2;

/// Why a response cannot be encoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncodeError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("kind {0} has no protobuf encoding")]
    UnsupportedKind(String),
    #[error("the value of {0} does not have the field's type")]
    WrongType(&'static str),
}

type Result<T> = std::result::Result<T, EncodeError>;

/// A whole body, from JSON with `apiVersion` and `kind`.
pub(crate) fn object(json: &[u8]) -> Result<Vec<u8>> {
    let object = serde_json::from_slice(json)?;
    let content = content(&object)?;
    Ok([envelope(&object, content.len()), content].concat())
}

/// The start of a list, which `items_bytes` of [`list_item`] must follow.
pub(crate) fn list_head(list: &Value, items_bytes: usize) -> Result<Vec<u8>> {
    let mut content = Writer::default();
    content.bytes(LIST_METADATA, &message("meta.ListMeta", &list["metadata"])?);
    Ok([envelope(list, content.0.len() + items_bytes), content.0].concat())
}

pub(crate) fn list_item(json: &[u8]) -> Result<Vec<u8>> {
    let mut item = Writer::default();
    item.bytes(LIST_ITEMS, &content(&serde_json::from_slice(json)?)?);
    Ok(item.0)
}

/// One frame of a watch: a length, and a `WatchEvent` in which only the object has an envelope.
pub(crate) fn watch_event(event_type: &str, json: &[u8]) -> Result<Vec<u8>> {
    let mut event = Writer::default();
    event.bytes(1, event_type.as_bytes());
    event.bytes(2, &wrapped(&object(json)?));
    Ok([&(event.0.len() as u32).to_be_bytes()[..], &event.0[..]].concat())
}

fn type_of(object: &Value) -> [&str; 2] {
    ["apiVersion", "kind"].map(|name| object[name].as_str().unwrap_or_default())
}

/// Everything that precedes the encoded object.
fn envelope(object: &Value, content_bytes: usize) -> Vec<u8> {
    let [api_version, kind] = type_of(object);
    let mut type_meta = Writer::default();
    type_meta.bytes(1, api_version.as_bytes());
    type_meta.bytes(2, kind.as_bytes());
    let mut out = Writer(MAGIC.to_vec());
    out.bytes(1, &type_meta.0);
    out.begin_bytes(2, content_bytes);
    out.0
}

fn content(object: &Value) -> Result<Vec<u8>> {
    let [api_version, kind] = type_of(object);
    let name = TABLE.message_of(api_version, kind).ok_or_else(|| EncodeError::UnsupportedKind(kind.to_owned()))?;
    message(name, object)
}

fn message(name: &str, object: &Value) -> Result<Vec<u8>> {
    let (mut out, is_union) = (Writer::default(), name.starts_with(UNION_PREFIX));
    for field in TABLE.fields(name) {
        let found = match field.shape {
            _ if is_union => union_member(field, object),
            Shape::Inline => Some(object),
            _ => object.get(field.name),
        };
        match (field.shape, found) {
            (_, None | Some(Value::Null)) => {}
            (Shape::List, Some(Value::Array(items))) => {
                items.iter().try_for_each(|item| write(&mut out, field.number, field, item))?;
            }
            (Shape::Map, Some(Value::Object(entries))) => {
                for (key, value) in entries {
                    let mut entry = Writer(wrapped(key.as_bytes()));
                    write(&mut entry, 2, field, value)?;
                    out.bytes(field.number, &entry.0);
                }
            }
            (Shape::List | Shape::Map, _) => return Err(EncodeError::WrongType(field.name)),
            (_, Some(value)) => write(&mut out, field.number, field, value)?,
        }
    }
    Ok(out.0)
}

fn union_member<'v>(member: &Field, union: &'v Value) -> Option<&'v Value> {
    static TRUE: Value = Value::Bool(true);
    match (member.shape, member.type_, union) {
        // A schema for additional properties also allows them.
        (_, Type::Bool, Value::Object(_)) => Some(&TRUE),
        (_, Type::Bool, Value::Bool(_)) | (Shape::List, _, Value::Array(_)) | (Shape::Single, _, Value::Object(_)) => {
            Some(union)
        }
        _ => None,
    }
}

/// Writes one value of the field's type.
fn write(out: &mut Writer, number: u64, field: &Field, value: &Value) -> Result<()> {
    let wrong_type = || EncodeError::WrongType(field.name);
    match field.type_ {
        Type::Bool => out.integer(number, value.as_bool().ok_or_else(wrong_type)?.into()),
        Type::Int32 | Type::Int64 => out.integer(number, value.as_i64().ok_or_else(wrong_type)?),
        Type::Double => out.double(number, value.as_f64().ok_or_else(wrong_type)?),
        Type::String => out.bytes(number, value.as_str().ok_or_else(wrong_type)?.as_bytes()),
        Type::Message(name) => out.bytes(number, &message(name, value)?),
        other => out.bytes(number, &special_form(other, value).ok_or_else(wrong_type)?),
    }
    Ok(())
}

/// The content of a type whose JSON does not mirror its encoding.
fn special_form(type_: Type, value: &Value) -> Option<Vec<u8>> {
    let mut out = Writer::default();
    match (type_, value) {
        (Type::Bytes, Value::String(text)) => return base64::engine::general_purpose::STANDARD.decode(text).ok(),
        (Type::Strings, Value::Array(items)) => {
            for item in items {
                out.bytes(1, item.as_str()?.as_bytes());
            }
        }
        (Type::Time | Type::MicroTime, Value::String(text)) => {
            const SECOND: i128 = 1_000_000_000;
            let nanos = text.parse::<Timestamp>().ok()?.as_nanosecond();
            out.integer(1, nanos.div_euclid(SECOND).try_into().ok()?);
            out.integer(2, nanos.rem_euclid(SECOND).try_into().ok()?);
        }
        (Type::Quantity, Value::String(text)) => out.bytes(1, text.as_bytes()),
        (Type::IntOrString, Value::Number(number)) => out.integer(2, number.as_i64()?),
        (Type::IntOrString, Value::String(text)) => {
            out.integer(1, 1);
            out.bytes(3, text.as_bytes());
        }
        (Type::Json, _) => out.bytes(1, value.to_string().as_bytes()),
        _ => return None,
    }
    Some(out.0)
}

/// A message whose first field is `content`.
fn wrapped(content: &[u8]) -> Vec<u8> {
    let mut out = Writer::default();
    out.bytes(1, content);
    out.0
}
