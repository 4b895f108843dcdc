//! Decoding that remembers where it is: a wrong type is told with its field's path, and fields
//! that the type does not know are collected instead of dropped.
//!
//! The types' own `Deserialize` tell us the schema: an unknown field is what they ask to ignore.

use std::cell::RefCell;
use std::collections::HashSet;
use std::sync::LazyLock;

use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, Expected, IntoDeserializer, MapAccess, SeqAccess, Visitor,
};
use serde_json::{Map, Value};

use crate::canonical::MEANINGFUL_WHEN_EMPTY;
use crate::equality::AMOUNTS;

/// Like Go's decoder, it ignores the unused bits of the last character.
pub(crate) const BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

/// Base64 as `ByteString` requires it: on one line, and with the unused bits cleared.
fn canonical_base64(text: &str) -> String {
    let mut packed = text.replace(['\r', '\n'], "");
    let last_group = packed.len().saturating_sub(4);
    if let Some(Ok(bytes)) = packed.get(last_group..).map(|group| BASE64.decode(group)) {
        packed.truncate(last_group);
        BASE64.encode_string(bytes, &mut packed);
    }
    packed
}

/// A value that does not fit its field.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {message}")]
pub struct StrictError {
    /// Path of the field, `(root)` for the document itself.
    pub field: String,
    /// What the type expected.
    pub message: String,
    /// The same path as a JSON pointer's parts.
    pointer: Vec<String>,
}

impl StrictError {
    pub(crate) fn new(field: &str, message: &str) -> Self {
        Self { field: field.to_owned(), message: message.to_owned(), pointer: Vec::new() }
    }
}

impl de::Error for StrictError {
    fn custom<T: std::fmt::Display>(msg: T) -> Self {
        StrictError { field: String::new(), message: msg.to_string(), pointer: Vec::new() }
    }
}

/// Decodes `value`, and returns the sorted paths of its unknown fields with it.
///
/// An empty list or map in an optional field is read as absent, because Kubernetes stores no difference.
pub fn decode<T: DeserializeOwned>(value: &Value) -> Result<(T, Vec<String>), StrictError> {
    let walk = Walk::default();
    let mut object = walk.read(value)?;
    // Only the type knows whether `{}` is a map or a struct, and it tells after it has chosen `Some`.
    if let Some(reduced) = walk.without_empty(value) {
        object = Walk::default().read(&reduced)?;
    }
    let mut unknown = walk.unknown.into_inner();
    unknown.sort();
    Ok((object, unknown))
}

/// Every value of a wrong type, not the first alone: each one found is taken for absent, and the
/// rest read again.
pub fn errors<T: DeserializeOwned>(value: &Value) -> Vec<StrictError> {
    let mut rest = value.clone();
    let mut found: Vec<StrictError> = Vec::new();
    while found.len() < MAX_ERRORS {
        let Err(e) = decode::<T>(&rest) else { break };
        let mut pointer = e.pointer.clone();
        // Where null will not do either, what holds it is left out.
        while !pointer.is_empty() && at(&mut rest, &pointer).is_none_or(|v| v.is_null()) {
            pointer.pop();
        }
        let Some(bad) = at(&mut rest, &pointer).filter(|_| !pointer.is_empty()) else {
            found.extend(found.is_empty().then_some(e));
            break;
        };
        *bad = Value::Null;
        // A null found later may be ours.
        if pointer == e.pointer || found.is_empty() {
            found.push(e);
        }
    }
    found
}

/// Nobody reads more at once.
const MAX_ERRORS: usize = 64;

fn at<'v>(value: &'v mut Value, pointer: &[String]) -> Option<&'v mut Value> {
    pointer.iter().try_fold(value, |v, step| match v {
        Value::Object(m) => m.get_mut(step),
        Value::Array(a) => step.parse::<usize>().ok().and_then(|i| a.get_mut(i)),
        _ => None,
    })
}

#[derive(Clone, Copy)]
enum Step<'de> {
    Field(&'de str),
    Index(usize),
}

