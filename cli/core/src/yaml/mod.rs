//! Manifest files: their text encodings, and YAML output as kubectl writes it.

mod budget;
#[cfg(test)]
mod tests;
mod write;

pub use budget::{Budget, Exceeded};
use serde_json::Value;
use trellis_model::yaml::Document;
pub use write::{sorted, write};

/// Decodes UTF-8, or UTF-16 with a byte order mark (which Windows PowerShell writes).
pub fn decode(bytes: Vec<u8>) -> Result<String, String> {
    trellis_proto::text::read(bytes.as_slice(), u64::MAX).map_err(|error| error.to_string())
}

/// Parses every document, printing warnings. Fails on the first broken one.
pub fn parse(text: &str) -> Result<Vec<Value>, String> {
    let value = |d: Document| {
        d.duplicates.iter().for_each(|w| eprintln!("Warning: {w}"));
        d.value
    };
    documents(text).into_iter().map(|d| d.map(value)).collect()
}

/// Parses each document independently. Empty documents are skipped.
pub fn documents(text: &str) -> Vec<Result<Document, String>> {
    let mut budget = Budget::default();
    let parsed = budget.parse("", text).into_iter().flatten();
    let mut documents = Vec::from_iter(parsed.map(|document| document.map_err(|error| error.to_string())));
    documents.extend(budget.exceeded.map(|(_, limit)| Err(limit.to_string())));
    documents
}
