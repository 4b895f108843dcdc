//! Run-time values. JSON input is borrowed, and converted one level at a time when an expression reads it.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use serde_json::Value as Json;

use super::library::Opaque;
use super::{Error, ListType, Result, Shape, Type};
use crate::budget::Budget;
use crate::formats::{self, time};

/// Bounds the recursion over values that expressions build, including `drop`.
const MAX_NESTING: usize = 100;
/// The allocation for a list, map or string without its content.
const OVERHEAD_BYTES: usize = 48;
/// The steps that parsing a time or duration counts as, apart from its length.
const PARSE_STEPS: usize = 16;

#[derive(Debug, Clone)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Text<'a>),
    Bytes(Arc<[u8]>),
    /// Nanoseconds.
    Duration(i64),
    /// Nanoseconds since 1970.
    Timestamp(i128),
    List(List<'a>),
    Map(Map<'a>),
    Optional(Option<Arc<Value<'a>>>),
    Type(&'static str),
    Opaque(Arc<Opaque>),
}

#[derive(Debug, Clone)]
pub enum Text<'a> {
    Borrowed(&'a str),
    Shared(Arc<str>),
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Borrowed(text) => text,
            Self::Shared(text) => text,
        }
    }
}

impl Ord for Text<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        str::cmp(self, other)
    }
}

impl PartialOrd for Text<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Text<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Text<'_> {}

#[derive(Debug, Clone)]
pub enum List<'a> {
    Json(&'a [Json], Option<&'a Shape>),
    Built(Arc<BuiltList<'a>>),
}

#[derive(Debug)]
pub struct BuiltList<'a> {
    items: Vec<Value<'a>>,
    nesting: usize,
    /// The shape of the set or map list that it extends.
    shape: Option<&'a Shape>,
}

#[derive(Debug, Clone)]
pub enum Map<'a> {
    Json(&'a serde_json::Map<String, Json>, Option<&'a Shape>),
    Built(Arc<BuiltMap<'a>>),
}

#[derive(Debug)]
pub struct BuiltMap<'a> {
    entries: BTreeMap<Key<'a>, Value<'a>>,
    nesting: usize,
    /// The type of an object literal.
    type_name: Option<Arc<str>>,
}

/// Equal ints and uints are the same key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key<'a> {
    Bool(bool),
    Number(i128),
    String(Text<'a>),
}

impl<'a> Key<'a> {
    pub(super) fn of(value: &Value<'a>, budget: &Budget) -> Result<Self> {
        Ok(match value {
            Value::Bool(value) => Self::Bool(*value),
            Value::Int(n) => Self::Number((*n).into()),
            Value::Uint(n) => Self::Number((*n).into()),
            Value::Double(n) if n.fract() == 0.0 => Self::Number(*n as i128),
            Value::String(text) => {
                budget.scan(text.len())?;
                Self::String(text.clone())
            }
            other => return Err(Error::failed(format!("unsupported key type: {}", other.type_name()))),
        })
    }

    pub(super) fn to_value(&self) -> Value<'a> {
        match self {
            Self::Bool(value) => Value::Bool(*value),
            Self::Number(n) => i64::try_from(*n).map_or(Value::Uint(*n as u64), Value::Int),
            Self::String(text) => Value::String(text.clone()),
        }
    }
}

fn nesting_around<'v, 'a: 'v>(values: impl Iterator<Item = &'v Value<'a>>) -> Result<usize> {
    match values.map(Value::nesting).max().unwrap_or(0) {
        MAX_NESTING.. => Err(Error::failed(format!("a value is nested deeper than {MAX_NESTING} levels"))),
        inner => Ok(inner + 1),
    }
}

