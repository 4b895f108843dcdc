//! Decodes one TOML table into several structs, so that its `kind` can decide which other fields it has.
//!
//! A tagged enum or `#[serde(flatten)]` would buffer the values, and lose the positions that errors need.

use std::ops::Range;

use serde::{
    Deserializer,
    de::{DeserializeOwned, Error as _, Visitor},
    forward_to_deserialize_any,
};
use toml::{
    Spanned,
    de::{DeTable, DeValue, ValueDeserializer},
};

use super::{FaultKind, with_article};
use crate::{Result, scenario::source::Source};

pub(super) struct Reader<'a> {
    source: &'a Source<'a>,
    pub span: Range<usize>,
    unread: DeTable<'a>,
    /// The fields of the structs that have been read.
    known: Vec<&'static str>,
}

impl<'a> Reader<'a> {
    pub fn new(source: &'a Source<'a>, value: Spanned<DeValue<'a>>) -> Result<Self> {
        let span = value.span();
        match value.into_inner() {
            DeValue::Table(unread) => Ok(Self { source, span, unread, known: Vec::new() }),
            _ => Err(source.error(span, "a fault must be a table")),
        }
    }

    /// Takes the fields that the struct `T` declares.
    pub fn read<T: DeserializeOwned>(&mut self) -> Result<T> {
        let decoded = T::deserialize(&mut *self);
        decoded.map_err(|error| self.source.error(error.span().unwrap_or_else(|| self.span.clone()), error.message()))
    }

    /// Refuses a field that no struct has taken.
    pub fn finish(self, kind: FaultKind) -> Result<()> {
        let Some(field) = self.unread.keys().next() else { return Ok(()) };
        let known = Vec::from_iter(self.known.iter().map(|known| format!("`{known}`"))).join(", ");
        let fault = with_article(kind);
        let why = format!("unknown field `{}` of {fault} fault, expected one of {known}", field.get_ref());
        Err(self.source.error(field.span(), why))
    }
}

impl<'a> Deserializer<'a> for &mut Reader<'a> {
    type Error = toml::de::Error;

    fn deserialize_struct<V: Visitor<'a>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        self.known.extend(fields);
        let own = fields.iter().filter_map(|field| self.unread.remove_entry(*field));
        let own = DeValue::Table(own.collect());
        ValueDeserializer::from(Spanned::new(self.span.clone(), own)).deserialize_struct(name, fields, visitor)
    }

    fn deserialize_any<V: Visitor<'a>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(Self::Error::custom("only a struct can take fields of a table"))
    }

    forward_to_deserialize_any! {
        <V: Visitor<'a>>
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}
