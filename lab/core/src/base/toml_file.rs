//! Decodes a user's TOML, with a limit on nesting.

use serde::de::DeserializeOwned;
use toml::{
    Spanned,
    de::{DeTable, DeValue, Deserializer},
};
use trellis_model::message::shorten;

use crate::{Error, Result, base::text_file::LineIndex};

/// As for YAML. The parser limits dotted keys and brackets separately, which allows 6,400 levels: enough to overflow
/// the stack while decoding.
const MAX_DEPTH: usize = 100;

/// Errors begin with `path` and the line.
pub fn decode<T: DeserializeOwned>(text: &str, path: &str) -> Result<T> {
    let root = parse(text, path)?;
    T::deserialize(Deserializer::from(root)).map_err(|error| malformed(text, path, &error))
}

/// For a caller that decodes the values itself, and needs their positions.
pub fn parse<'t>(text: &'t str, path: &str) -> Result<Spanned<DeTable<'t>>> {
    let root = DeTable::parse(text).map_err(|error| malformed(text, path, &error))?;
    if let Some(offset) = find_too_deep(root.get_ref()) {
        return Err(error_at(text, path, offset, &format!("the document is nested more than {MAX_DEPTH} levels deep")));
    }
    Ok(root)
}

fn malformed(text: &str, path: &str, error: &toml::de::Error) -> Error {
    error_at(text, path, error.span().unwrap_or_default().start, error.message())
}

fn error_at(text: &str, path: &str, offset: usize, why: &str) -> Error {
    let line = LineIndex::new(text).line(offset);
    Error::format(format!("{path}:{line}"), shorten(why))
}

/// The offset of a value below [`MAX_DEPTH`].
fn find_too_deep(root: &DeTable<'_>) -> Option<usize> {
    let mut pending: Vec<_> = root.values().map(|value| (1, value)).collect();
    while let Some((depth, value)) = pending.pop() {
        match value.get_ref() {
            _ if depth > MAX_DEPTH => return Some(value.span().start),
            DeValue::Table(table) => pending.extend(table.values().map(|child| (depth + 1, child))),
            DeValue::Array(items) => pending.extend(items.iter().map(|child| (depth + 1, child))),
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    #[test]
    fn dotted_keys_and_brackets_share_one_limit() {
        let key = ["a"; 50].join(".");
        let decode = |value| super::decode::<serde_json::Value>(&format!("\n{key} = {{ {key} = {value} }}"), "t");
        assert_eq!(decode("1").unwrap().pointer(&"/a".repeat(100)).unwrap(), 1);
        assert_eq!(decode("[1]").unwrap_err().to_string(), "t:2: the document is nested more than 100 levels deep");
    }
}
