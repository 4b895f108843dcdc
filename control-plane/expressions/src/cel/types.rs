//! Static types.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::Shape;

/// Expressions can double the size of a type in each step. Larger ones than this become `dyn`.
const MAX_TYPE_NODES: usize = 64;

#[derive(Debug, Clone)]
pub enum Type {
    /// Only known at run time.
    Dyn,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    Duration,
    Timestamp,
    List(Arc<Type>),
    Map(Arc<Type>, Arc<Type>),
    Optional(Arc<Type>),
    /// An object that a schema describes.
    Object(Arc<BTreeMap<String, Arc<Shape>>>),
    /// A type of a library, of an object literal, or `type`.
    Named(Arc<str>),
    /// A type parameter in a function's signature.
    Parameter(usize),
}

impl Type {
    pub fn named(name: &str) -> Self {
        Self::Named(name.into())
    }

    pub fn list(item: Self) -> Self {
        Self::List(item.bounded())
    }

    pub(super) fn map(key: Self, value: Self) -> Self {
        Self::Map(key.bounded(), value.bounded())
    }

    pub fn optional(inner: Self) -> Self {
        Self::Optional(inner.bounded())
    }

    fn bounded(self) -> Arc<Self> {
        Arc::new(if self.nodes() > MAX_TYPE_NODES { Self::Dyn } else { self })
    }

    fn nodes(&self) -> usize {
        match self {
            Self::List(inner) | Self::Optional(inner) => 1 + inner.nodes(),
            Self::Map(key, value) => 1 + key.nodes() + value.nodes(),
            _ => 1,
        }
    }

    /// The type that covers both, or `None` if no value can have both.
    pub(super) fn common(&self, other: &Self) -> Option<Self> {
        Some(match (self, other) {
            (Self::Dyn, _) | (_, Self::Dyn) => Self::Dyn,
            (Self::Null, either) | (either, Self::Null) => either.clone(),
            (Self::List(a), Self::List(b)) => Self::list(a.common(b)?),
            (Self::Optional(a), Self::Optional(b)) => Self::optional(a.common(b)?),
            (Self::Map(a, x), Self::Map(b, y)) => Self::map(a.common(b)?, x.common(y)?),
            (Self::Object(a), Self::Object(b)) if !Arc::ptr_eq(a, b) => Self::Dyn,
            (Self::Named(a), Self::Named(b)) if a != b => return None,
            _ if std::mem::discriminant(self) == std::mem::discriminant(other) => self.clone(),
            _ => return None,
        })
    }

    /// Whether a parameter of this type takes the argument. Records what its type parameters stand for.
    pub(super) fn bind(&self, argument: &Self, bound: &mut [Option<Self>; 2]) -> bool {
        match (self, argument) {
            (Self::Parameter(index), _) => {
                let slot = &mut bound[*index];
                *slot = slot.as_ref().map_or_else(|| Some(argument.clone()), |known| known.common(argument));
                slot.is_some()
            }
            (Self::List(inner) | Self::Optional(inner), Self::Dyn) => inner.bind(argument, bound),
            (Self::Map(key, value), Self::Dyn) => key.bind(argument, bound) && value.bind(argument, bound),
            (Self::List(a), Self::List(b)) | (Self::Optional(a), Self::Optional(b)) => a.bind(b, bound),
            (Self::Map(a, x), Self::Map(b, y)) => a.bind(b, bound) && x.bind(y, bound),
            _ => self.common(argument).is_some(),
        }
    }

    pub(super) fn substitute(&self, bound: &[Option<Self>; 2]) -> Self {
        match self {
            Self::Parameter(index) => bound[*index].clone().unwrap_or(Self::Dyn),
            Self::List(item) => Self::list(item.substitute(bound)),
            Self::Optional(inner) => Self::optional(inner.substitute(bound)),
            Self::Map(key, value) => Self::map(key.substitute(bound), value.substitute(bound)),
            other => other.clone(),
        }
    }

    pub(super) fn is_scalar(&self) -> bool {
        match self {
            Self::Bool | Self::Int | Self::Uint | Self::Double | Self::Duration | Self::Timestamp => true,
            Self::Optional(inner) => inner.is_scalar(),
            _ => false,
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dyn | Self::Parameter(_) => "dyn",
            Self::Null => "null",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Duration => "duration",
            Self::Timestamp => "timestamp",
            Self::Object(_) => "object",
            Self::Named(name) => name,
            Self::List(item) => return write!(f, "list({item})"),
            Self::Map(key, value) => return write!(f, "map({key}, {value})"),
            Self::Optional(inner) => return write!(f, "optional({inner})"),
        })
    }
}
