//! The syntax tree, with names already resolved.

use std::sync::Arc;

use super::library::Function;
use super::value::Value;
use crate::pattern::Pattern;

#[derive(Debug)]
pub(super) struct Expr {
    pub kind: Box<Kind>,
    /// Where errors point to, in bytes.
    pub offset: u32,
    /// The longest path to a leaf.
    pub height: u32,
}

#[derive(Debug)]
pub(super) enum Kind {
    Literal(Value<'static>),
    /// An index into the declared variables.
    Declared(usize),
    /// An index into the variables of the enclosing macros, outermost first.
    Local(usize),
    /// An index into `variables`.
    Lazy(usize),
    Select {
        operand: Expr,
        field: Box<str>,
        mode: Selection,
    },
    /// `a[b]`, or with `optional`, `a[?b]`.
    Index {
        operand: Expr,
        key: Expr,
        optional: bool,
    },
    /// `constant` is the list's value if all items are literals.
    List {
        items: Vec<Item>,
        constant: Option<Value<'static>>,
    },
    /// A map, or an object such as `Object.spec{replicas: 1}`.
    Map {
        type_name: Option<Arc<str>>,
        entries: Vec<(Expr, Item)>,
    },
    /// `||` if `decisive` is true, otherwise `&&`.
    Logic {
        decisive: bool,
        terms: Vec<Expr>,
    },
    Conditional([Expr; 3]),
    Call(Call),
    Comprehension(Comprehension),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Selection {
    /// `a.b`
    Value,
    /// `a.?b`
    Optional,
    /// `has(a.b)`
    Presence,
}

/// A value in a list, map or object literal.
#[derive(Debug)]
pub(super) struct Item {
    pub value: Expr,
    /// Marked with `?`: the value is an optional, and left out if that is empty.
    pub optional: bool,
}

#[derive(Debug)]
pub(super) struct Call {
    pub function: &'static Function,
    /// Whether the first argument is written before the function's name.
    pub is_method: bool,
    pub arguments: Vec<Expr>,
    /// The second argument, if it is a constant pattern.
    pub pattern: Option<Arc<Pattern>>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Macro {
    All,
    Exists,
    ExistsOne,
    Filter,
    Map,
    SortBy,
    TransformMap,
    TransformMapEntry,
    OptMap,
    OptFlatMap,
}

#[derive(Debug)]
pub(super) struct Comprehension {
    pub kind: Macro,
    pub range: Expr,
    /// Whether it binds an index or key and a value, not just an item or key.
    pub two_variables: bool,
    pub filter: Option<Expr>,
    pub body: Expr,
}

impl Kind {
    pub(super) fn children(&self) -> Vec<&Expr> {
        match self {
            Self::Literal(_) | Self::Declared(_) | Self::Local(_) | Self::Lazy(_) => Vec::new(),
            Self::Select { operand, .. } => vec![operand],
            Self::Index { operand, key, .. } => vec![operand, key],
            Self::List { items, .. } => items.iter().map(|item| &item.value).collect(),
            Self::Map { entries, .. } => entries.iter().flat_map(|(key, item)| [key, &item.value]).collect(),
            Self::Logic { terms, .. } => terms.iter().collect(),
            Self::Conditional(parts) => parts.iter().collect(),
            Self::Call(call) => call.arguments.iter().collect(),
            Self::Comprehension(Comprehension { range, filter, body, .. }) => {
                filter.iter().chain([range, body]).collect()
            }
        }
    }
}

impl Expr {
    pub(super) fn literal(&self) -> Option<&Value<'static>> {
        if let Kind::Literal(value) = &*self.kind { Some(value) } else { None }
    }

    pub(super) fn reads(&self, declared: usize) -> bool {
        matches!(*self.kind, Kind::Declared(index) if index == declared)
            || self.kind.children().into_iter().any(|child| child.reads(declared))
    }
}

/// A compile error.
#[derive(Debug)]
pub(super) struct Issue {
    pub offset: u32,
    pub message: String,
}
