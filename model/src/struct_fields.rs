//! The top-level fields of a generated type, taken from its `Serialize` without building a tree.

use std::ops::Range;

use serde::ser::{Error as _, Impossible, Serialize, SerializeStruct, Serializer};
use serde_json::{Error, Result};

const HEAD: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// The number of fields that are set in a struct.
pub(crate) fn count(value: &impl Serialize) -> usize {
    value.serialize(StructOnly(Count(0))).unwrap_or_default()
}

/// A struct as JSON, with `apiVersion`, `kind` and `metadata` first and the other fields in alphabetical order.
pub(crate) fn encode_metadata_first(value: &impl Serialize) -> Result<Vec<u8>> {
    value.serialize(StructOnly(MetadataFirst { json: Vec::with_capacity(1024), fields: Vec::with_capacity(8) }))
}

struct Count(usize);

impl SerializeStruct for Count {
    type Ok = usize;
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(&mut self, _: &'static str, _: &T) -> Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn end(self) -> Result<usize> {
        Ok(self.0)
    }
}

struct MetadataFirst {
    /// Each field follows a comma.
    json: Vec<u8>,
    fields: Vec<(&'static str, Range<usize>)>,
}

impl SerializeStruct for MetadataFirst {
    type Ok = Vec<u8>;
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<()> {
        let start = self.json.len();
        self.json.push(b',');
        serde_json::to_writer(&mut self.json, name)?;
        self.json.push(b':');
        serde_json::to_writer(&mut self.json, value)?;
        self.fields.push((name, start..self.json.len()));
        Ok(())
    }

    fn end(self) -> Result<Vec<u8>> {
        let Self { mut json, mut fields } = self;
        if !fields.iter().map(|(name, _)| *name).take(HEAD.len()).eq(HEAD) {
            // The head is in alphabetical order too.
            fields.sort_unstable_by_key(|(name, _)| (!HEAD.contains(name), *name));
            let mut sorted = Vec::with_capacity(json.len() + 1);
            for (_, range) in fields {
                sorted.extend_from_slice(&json[range]);
            }
            json = sorted;
        }
        *json.first_mut().ok_or_else(|| Error::custom("the struct has no fields"))? = b'{';
        json.push(b'}');
        Ok(json)
    }
}

/// Passes the fields of a struct on, and refuses every other type.
struct StructOnly<S>(S);

macro_rules! refuse {
    ($($method:ident$(<$value:ident>)?($($argument:ty),*) -> $result:ident;)*) => {$(
        fn $method$(<$value: Serialize + ?Sized>)?(self, $(_: $argument),*) -> Result<Self::$result> {
            Err(Error::custom("expected a struct"))
        }
    )*};
}

impl<S: SerializeStruct<Error = Error>> Serializer for StructOnly<S> {
    type Ok = S::Ok;
    type Error = Error;
    type SerializeStruct = S;
    type SerializeSeq = Impossible<S::Ok, Error>;
    type SerializeTuple = Self::SerializeSeq;
    type SerializeTupleStruct = Self::SerializeSeq;
    type SerializeTupleVariant = Self::SerializeSeq;
    type SerializeMap = Self::SerializeSeq;
    type SerializeStructVariant = Self::SerializeSeq;

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<S> {
        Ok(self.0)
    }

    refuse! {
        serialize_bool(bool) -> Ok;
        serialize_i8(i8) -> Ok;
        serialize_i16(i16) -> Ok;
        serialize_i32(i32) -> Ok;
        serialize_i64(i64) -> Ok;
        serialize_u8(u8) -> Ok;
        serialize_u16(u16) -> Ok;
        serialize_u32(u32) -> Ok;
        serialize_u64(u64) -> Ok;
        serialize_f32(f32) -> Ok;
        serialize_f64(f64) -> Ok;
        serialize_char(char) -> Ok;
        serialize_str(&str) -> Ok;
        serialize_bytes(&[u8]) -> Ok;
        serialize_none() -> Ok;
        serialize_some<T>(&T) -> Ok;
        serialize_unit() -> Ok;
        serialize_unit_struct(&'static str) -> Ok;
        serialize_unit_variant(&'static str, u32, &'static str) -> Ok;
        serialize_newtype_struct<T>(&'static str, &T) -> Ok;
        serialize_newtype_variant<T>(&'static str, u32, &'static str, &T) -> Ok;
        serialize_seq(Option<usize>) -> SerializeSeq;
        serialize_tuple(usize) -> SerializeTuple;
        serialize_tuple_struct(&'static str, usize) -> SerializeTupleStruct;
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> SerializeTupleVariant;
        serialize_map(Option<usize>) -> SerializeMap;
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> SerializeStructVariant;
    }
}
