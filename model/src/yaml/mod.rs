//! The YAML reader of manifests, request bodies and lab topologies. It also reads concatenated JSON.
//!
//! It follows kubectl and kube-apiserver, which use a port of libyaml with YAML 1.1 scalars: unquoted `yes` and `off`
//! are booleans and `0644` is octal. A file is split at `---` before parsing, so one broken document does not affect
//! the others.

mod build;
pub mod compose;
mod json;
mod scalar;
#[cfg(test)]
mod tests;

use std::fmt;

use serde_json::Value;

use crate::message::shorten;
pub(crate) use scalar::float;

const BOM: char = '\u{feff}';

/// Why a document cannot be read, with its line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// One non-empty document.
#[derive(Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Document {
    /// Its content.
    pub value: Value,
    /// Keys that occur twice in a mapping. The last value counts.
    pub duplicates: Vec<DuplicateKey>,
}

/// The second occurrence of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DuplicateKey {
    /// The key.
    pub key: String,
    /// Its line and column, from 1. JSON has none.
    pub position: Option<(u64, u64)>,
}

impl fmt::Display for DuplicateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((line, column)) = self.position {
            write!(f, "line {line}, column {column}: ")?;
        }
        write!(f, "duplicate key {:?}; the last value is used", shorten(&self.key))
    }
}

/// Settings for reading.
#[derive(Clone, Copy, Debug)]
pub struct Reader {
    max_alias_bytes: usize,
    text_keys: &'static [&'static str],
}

impl Default for Reader {
    fn default() -> Self {
        Self { max_alias_bytes: 128 << 20, text_keys: &[] }
    }
}

impl Reader {
    /// Limits the memory that the anchors and aliases of one text may copy. The default is 128 MiB.
    #[must_use]
    pub fn max_alias_bytes(self, max_alias_bytes: usize) -> Self {
        Self { max_alias_bytes, ..self }
    }

    /// Reads unquoted numbers and booleans as strings anywhere below these keys.
    #[must_use]
    pub fn text_keys(self, text_keys: &'static [&'static str]) -> Self {
        Self { text_keys, ..self }
    }

    /// Parses each document independently, in time linear in the text. Empty documents are skipped.
    pub fn documents(self, text: &str) -> Vec<Result<Document, Error>> {
        self.documents_counting(text, &mut 0)
    }

    /// Like [`Self::documents`], for several texts that share one limit on aliases. `copied` has the bytes that aliases
    /// have copied so far.
    pub fn documents_counting(self, text: &str, copied: &mut usize) -> Vec<Result<Document, Error>> {
        let mut out = Vec::new();
        for chunk in split(text) {
            match json::stream(&chunk.text) {
                Some(documents) => out.extend(documents.into_iter().map(Ok)),
                None => {
                    let documents = build::documents(&chunk.text, chunk.lines_before, self, copied);
                    out.extend(documents.into_iter().map(|document| document.map_err(|why| Error(shorten(why)))));
                }
            }
        }
        out.retain(|d| !matches!(d, Ok(d) if d.value.is_null()));
        out
    }

    /// Parses a text with at most one document. An empty text gives null.
    pub fn document(self, text: &str) -> Result<Document, Error> {
        let mut all = self.documents(text).into_iter();
        let first = all.next().transpose()?.unwrap_or_default();
        match all.next() {
            None => Ok(first),
            Some(_) => Err(Error("expected one document, but found several".to_owned())),
        }
    }
}

/// Whether this text, written without quotes, is read as a string.
pub fn is_plain_string(text: &str) -> bool {
    scalar::plain(text).is_ok_and(|value| value.is_string())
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
