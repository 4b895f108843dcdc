//! Parses one JSON value of a longer text.

use std::{borrow::Cow, cell::Cell, fmt};

use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::value::{MAX_ELEMENTS, Value};
use crate::file::{Located, Problem};

/// The value at `offset`, and the offset after it.
pub(super) fn value(text: &str, offset: usize) -> Result<(Value<'_>, usize), Located> {
    let located = |error: serde_json::Error| Located::of_json(&error, text, offset);
    let mut stream = serde_json::Deserializer::from_str(&text[offset..]).into_iter::<IgnoredAny>();
    if stream.next().transpose().map_err(located)?.is_none() {
        return Err(Problem::Unexpected { expected: "a value", found: "the end of the file".to_owned() }.at(offset));
    }
    let end = offset + stream.byte_offset();
    let mut deserializer = serde_json::Deserializer::from_str(&text[offset..end]);
    let value = Builder { elements: &Cell::new(0) }.deserialize(&mut deserializer).map_err(located)?;
    Ok((value, end))
}

#[derive(Clone, Copy)]
struct Builder<'a> {
    elements: &'a Cell<usize>,
}

impl<'de> DeserializeSeed<'de> for Builder<'_> {
    type Value = Value<'de>;

    fn deserialize<D: de::Deserializer<'de>>(self, deserializer: D) -> Result<Value<'de>, D::Error> {
        self.elements.set(self.elements.get() + 1);
        if self.elements.get() > MAX_ELEMENTS {
            return Err(de::Error::custom(Problem::Limit { what: "values in one entry", limit: MAX_ELEMENTS }));
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Builder<'_> {
    type Value = Value<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Value<'de>, E> {
        Ok(Value::Nil)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value<'de>, E> {
        Ok(Value::Token(value.to_string().into()))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value<'de>, E> {
        Ok(Value::Integer(number))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value<'de>, E> {
        Ok(i64::try_from(number).map_or_else(|_| Value::Token(number.to_string().into()), Value::Integer))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value<'de>, E> {
        Ok(Value::Token(format!("{number:?}").into()))
    }

    fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Value<'de>, E> {
        Ok(Value::Text(Cow::Borrowed(text)))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value<'de>, E> {
        Ok(Value::Text(Cow::Owned(text.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Value<'de>, A::Error> {
        let mut elements = Vec::new();
        while let Some(element) = sequence.next_element_seed(self)? {
            elements.push(element);
        }
        Ok(Value::List(elements))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value<'de>, A::Error> {
        let mut pairs = Vec::new();
        while let Some(pair) = map.next_entry_seed(self, self)? {
            pairs.push(pair);
        }
        Ok(Value::Map(pairs))
    }
}