impl<'a> Value<'a> {
    /// A JSON value, with the types that its shape implies.
    pub fn from_json(json: &'a Json, shape: Option<&'a Shape>, budget: &Budget) -> Self {
        let type_ = shape.map(|shape| &shape.type_);
        match json {
            Json::Null => Self::Null,
            Json::Bool(value) => Self::Bool(*value),
            Json::Number(number) => match (type_, number.as_i64(), number.as_f64().unwrap_or(0.0)) {
                (Some(Type::Double), _, double) => Self::Double(double),
                (_, Some(integer), _) => Self::Int(integer),
                (Some(Type::Int), None, double) => Self::Int(double as i64),
                (_, None, double) => Self::Double(double),
            },
            Json::String(text) => {
                let parsed = type_.and_then(|type_| Self::parse_as(type_, text, budget));
                parsed.unwrap_or(Self::String(Text::Borrowed(text)))
            }
            Json::Array(items) => Self::List(List::Json(items, shape)),
            Json::Object(fields) => Self::Map(Map::Json(fields, shape)),
        }
    }

    fn parse_as(type_: &Type, text: &str, budget: &Budget) -> Option<Self> {
        let parsed = match type_ {
            Type::Bytes => {
                if budget.allocate(text.len()).is_err() {
                    // The expression must fail before it can use the undecoded text.
                    budget.step_later(usize::MAX);
                    return None;
                }
                return Some(Self::Bytes(formats::decode_base64(text)?.into()));
            }
            Type::Duration => time::parse_schema_duration(text).map(Self::Duration),
            Type::Timestamp => time::parse_date_time(text).or_else(|| time::parse_date(text)).map(Self::Timestamp),
            _ => return None,
        };
        budget.step_later(PARSE_STEPS + text.len());
        parsed
    }

    pub(super) fn string(text: &str, budget: &Budget) -> Result<Self> {
        budget.allocate(OVERHEAD_BYTES + text.len())?;
        Ok(Self::String(Text::Shared(text.into())))
    }

    pub(super) fn bytes(bytes: &[u8], budget: &Budget) -> Result<Self> {
        budget.allocate(OVERHEAD_BYTES + bytes.len())?;
        Ok(Self::Bytes(bytes.into()))
    }

    /// Collects a list. Each item is charged before the next is produced.
    pub(super) fn list(items: impl IntoIterator<Item = Result<Self>>, budget: &Budget) -> Result<Self> {
        Self::list_like(None, items, budget)
    }

    pub(super) fn list_like(
        shape: Option<&'a Shape>,
        items: impl IntoIterator<Item = Result<Self>>,
        budget: &Budget,
    ) -> Result<Self> {
        budget.allocate(OVERHEAD_BYTES)?;
        let mut all = Vec::new();
        for item in items {
            budget.allocate(size_of::<Self>())?;
            all.push(item?);
        }
        all.shrink_to_fit();
        let nesting = nesting_around(all.iter())?;
        Ok(Self::List(List::Built(Arc::new(BuiltList { items: all, nesting, shape }))))
    }

