//! Field numbers, JSON names and types of Kubernetes' messages, read from `table.txt`.
//!
//! `make tables` generates that file. It has two kinds of line:
//!
//! ```text
//! kind API_VERSION KIND MESSAGE
//! MESSAGE NUMBER:NAME:TYPE...
//! ```
//!
//! A field without a name is inlined in JSON. `?` after a name means that a zero value stands for an unset field.
//! `[]TYPE` is a list, and `{}TYPE` a map with string keys.

use std::collections::HashMap;
use std::sync::LazyLock;

/// The table, parsed on first use.
pub(super) static TABLE: LazyLock<Table> = LazyLock::new(|| Table::parse(include_str!("table.txt")));

/// Of the messages whose JSON is that of the one member that is set.
pub(super) const UNION_PREFIX: &str = "apiextensions.JSONSchemaPropsOr";

/// The type of one value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Type {
    Bool,
    Int32,
    Int64,
    Double,
    String,
    Bytes,
    /// A message that wraps a list of strings.
    Strings,
    Time,
    MicroTime,
    Quantity,
    IntOrString,
    /// A message that wraps JSON text.
    Json,
    Message(&'static str),
}

/// How many values a field has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Single,
    /// One, whose zero value is left out.
    OmitZero,
    /// One message, whose fields belong to the parent object.
    Inline,
    List,
    Map,
}

#[derive(Debug)]
pub(super) struct Field {
    pub number: u64,
    pub name: &'static str,
    pub shape: Shape,
    pub type_: Type,
}

#[derive(Debug, Default)]
pub(super) struct Table {
    /// API version, kind and message.
    pub kinds: Vec<[&'static str; 3]>,
    pub messages: HashMap<&'static str, Vec<Field>>,
}

impl Table {
    fn parse(text: &'static str) -> Self {
        let mut table = Self::default();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["kind", api_version, kind, message] => table.kinds.push([api_version, kind, message]),
                [message, ref fields @ ..] => {
                    table.messages.insert(message, fields.iter().copied().filter_map(Field::parse).collect());
                }
                [] => {}
            }
        }
        table
    }

    /// The message of a kind. Clients send `DeleteOptions` under the API version of what they delete, and a
    /// `Status` has the version `v1`.
    pub(crate) fn message_of(&self, api_version: &str, kind: &str) -> Option<&'static str> {
        let is_unversioned = matches!(kind, "DeleteOptions" | "Status");
        let found = self.kinds.iter().find(|row| row[1] == kind && (row[0] == api_version || is_unversioned));
        found.map(|row| row[2])
    }

    pub fn fields(&self, message: &str) -> &[Field] {
        self.messages.get(message).map_or(&[], Vec::as_slice)
    }
}

impl Field {
    fn parse(text: &'static str) -> Option<Self> {
        let (number, rest) = text.split_once(':')?;
        let (name, type_) = rest.split_once(':')?;
        let (shape, name, type_) = match (name.strip_suffix('?'), type_.split_at_checked(2)?) {
            (_, ("[]", element)) => (Shape::List, name, element),
            (_, ("{}", element)) => (Shape::Map, name, element),
            (Some(name), _) => (Shape::OmitZero, name, type_),
            _ if name.is_empty() => (Shape::Inline, name, type_),
            _ => (Shape::Single, name, type_),
        };
        let type_ = match type_ {
            "bool" => Type::Bool,
            "int32" => Type::Int32,
            "int64" => Type::Int64,
            "double" => Type::Double,
            "string" => Type::String,
            "bytes" => Type::Bytes,
            "strings" => Type::Strings,
            "time" => Type::Time,
            "microtime" => Type::MicroTime,
            "quantity" => Type::Quantity,
            "intorstring" => Type::IntOrString,
            "json" => Type::Json,
            message => Type::Message(message),
        };
        Some(Self { number: number.parse().ok()?, name, shape, type_ })
    }
}
