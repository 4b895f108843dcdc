//! Structural schemas: the subset of OpenAPI v3 that a CustomResourceDefinition may use.
//!
//! Recursion is bounded by the JSON parser's depth limit.

mod compile;
mod prune;
mod rule;
#[cfg(test)]
mod tests;
mod validate;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use crate::cel::ListType;
use crate::formats;
use crate::pattern::Pattern;
use rule::Rule;

/// The fields that every resource has, which its schema need not describe.
const RESOURCE_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Type {
    Array,
    Boolean,
    Integer,
    Number,
    Object,
    String,
}

impl Type {
    const ALL: [Self; 6] = [Self::Array, Self::Boolean, Self::Integer, Self::Number, Self::Object, Self::String];

    fn name(self) -> &'static str {
        match self {
            Self::Array => "array",
            Self::Boolean => "boolean",
            Self::Integer => "integer",
            Self::Number => "number",
            Self::Object => "object",
            Self::String => "string",
        }
    }
}

/// A constraint on a value, apart from its type.
#[derive(Debug)]
enum Constraint {
    Enum(Vec<Value>),
    Minimum {
        limit: f64,
        exclusive: bool,
    },
    Maximum {
        limit: f64,
        exclusive: bool,
    },
    MultipleOf(f64),
    Pattern(Arc<Pattern>),
    Format(String, formats::Check),
    Int32,
    /// Bounds on the characters, items or properties of a value of this type.
    Size {
        of: Type,
        min: usize,
        max: usize,
    },
    Required(Vec<String>),
    AllOf(Vec<Schema>),
    AnyOf(Vec<Schema>),
    OneOf(Vec<Schema>),
    Not(Box<Schema>),
}

/// A compiled schema node.
#[derive(Debug, Default)]
pub(super) struct Schema {
    type_: Option<Type>,
    nullable: bool,
    int_or_string: bool,
    preserves_unknown_fields: bool,
    /// The root, or an `x-kubernetes-embedded-resource`.
    is_resource: bool,
    default: Option<Value>,
    properties: BTreeMap<String, Schema>,
    additional_properties: Option<Box<Schema>>,
    items: Option<Box<Schema>>,
    list_type: ListType,
    constraints: Vec<Constraint>,
    rules: Vec<Rule>,
    /// The properties that have a default.
    defaulted: Vec<String>,
    /// Whether this node or one below it has rules.
    has_rules: bool,
    /// Whether this node or one below it is a set or map list.
    has_unique_lists: bool,
}

impl Schema {
    pub(super) fn type_(&self) -> Option<Type> {
        self.type_
    }

    pub(super) fn type_name(&self) -> &'static str {
        self.type_.map_or("", Type::name)
    }

    pub(super) fn items(&self) -> Option<&Schema> {
        self.items.as_deref()
    }

    /// The schema of a property or of a map's values.
    pub(super) fn field(&self, name: &str) -> Option<&Schema> {
        self.properties.get(name).or(self.additional_properties.as_deref())
    }

    fn is_resource_field(&self, name: &str) -> bool {
        self.is_resource && RESOURCE_FIELDS.contains(&name)
    }
}