    /// Collects a map, or with a type name, an object.
    pub(super) fn map(
        type_name: Option<Arc<str>>,
        entries: impl IntoIterator<Item = Result<(Key<'a>, Self)>>,
        budget: &Budget,
    ) -> Result<Self> {
        const ENTRY_BYTES: usize = size_of::<(Key<'_>, Value<'_>)>();
        // A B-tree allocates a whole node for its first entry.
        budget.allocate(OVERHEAD_BYTES + 11 * ENTRY_BYTES)?;
        let mut all = BTreeMap::new();
        for entry in entries {
            budget.allocate(2 * ENTRY_BYTES)?;
            let (key, value) = entry?;
            all.insert(key, value);
        }
        let nesting = nesting_around(all.values())?;
        Ok(Self::Map(Map::Built(Arc::new(BuiltMap { entries: all, nesting, type_name }))))
    }

    pub fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Arc::new))
    }

    /// An optional of a value that may itself be deeply nested.
    pub(super) fn some(value: Self, budget: &Budget) -> Result<Self> {
        budget.allocate(OVERHEAD_BYTES)?;
        nesting_around([&value].into_iter())?;
        Ok(Self::optional(Some(value)))
    }

    fn nesting(&self) -> usize {
        match self {
            Self::List(List::Built(list)) => list.nesting,
            Self::Map(Map::Built(map)) => map.nesting,
            Self::Optional(Some(inner)) => 1 + inner.nesting(),
            _ => 0,
        }
    }

    /// The bytes, items or entries; 1 for other values.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::String(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::List(list) => list.len(),
            Self::Map(map) => map.len(),
            _ => 1,
        }
    }

    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::List(_) => "list",
            Self::Map(_) => "map",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Opaque(opaque) => opaque.type_name(),
        }
    }

    /// Whether it has the outermost level of the type.
    pub(super) fn is_a(&self, type_: &Type) -> bool {
        match (type_, self) {
            (Type::Named(name), _) => **name == *self.type_name(),
            (Type::Dyn | Type::Parameter(_), _)
            | (Type::Bool, Self::Bool(_))
            | (Type::Int, Self::Int(_))
            | (Type::Uint, Self::Uint(_))
            | (Type::Double, Self::Double(_))
            | (Type::String, Self::String(_))
            | (Type::Bytes, Self::Bytes(_))
            | (Type::Duration, Self::Duration(_))
            | (Type::Timestamp, Self::Timestamp(_))
            | (Type::List(_), Self::List(_))
            | (Type::Map(..), Self::Map(_))
            | (Type::Optional(_), Self::Optional(_)) => true,
            _ => false,
        }
    }
}

impl<'a> List<'a> {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Json(items, _) => items.len(),
            Self::Built(list) => list.items.len(),
        }
    }

    pub(super) fn shape(&self) -> Option<&'a Shape> {
        match self {
            Self::Json(_, shape) => *shape,
            Self::Built(list) => list.shape,
        }
    }

    pub(super) fn list_type(&self) -> &'a ListType {
        self.shape().map_or(&ListType::Atomic, |shape| &shape.list_type)
    }

    pub(super) fn get(&self, index: usize, budget: &Budget) -> Option<Value<'a>> {
        budget.step_later(1);
        match self {
            Self::Json(items, shape) => {
                Some(Value::from_json(items.get(index)?, shape.and_then(|shape| shape.element.as_deref()), budget))
            }
            Self::Built(list) => list.items.get(index).cloned(),
        }
    }

    pub(super) fn iter(&self, budget: &Budget) -> impl DoubleEndedIterator<Item = Value<'a>> {
        (0..self.len()).filter_map(move |index| self.get(index, budget))
    }
}

impl<'a> Map<'a> {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Json(fields, _) => fields.len(),
            Self::Built(map) => map.entries.len(),
        }
    }

    pub(super) fn type_name(&self) -> Option<&str> {
        if let Self::Built(map) = self { map.type_name.as_deref() } else { None }
    }

    /// Whether a field that is null counts as absent.
    pub(super) fn is_schema_object(&self) -> bool {
        matches!(self, Self::Json(_, Some(Shape { type_: Type::Object(_), .. })))
    }

    pub(super) fn get(&self, key: &Key<'a>, budget: &Budget) -> Option<Value<'a>> {
        match (self, key) {
            (Self::Json(fields, shape), Key::String(name)) => {
                Some(Value::from_json(fields.get(&**name)?, shape.and_then(|shape| shape.member(name)), budget))
            }
            (Self::Json(..), _) => None,
            (Self::Built(map), _) => map.entries.get(key).cloned(),
        }
    }

    pub(super) fn iter<'m>(&'m self, budget: &'m Budget) -> Box<dyn Iterator<Item = (Key<'a>, Value<'a>)> + 'm> {
        match *self {
            Self::Json(fields, shape) => Box::new(fields.iter().map(move |(name, value)| {
                let value = Value::from_json(value, shape.and_then(|shape| shape.member(name)), budget);
                (Key::String(Text::Borrowed(name)), value)
            })),
            Self::Built(ref map) => Box::new(map.entries.iter().map(|(key, value)| (key.clone(), value.clone()))),
        }
    }
}
