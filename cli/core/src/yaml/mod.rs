//! Manifest files: their text encodings, and YAML output as kubectl writes it.

#[cfg(test)]
mod tests;
mod write;

use serde_json::Value;
use trellis_model::yaml::Document;
pub use write::{sorted, write};

/// Decodes UTF-8, or UTF-16 with a byte order mark (which Windows PowerShell writes).
pub fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let unit: fn([u8; 2]) -> u16 = match bytes.as_slice() {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => return Err("UTF-32 is not supported; use UTF-8".into()),
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        [0, 1..=255, 0, ..] | [1..=255, 0, _, 0, ..] => {
            return Err("the text looks like UTF-16 without a byte order mark; save it as UTF-8".into());
        }
        _ => {
            return String::from_utf8(bytes).map_err(|e| {
                let valid = &e.as_bytes()[..e.utf8_error().valid_up_to()];
                let line = valid.iter().filter(|b| **b == b'\n').count() + 1;
                format!("line {line}: invalid UTF-8; a manifest must be UTF-8 or UTF-16 text")
            });
        }
    };
    let (pairs, odd) = bytes.as_chunks::<2>();
    let text = char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>();
    text.ok().filter(|_| odd.is_empty()).ok_or_else(|| "invalid UTF-16".to_owned())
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
    let all = trellis_model::yaml::Reader::default().documents(text);
    all.into_iter().map(|document| document.map_err(|error| error.to_string())).collect()
}
