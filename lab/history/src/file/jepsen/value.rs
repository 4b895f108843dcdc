//! The data that EDN and JSON have in common.

use std::{borrow::Cow, fmt};

use crate::file::Problem;

/// Of collections within collections.
pub(super) const MAX_DEPTH: usize = 128;
/// In one entry of a history, including those of its collections.
pub(super) const MAX_ELEMENTS: usize = 10_000_000;
const QUOTED_CHARACTERS: usize = 60;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value<'a> {
    Nil,
    Integer(i64),
    /// Without its colon.
    Keyword(&'a str),
    Text(Cow<'a, str>),
    /// A symbol, boolean, character or other number, as it was written.
    Token(Cow<'a, str>),
    List(Vec<Value<'a>>),
    Set(Vec<Value<'a>>),
    Map(Vec<(Value<'a>, Value<'a>)>),
}

impl Value<'_> {
    /// A keyword, or the string that stands for one in JSON.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Keyword(name) => Some(name),
            Self::Text(text) => Some(text.strip_prefix(':').unwrap_or(text)),
            _ => None,
        }
    }

    pub(crate) fn elements(&self) -> Option<&[Self]> {
        match self {
            Self::List(elements) | Self::Set(elements) => Some(elements),
            _ => None,
        }
    }

    pub fn pair(&self) -> Option<(&Self, &Self)> {
        match self {
            Self::List(elements) if elements.len() == 2 => Some((&elements[0], &elements[1])),
            _ => None,
        }
    }

    /// The form in which a history keeps a value. Two values have the same one only if they are equal.
    pub fn canonical(&self) -> String {
        if *self == Self::Nil { String::new() } else { self.to_string() }
    }

    pub fn unexpected(&self, expected: &'static str) -> Problem {
        Problem::Unexpected { expected, found: shorten(&self.to_string()) }
    }
}

pub(super) fn shorten(text: &str) -> String {
    match text.char_indices().nth(QUOTED_CHARACTERS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sorted = |mut parts: Vec<String>| {
            parts.sort_unstable();
            parts.join(" ")
        };
        match self {
            Self::Nil => f.write_str("nil"),
            Self::Integer(number) => write!(f, "{number}"),
            Self::Keyword(name) => write!(f, ":{name}"),
            Self::Text(text) => write!(f, "{text:?}"),
            Self::Token(token) => f.write_str(token),
            Self::List(elements) => {
                write!(f, "[{}]", elements.iter().map(Self::to_string).collect::<Vec<_>>().join(" "))
            }
            Self::Set(elements) => write!(f, "#{{{}}}", sorted(elements.iter().map(Self::to_string).collect())),
            Self::Map(pairs) => {
                write!(f, "{{{}}}", sorted(pairs.iter().map(|(key, value)| format!("{key} {value}")).collect()))
            }
        }
    }
}
