//! Reads and writes the histories of Jepsen, in EDN and JSON.
//!
//! ```text
//! text -> edn, json, log -> value -> entries -> import -> History -> export -> text
//! ```

mod ambiguity;
mod edn;
mod entries;
mod export;
mod finish;
mod import;
mod json;
mod log;
mod nemesis;
mod payload;
#[cfg(test)]
mod tests;
mod value;

pub use self::{ambiguity::Ambiguity, export::write};
pub(crate) use self::{entries::Entries, import::read};
use crate::file::Problem;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    Edn,
    Json,
}

impl Syntax {
    /// The keys of JSON are strings, and those of Jepsen's EDN are keywords.
    pub(crate) fn of(text: &str) -> Self {
        let first = text.trim_start().trim_start_matches('[').trim_start();
        let is_json = first.strip_prefix('{').is_some_and(|map| map.trim_start().starts_with('"'));
        if is_json { Self::Json } else { Self::Edn }
    }
}

/// A value in EDN, as an imported history keeps it.
pub(crate) fn canonical(text: &str) -> Result<String, Problem> {
    let mut parser = edn::Parser::new(text, 0);
    match (parser.value(0), parser.peek(0)) {
        (Ok(value), Ok(None)) => Ok(value.canonical()),
        _ => Err(Problem::Unexpected { expected: "one EDN value for --initial", found: value::shorten(text) }),
    }
}