/// Where the decoding stands, and what it has found. The path becomes text only when it is told.
#[derive(Default)]
struct Walk<'de> {
    path: RefCell<Vec<Step<'de>>>,
    unknown: RefCell<Vec<String>>,
    /// The addresses of the empty lists and maps in optional fields.
    empty: RefCell<HashSet<*const Value>>,
}

impl<'de> Walk<'de> {
    fn read<T: DeserializeOwned>(&self, value: &'de Value) -> Result<T, StrictError> {
        T::deserialize(At { value, walk: self, optional: false }).map_err(|mut e| {
            if e.field.is_empty() {
                e.field = "(root)".to_owned();
            }
            e
        })
    }

    /// A copy of the value that was read, with null for its empty lists and maps, if it has any.
    fn without_empty(&self, value: &Value) -> Option<Value> {
        fn copy(value: &Value, empty: &HashSet<*const Value>) -> Value {
            match value {
                _ if empty.contains(&std::ptr::from_ref(value)) => Value::Null,
                Value::Array(items) => items.iter().map(|item| copy(item, empty)).collect(),
                Value::Object(fields) => {
                    Value::Object(fields.iter().map(|(name, field)| (name.clone(), copy(field, empty))).collect())
                }
                scalar => scalar.clone(),
            }
        }
        let empty = self.empty.borrow();
        (!empty.is_empty()).then(|| copy(value, &empty))
    }
}

impl Walk<'_> {
    fn pointer(&self) -> Vec<String> {
        let step = |s: &Step<'_>| match s {
            Step::Field(name) => (*name).to_owned(),
            Step::Index(i) => i.to_string(),
        };
        self.path.borrow().iter().map(step).collect()
    }

    /// Null is none there: so templates drop a default limit. Kubernetes does the same when it merges; the 0 that it reads
    /// on a create limits nothing either, but the next apply would change it.
    fn in_amounts(&self) -> bool {
        matches!(self.path.borrow().last(), Some(Step::Field(name)) if AMOUNTS.contains(name))
    }

    fn text(&self) -> String {
        let mut out = String::new();
        for step in self.path.borrow().iter() {
            match step {
                Step::Field(name) => {
                    if !out.is_empty() {
                        out.push('.');
                    }
                    out.push_str(name);
                }
                Step::Index(i) => {
                    out.push('[');
                    out.push_str(&i.to_string());
                    out.push(']');
                }
            }
        }
        out
    }
}

#[derive(Clone, Copy)]
struct At<'w, 'de> {
    value: &'de Value,
    walk: &'w Walk<'de>,
    /// The type has asked for an `Option` here.
    optional: bool,
}

impl<'de> At<'_, 'de> {
    fn located(&self, mut e: StrictError) -> StrictError {
        if e.field.is_empty() {
            e.field = self.walk.text();
            e.pointer = self.walk.pointer();
        }
        e
    }

    fn note_if_empty(&self) {
        let is_empty =
            self.value.as_array().is_some_and(Vec::is_empty) || self.value.as_object().is_some_and(Map::is_empty);
        let is_meaningful =
            matches!(self.walk.path.borrow().last(), Some(Step::Field(name)) if MEANINGFUL_WHEN_EMPTY.contains(name));
        if self.optional && is_empty && !is_meaningful {
            self.walk.empty.borrow_mut().insert(self.value);
        }
    }

    fn descend<T: DeserializeSeed<'de>>(
        &self,
        step: Step<'de>,
        value: &'de Value,
        seed: T,
    ) -> Result<T::Value, StrictError> {
        self.walk.path.borrow_mut().push(step);
        let child = At { value, walk: self.walk, optional: false };
        let result = seed.deserialize(child).map_err(|e| child.located(e));
        self.walk.path.borrow_mut().pop();
        result
    }
}

