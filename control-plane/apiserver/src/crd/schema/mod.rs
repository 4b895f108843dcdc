//! Structural schemas: the subset of OpenAPI v3 that a CustomResourceDefinition may use.
//!
//! Recursion is bounded by the JSON parser's depth limit.

mod compile;
mod format;
mod prune;
#[cfg(test)]
mod tests;
mod validate;

use std::collections::BTreeMap;

use regex::Regex;
use serde_json::Value;

use super::cel::Rule;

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

/// `x-kubernetes-list-type`
#[derive(Debug, Default)]
enum ListType {
    #[default]
    Atomic,
    Set,
    /// Items are identified by these fields.
    Map(Vec<String>),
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
    Pattern(Regex),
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
    format: Option<String>,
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
}

impl Schema {
    pub(super) fn type_(&self) -> Option<Type> {
        self.type_
    }

    pub(super) fn type_name(&self) -> &'static str {
        self.type_.map_or("", Type::name)
    }

    pub(super) fn format(&self) -> Option<&str> {
        self.format.as_deref()
    }

    pub(super) fn items(&self) -> Option<&Schema> {
        self.items.as_deref()
    }

    /// The schema of a property or of a map's values.
    pub(super) fn field(&self, name: &str) -> Option<&Schema> {
        self.properties.get(name).or(self.additional_properties.as_deref())
    }

    /// Whether a valid value can have this chain of fields.
    pub(super) fn may_have(&self, path: &[impl AsRef<str>]) -> bool {
        let Some((first, rest)) = path.split_first() else { return true };
        self.is_resource_field(first.as_ref())
            || self.field(first.as_ref()).map_or(self.preserves_unknown_fields, |field| field.may_have(rest))
    }

    fn is_resource_field(&self, name: &str) -> bool {
        self.is_resource && RESOURCE_FIELDS.contains(&name)
    }
}
