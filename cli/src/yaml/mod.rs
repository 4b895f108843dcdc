//! YAML and JSON as kubectl reads and writes them.
//!
//! kubectl uses a port of libyaml with YAML 1.1 scalars: unquoted `yes` and `off` are booleans and `0644` is octal.
//! It splits a file at `---` before parsing, so one broken document does not affect the others.

mod build;
mod json;
mod scalar;
#[cfg(test)]
mod tests;
mod write;

use serde_json::Value;
pub use write::{sorted, write};

const BOM: char = '\u{feff}';

/// One non-empty document.
#[derive(Debug, PartialEq)]
pub struct Document {
    /// Its content.
    pub value: Value,
    /// Problems that did not stop parsing, such as duplicate keys.
    pub warnings: Vec<String>,
}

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
        d.warnings.iter().for_each(|w| eprintln!("Warning: {w}"));
        d.value
    };
    documents(text).into_iter().map(|d| d.map(value)).collect()
}

/// Parses each document independently, in time linear in the text. Empty documents are skipped.
pub fn documents(text: &str) -> Vec<Result<Document, String>> {
    let mut budget = build::AliasBudget::default();
    let mut out = Vec::new();
    for chunk in split(text) {
        match json::stream(&chunk.text) {
            Some(documents) => out.extend(documents.into_iter().map(Ok)),
            None => out.extend(build::documents(&chunk.text, chunk.lines_before, &mut budget)),
        }
    }
    out.retain(|d| !matches!(d, Ok(d) if d.value.is_null()));
    out
}

/// The text between two document markers, ending in a newline.
#[derive(Default)]
struct Chunk {
    text: String,
    lines_before: u64,
    has_directive: bool,
    has_content: bool,
}

/// What follows `marker` on the line, if the line starts with it.
fn after_marker<'a>(line: &'a str, marker: &str) -> Option<&'a str> {
    line.strip_prefix(marker).filter(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']))
}

fn is_blank(text: &str) -> bool {
    // A lone carriage return also ends a comment.
    text.split('\r').map(str::trim_start).all(|part| part.is_empty() || part.starts_with('#'))
}

fn split(text: &str) -> impl Iterator<Item = Chunk> {
    let mut lines = (0u64..).zip(text.split_inclusive('\n')).peekable();
    std::iter::from_fn(move || {
        let mut chunk = Chunk { lines_before: lines.peek()?.0, ..Chunk::default() };
        while let Some(&(number, raw)) = lines.peek() {
            // Concatenated files leave a byte order mark on either side of the marker.
            let bare = raw.trim_start_matches(BOM);
            let start = after_marker(bare, "---");
            if start.is_some() && chunk.has_content {
                break;
            }
            lines.next();
            let line = if chunk.has_content { raw } else { bare };
            if after_marker(line, "...").is_some_and(is_blank) {
                break;
            }
            if !chunk.has_content && !chunk.has_directive && is_blank(start.unwrap_or(line)) {
                chunk.lines_before = number + 1;
                continue;
            }
            if !chunk.has_content && line.starts_with('%') {
                chunk.has_directive = true;
            } else if !is_blank(line) {
                chunk.has_content = true;
            }
            chunk.text.push_str(line);
        }
        if !chunk.text.ends_with('\n') {
            chunk.text.push('\n');
        }
        Some(chunk)
    })
}
