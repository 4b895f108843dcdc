//! Encodes an OpenAPI v2 document as gnostic's `openapi.v2.Document`, the protobuf message that Go clients ask for.
//!
//! The numbers are that message's field numbers. Value constraints such as `maximum` are left out: they are in the JSON
//! form, and clients of this one do not check them.

use prost::encoding::encode_varint;
use serde_json::Value;

pub(super) const CONTENT_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// An encoded message. Each method appends fields, and skips an absent value.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn bytes(mut self, field: u64, content: &[u8]) -> Self {
        encode_varint((field << 3) | 2, &mut self.0);
        encode_varint(content.len() as u64, &mut self.0);
        self.0.extend_from_slice(content);
        self
    }

    fn flag(mut self, field: u64, value: &Value) -> Self {
        if let Some(flag) = value.as_bool() {
            encode_varint(field << 3, &mut self.0);
            self.0.push(flag.into());
        }
        self
    }

    /// A string, or a list of them.
    fn text(self, field: u64, value: &Value) -> Self {
        match value {
            Value::String(text) => self.bytes(field, text.as_bytes()),
            Value::Array(items) => items.iter().fold(self, |message, item| message.text(field, item)),
            _ => self,
        }
    }

    fn child(self, field: u64, value: &Value, encode: fn(&Value) -> Self) -> Self {
        if value.is_null() { self } else { self.bytes(field, &encode(value).0) }
    }

    fn children(self, field: u64, list: &Value, encode: fn(&Value) -> Self) -> Self {
        list.as_array().into_iter().flatten().fold(self, |message, item| message.child(field, item, encode))
    }

    /// The entries of an object whose names start with `prefix`, as pairs of a name and a value.
    fn entries(self, field: u64, object: &Value, prefix: &str, encode: fn(&Value) -> Self) -> Self {
        let entries = object.as_object().into_iter().flatten().filter(|(name, _)| name.starts_with(prefix));
        entries.fold(self, |message, (name, value)| message.entry(field, name, value, encode))
    }

    fn entry(self, field: u64, name: &str, value: &Value, encode: fn(&Value) -> Self) -> Self {
        self.bytes(field, &new().bytes(1, name.as_bytes()).child(2, value, encode).0)
    }

    /// This message as the only field of another.
    fn wrapped(self, field: u64) -> Self {
        new().bytes(field, &self.0)
    }
}

fn new() -> Message {
    Message::default()
}

/// Joins the results of [`path_entry`] and [`schema_entry`].
pub(super) fn document(info: &Value, paths: Vec<Vec<u8>>, schemas: Vec<Vec<u8>>) -> Vec<u8> {
    let [paths, schemas] = [paths, schemas].map(|entries| entries.concat());
    let head = new().bytes(1, b"2.0").child(2, info, |info| new().text(1, &info["title"]).text(2, &info["version"]));
    head.bytes(8, &paths).bytes(9, &schemas).0
}

pub(super) fn path_entry(name: &str, value: &Value) -> Vec<u8> {
    new().entry(2, name, value, path).0
}

pub(super) fn schema_entry(name: &str, value: &Value) -> Vec<u8> {
    new().entry(1, name, value, schema).0
}

/// The field holds YAML, which JSON is.
fn any(value: &Value) -> Message {
    new().bytes(2, value.to_string().as_bytes())
}

fn schemas(by_name: &Value) -> Message {
    new().entries(1, by_name, "", schema)
}

fn schema(value: &Value) -> Message {
    let additional =
        |values: &Value| if values.is_object() { schema(values).wrapped(1) } else { new().flag(2, values) };
    new()
        .text(1, &value["$ref"])
        .text(2, &value["format"])
        .text(3, &value["title"])
        .text(4, &value["description"])
        .child(5, &value["default"], any)
        .text(13, &value["pattern"])
        .text(19, &value["required"])
        .children(20, &value["enum"], any)
        .child(21, &value["additionalProperties"], additional)
        .child(22, &value["type"], |of_type| new().text(1, of_type))
        .child(23, &value["items"], |items| schema(items).wrapped(1))
        .child(25, &value["properties"], schemas)
        .entries(31, value, "x-", any)
}

fn path(item: &Value) -> Message {
    let methods = [(2, "get"), (3, "put"), (4, "post"), (5, "delete"), (8, "patch")];
    let message =
        methods.into_iter().fold(new(), |message, (field, name)| message.child(field, &item[name], operation));
    message.children(9, &item["parameters"], parameter)
}

fn operation(value: &Value) -> Message {
    new()
        .text(6, &value["produces"])
        .text(7, &value["consumes"])
        .children(8, &value["parameters"], parameter)
        .child(9, &value["responses"], |responses| new().entries(1, responses, "", response))
        .entries(13, value, "x-", any)
}

fn response(value: &Value) -> Message {
    new().text(1, &value["description"]).child(2, &value["schema"], |body| schema(body).wrapped(1)).wrapped(1)
}

fn parameter(value: &Value) -> Message {
    let (name, place, required) = (&value["name"], &value["in"], &value["required"]);
    let simple = || new().flag(1, required).text(2, place).text(4, name);
    let parameter = match place.as_str() {
        Some("body") => {
            new().text(2, name).text(3, place).flag(4, required).child(5, &value["schema"], schema).wrapped(1)
        }
        Some("path") => simple().text(5, &value["type"]).wrapped(4).wrapped(2),
        _ => simple().text(6, &value["type"]).wrapped(3).wrapped(2),
    };
    parameter.wrapped(1)
}
