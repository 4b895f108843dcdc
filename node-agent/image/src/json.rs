//! Decodes JSON by the rules of Go's `encoding/json`, which Docker and containerd apply to images.
//!
//! - A key matches a field in any letter case.
//! - Of repeated keys the last wins, except that objects are merged.
//! - A missing field has its type's zero value.
//! - `null` clears a list or a map, and has no effect on anything else.
//! - Invalid UTF-8 and unpaired surrogates become U+FFFD.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{
        self, DeserializeOwned, IntoDeserializer, MapAccess, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
};
use serde_json::{Error, value::RawValue};

/// `T` may consist of structs, options, lists, maps, strings and `i64`.
pub(crate) fn from_slice<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let text = replace_unpaired_surrogates(&replace_invalid_utf8(bytes));
    T::deserialize(Field { name: "the document", values: vec![serde_json::from_str(&text)?] })
}

/// Replaces each invalid byte, as Go's JSON package does.
pub fn replace_invalid_utf8(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}

fn replace_unpaired_surrogates(mut rest: &str) -> String {
    let code_unit = |text: &str| u16::from_str_radix(text.strip_prefix("\\u")?.get(..4)?, 16).ok();
    let mut text = String::with_capacity(rest.len());
    while let Some(start) = rest.find('\\') {
        let (before, escape) = rest.split_at(start);
        let (replacement, length) = match (code_unit(escape), escape.get(6..).and_then(code_unit)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => (None, 12),
            (Some(0xd800..=0xdfff), _) => (Some("\u{fffd}"), 6),
            _ if escape.starts_with("\\\\") => (None, 2),
            _ => (None, 1),
        };
        text.push_str(before);
        text.push_str(replacement.unwrap_or(&escape[..length]));
        rest = &escape[length..];
    }
    text + rest
}

/// Go folds with Unicode's tables, in which two more characters equal ASCII letters.
fn matches_field(key: &str, field: &str) -> bool {
    let fold = |c: char| match c {
        '\u{17f}' => 's',
        '\u{212a}' => 'k',
        other => other.to_ascii_lowercase(),
    };
    key.chars().map(fold).eq(field.chars().map(fold))
}

/// The members of an object in order, including repeated keys.
struct Members<'a>(Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

/// Every value that the document assigns to one field, in order.
struct Field<'a> {
    name: &'static str,
    values: Vec<&'a RawValue>,
}

impl<'a> Field<'a> {
    /// `None` stands for `null`.
    fn parse<T: Deserialize<'a>>(&self, expected: &str) -> Result<Vec<Option<T>>, Error> {
        let wrong_type = |_| de::Error::custom(format_args!("wrong type in {}: expected {expected}", self.name));
        self.values.iter().map(|value| serde_json::from_str(value.get()).map_err(wrong_type)).collect()
    }

    fn scalar<T: Deserialize<'a> + Default>(&self, expected: &str) -> Result<T, Error> {
        Ok(self.parse(expected)?.into_iter().flatten().last().unwrap_or_default())
    }

    fn element(&self, value: &'a RawValue) -> Self {
        Self { name: self.name, values: vec![value] }
    }
}

impl<'de> IntoDeserializer<'de, Error> for Field<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Field<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_string(self.scalar("a string")?)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.scalar("true or false")?)
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_i64(self.scalar("an integer")?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let unset = self.values.iter().all(|value| value.get() == "null");
        if unset { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items: Vec<&RawValue> = self.parse("an array")?.pop().flatten().unwrap_or_default();
        visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(|item| self.element(item))))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut merged = BTreeMap::new();
        for object in self.parse::<Members<'_>>("an object")? {
            match object {
                Some(members) => merged.extend(members.0),
                None => merged.clear(),
            }
        }
        visitor.visit_map(MapDeserializer::new(merged.into_iter().map(|(key, value)| (key, self.element(value)))))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let objects = self.parse::<Members<'_>>("an object")?;
        let field = |name: &'static str| {
            let members = objects.iter().flatten().flat_map(|members| &members.0);
            let values = members.filter(|(key, _)| matches_field(key, name)).map(|(_, value)| *value);
            (name, Field { name, values: values.collect() })
        };
        visitor.visit_map(MapDeserializer::new(fields.iter().copied().map(field)))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use oci_spec::image::ImageConfiguration;
    use serde_json::{Value, json};

    fn read(text: &[u8]) -> Result<Value, serde_json::Error> {
        let image: ImageConfiguration = super::from_slice(text)?;
        serde_json::to_value(image.config())
    }

    #[test]
    fn configurations_are_read_as_go_reads_them() {
        let cases: [(&[u8], Value); 12] = [
            (br#"{"CONFIG": {"user": "7", "EntryPoint": ["a"]}}"#, json!({"User": "7", "Entrypoint": ["a"]})),
            (br#"{"config": {"User": "0", "u\u017fer": "7"}}"#, json!({"User": "7"})),
            (br#"{"config": {"user": "0", "User": "7", "USER": null}}"#, json!({"User": "7"})),
            (
                br#"{"config": {"User": "7"}, "config": {"Cmd": ["a"]}, "config": null}"#,
                json!({"User": "7", "Cmd": ["a"]}),
            ),
            (
                br#"{"config": {"Cmd": ["a"], "cmd": null, "Env": ["a"], "env": [null]}}"#,
                json!({"Cmd": [], "Env": [""]}),
            ),
            (br#"{"config": {"Labels": {"a": "1"}, "labels": {"A": null}}}"#, json!({"Labels": {"a": "1", "A": ""}})),
            (br#"{"config": {"Volumes": {"/v": null}}}"#, json!({"Volumes": {"/v": {}}})),
            (b"{\"config\": {\"User\": \"a\xe2\x82b\"}}", json!({"User": "a\u{fffd}\u{fffd}b"})),
            (br#"{"config": {"User": "\ud800 \\ud800 \ud83d\ude00"}}"#, json!({"User": "\u{fffd} \\ud800 \u{1f600}"})),
            (br#"{"config": {"Memory": 1e999}, "history": [null, {"empty_layer": null}]}"#, json!({})),
            (br#"{"os": null, "rootfs": {"diff_ids": null}}"#, Value::Null),
            (b" null ", Value::Null),
        ];
        for (text, expected) in cases {
            assert_eq!(read(text).unwrap(), expected, "{}", String::from_utf8_lossy(text));
        }
    }

    #[test]
    fn a_wrong_type_is_an_error_that_names_the_field() {
        let error = read(br#"{"config": {"user": 1000, "User": "0"}}"#).unwrap_err();
        assert_eq!(error.to_string(), "wrong type in User: expected a string");
        for broken in [&b"{} {}"[..], b"[]", b"", br#"{"a": "\u"#] {
            assert!(read(broken).is_err(), "{broken:?}");
        }
    }
}
