//! The parser of manifests, with the limits that all files, kustomizations and charts of one command share.

use serde_json::Value;
use trellis_model::yaml::{self, Document, Reader};

use crate::error::CliError;

const MAX_ALIAS_BYTES: usize = 128 << 20;
const MAX_TEXT_BYTES: usize = 1 << 30;
const MAX_MEMORY_BYTES: usize = 1 << 30;
/// Approximate memory of a parsed value, without its text.
const VALUE_BYTES: usize = 160;
/// That of a document, or of a mapping in a list, which may be decoded into a struct as large as a container.
const STRUCT_BYTES: usize = 1024;

/// The limit that an input has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum Exceeded {
    #[error("aliases expand to more than {} MiB in total", MAX_ALIAS_BYTES >> 20)]
    Aliases,
    #[error("the input has more than {} MiB of text", MAX_TEXT_BYTES >> 20)]
    Text,
    #[error("the input needs more than {} MiB of memory", MAX_MEMORY_BYTES >> 20)]
    Memory,
}

/// Once a limit is exceeded, every further request fails.
#[derive(Debug, Default)]
pub struct Budget {
    alias_bytes: usize,
    text_bytes: usize,
    memory_bytes: usize,
    /// The input that exceeded a limit.
    pub exceeded: Option<(String, Exceeded)>,
}

impl Budget {
    fn require(&mut self, holds: bool, origin: &str, limit: Exceeded) -> Option<()> {
        if !holds {
            self.exceeded.get_or_insert_with(|| (origin.to_owned(), limit));
        }
        self.exceeded.is_none().then_some(())
    }

    /// Fails if a limit was exceeded.
    pub fn check(&self) -> Result<(), CliError> {
        match &self.exceeded {
            Some((origin, limit)) => Err(CliError::Local(format!("{origin}: {limit}"))),
            None => Ok(()),
        }
    }

    /// Accounts for text that was read.
    pub fn charge_text(&mut self, origin: &str, bytes: usize) -> Option<()> {
        self.text_bytes = self.text_bytes.saturating_add(bytes);
        self.require(self.text_bytes <= MAX_TEXT_BYTES, origin, Exceeded::Text)
    }

    /// Accounts for a value that stays in memory.
    pub fn keep(&mut self, origin: &str, value: &Value) -> Option<()> {
        self.memory_bytes += STRUCT_BYTES + origin.len() + memory_of(value);
        self.require(self.memory_bytes <= MAX_MEMORY_BYTES, origin, Exceeded::Memory)
    }

    /// Parses each document independently. A text that would exceed the memory limit is refused unparsed.
    pub fn parse(&mut self, origin: &str, text: &str) -> Option<Vec<Result<Document, yaml::Error>>> {
        self.charge_text(origin, text.len())?;
        let needed = text.len() + most_values(text) * VALUE_BYTES;
        self.require(self.memory_bytes + needed <= MAX_MEMORY_BYTES, origin, Exceeded::Memory)?;
        let reader = Reader::default().max_alias_bytes(MAX_ALIAS_BYTES);
        let documents = reader.documents_counting(text, &mut self.alias_bytes);
        self.require(self.alias_bytes <= MAX_ALIAS_BYTES, origin, Exceeded::Aliases)?;
        Some(documents)
    }

    /// Parses and keeps every document. `None` if one is invalid.
    pub fn values(&mut self, origin: &str, text: &str) -> Option<Vec<Value>> {
        let mut values = Vec::new();
        for document in self.parse(origin, text)? {
            let value = document.ok()?.value;
            self.keep(origin, &value)?;
            values.push(value);
        }
        Some(values)
    }
}

/// An upper estimate: every value follows one of these indicators.
fn most_values(text: &str) -> usize {
    let starts_value = |pair: &&[u8]| match pair[0] {
        b',' | b':' | b'[' | b'{' => true,
        b'-' | b'?' => pair[1].is_ascii_whitespace(),
        _ => false,
    };
    text.as_bytes().windows(2).filter(starts_value).count()
}

fn memory_of(value: &Value) -> usize {
    let of_item = |item: &Value| memory_of(item) + if item.is_object() || item.is_null() { STRUCT_BYTES } else { 0 };
    let contents = match value {
        Value::String(text) => 2 * text.len(),
        Value::Array(items) => items.iter().map(of_item).sum(),
        Value::Object(fields) => fields.iter().map(|(key, item)| key.len() + memory_of(item)).sum(),
        _ => 0,
    };
    VALUE_BYTES + contents
}