impl<'de> Deserializer<'de> for At<'_, 'de> {
    type Error = StrictError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, StrictError> {
        let result = match self.value {
            Value::Null => visitor.visit_unit(),
            Value::Bool(b) => visitor.visit_bool(*b),
            Value::Number(n) => {
                if let Some(i) = n.as_i64() {
                    visitor.visit_i64(i)
                } else if let Some(u) = n.as_u64() {
                    visitor.visit_u64(u)
                } else {
                    visitor.visit_f64(n.as_f64().unwrap_or(f64::NAN))
                }
            }
            Value::String(s) => visitor.visit_str(s),
            Value::Array(items) => visitor.visit_seq(Items { at: self, items, next: 0 }),
            Value::Object(map) => {
                visitor.visit_map(Fields { at: self, entries: map.iter(), current: None, missing: None })
            }
        };
        result.map_err(|e| self.located(e))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, StrictError> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(At { optional: true, ..self }),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, StrictError> {
        // k8s-openapi's Quantity and IntOrString take the scalar itself, its other wrappers
        // another type.
        if matches!(name, "Quantity" | "IntOrString") {
            return self.deserialize_any(visitor);
        }
        visitor.visit_newtype_struct(At { optional: false, ..self }).map_err(|e| self.located(e))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, StrictError> {
        self.walk.unknown.borrow_mut().push(self.walk.text());
        visitor.visit_unit()
    }

    /// A text that is asked for and null is empty, as Kubernetes' own decoder has it: `data: {KEY: }`.
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, StrictError> {
        match self.value {
            Value::Null => visitor.visit_str("").map_err(|e| self.located(e)),
            _ => self.deserialize_any(visitor),
        }
    }

    /// Bytes are asked for so, in base64, which may be broken into lines.
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, StrictError> {
        let Value::String(text) = self.value else { return self.deserialize_any(visitor) };
        let wanted = (&visitor as &dyn Expected).to_string();
        visitor.visit_str(&canonical_base64(text)).map_err(|mut e: StrictError| {
            e.message = format!("expected {wanted}: {}", e.message);
            self.located(e)
        })
    }

    /// An object that is asked for and null has nothing in it: an item that a template left empty.
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, StrictError> {
        // A second deserializer type for this case would compile every struct's decoder once more.
        static EMPTY: LazyLock<Value> = LazyLock::new(|| Map::new().into());
        let value = if self.value.is_null() { &*EMPTY } else { self.value };
        let Value::Object(map) = value else { return self.deserialize_any(visitor) };
        // Go sends its zero time as null, and this is the one stored type that requires a time.
        static ZERO_TIME: LazyLock<Value> = LazyLock::new(|| "0001-01-01T00:00:00Z".into());
        let lacks_time = name == "Condition" && value["lastTransitionTime"].is_null();
        let missing = lacks_time.then(|| ("lastTransitionTime", &*ZERO_TIME));
        visitor.visit_map(Fields { at: self, entries: map.iter(), current: None, missing }).map_err(|e| self.located(e))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, StrictError> {
        self.note_if_empty();
        self.deserialize_any(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, StrictError> {
        self.note_if_empty();
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit
        unit_struct tuple tuple_struct enum identifier
    }
}

struct Items<'w, 'de> {
    at: At<'w, 'de>,
    items: &'de [Value],
    next: usize,
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = StrictError;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, StrictError> {
        let Some(value) = self.items.get(self.next) else { return Ok(None) };
        let step = Step::Index(self.next);
        self.next += 1;
        self.at.descend(step, value, seed).map(Some)
    }
}

struct Fields<'w, 'de> {
    at: At<'w, 'de>,
    entries: serde_json::map::Iter<'de>,
    current: Option<(&'de str, &'de Value)>,
    /// A field that is null or absent, with the value to read in its place.
    missing: Option<(&'de str, &'de Value)>,
}

impl<'de> MapAccess<'de> for Fields<'_, 'de> {
    type Error = StrictError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, StrictError> {
        let is_read = |(key, value): &(&String, &Value)| {
            !value.is_null() || !(self.at.walk.in_amounts() || self.missing.is_some_and(|(missing, _)| missing == *key))
        };
        let next = self.entries.find(is_read).map(|(key, value)| (key.as_str(), value));
        let Some((key, value)) = next.or_else(|| self.missing.take()) else { return Ok(None) };
        self.current = Some((key, value));
        seed.deserialize(key.into_deserializer()).map(Some)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, StrictError> {
        let Some((key, value)) = self.current.take() else {
            return Err(de::Error::custom("a value was asked for before its key"));
        };
        self.at.descend(Step::Field(key), value, seed)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
    use serde_json::json;

    use super::*;

    #[test]
    fn base64_may_be_broken_into_lines_and_a_text_may_be_null() {
        let (secret, _) = decode::<Secret>(&json!({"data": {"a": "YWJj\r\nZGVm\n", "b": "YQ=="}})).unwrap();
        let data = secret.data.unwrap();
        assert_eq!((&data["a"].0[..], &data["b"].0[..]), (&b"abcdef"[..], &b"a"[..]));
        assert!(decode::<Secret>(&json!({"data": {"a": "YW Jj"}})).is_err(), "a space is no part of it");
        let map = json!({"data": {"HOST": null, "text": "one\ntwo\n"}});
        let data = decode::<ConfigMap>(&map).unwrap().0.data.unwrap();
        assert_eq!((data["HOST"].as_str(), data["text"].as_str()), ("", "one\ntwo\n"));
        let (pod, _) = decode::<Pod>(&json!({"spec": {"containers": [{"name": null, "image": null}]}})).unwrap();
        let container = pod.spec.unwrap().containers.remove(0);
        assert_eq!((container.name.as_str(), container.image), ("", None), "what may be absent is");
        assert!(decode::<ConfigMap>(&json!({"data": {"a": 5}})).is_err());
    }

    #[test]
    fn the_unused_bits_of_base64_are_ignored() {
        let read = |text: &str| decode::<Secret>(&json!({"data": {"a": text}})).ok()?.0.data?.remove("a");
        for (text, bytes) in [("YR==", "a"), ("YWJjYWJ=\n", "abcab"), ("YWJj", "abc"), ("", "")] {
            assert_eq!(read(text).unwrap().0, bytes.as_bytes(), "{text}");
        }
        for text in ["YR", "YR=", "YR==YR==", "éYR="] {
            assert!(read(text).is_none(), "{text}");
        }
    }

    #[test]
    fn an_amount_that_is_null_is_none() {
        let resources = json!({"limits": {"cpu": null, "memory": "1Gi"}, "requests": {"cpu": "200m", "memory": null}});
        let pod = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
        let (pod, unknown) = decode::<Pod>(&pod).unwrap();
        let read = serde_json::to_value(&pod.spec.unwrap().containers[0].resources).unwrap();
        assert_eq!(read, json!({"limits": {"memory": "1Gi"}, "requests": {"cpu": "200m"}}));
        assert!(unknown.is_empty());
        let data = decode::<ConfigMap>(&json!({"data": {"limits": null}})).unwrap().0.data.unwrap();
        assert_eq!(data["limits"], "", "only an amount");
    }

    #[test]
    fn an_item_that_is_null_is_empty_or_told() {
        let pod = |spec: Value| json!({"spec": spec});
        let empty = pod(json!({"containers": [{"name": "c", "env": [null]}], "imagePullSecrets": [null]}));
        let spec = decode::<Pod>(&empty).unwrap().0.spec.unwrap();
        assert_eq!(spec.containers[0].env.as_ref().unwrap()[0].name, "");
        assert_eq!(spec.image_pull_secrets.unwrap()[0].name, "");
        let groups = errors::<Pod>(&pod(json!({"containers": [], "securityContext": {"supplementalGroups": [null]}})));
        assert_eq!(groups.len(), 1);
        assert_eq!(groups[0].field, "spec.securityContext.supplementalGroups[0]");
        let plain = errors::<Secret>(&json!({"data": {"a": "pass word"}})).remove(0).to_string();
        assert!(plain.starts_with("data.a: expected a base64-encoded string: "), "{plain}");
    }
}
