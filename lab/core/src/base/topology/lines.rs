//! The line of each field of a topology file, by a path such as `nodes[1].memory`.

use std::collections::BTreeMap;

use libyaml_safer::{EventData, Parser};
use toml::de::{DeTable, DeValue};

use crate::base::text_file::LineIndex;

/// Longer paths belong to no field.
const MAX_PATH_BYTES: usize = 512;

#[derive(Default)]
pub(super) struct Lines(BTreeMap<String, u64>);

enum Collection {
    Mapping { key: Option<String> },
    Sequence { length: usize },
}

pub(super) fn child(parent: &str, key: &str) -> String {
    if parent.is_empty() { key.to_owned() } else { format!("{parent}.{key}") }
}

impl Lines {
    /// The field's line, or else that of the closest field around it.
    pub fn find(&self, field: &str) -> Option<u64> {
        // Comparing every prefix of a long key would take quadratic time.
        let longest = &field[..field.floor_char_boundary(MAX_PATH_BYTES)];
        let prefixes = std::iter::successors(Some(longest), |path| Some(path.rsplit_once(['.', '['])?.0));
        std::iter::once(field).chain(prefixes).find_map(|path| self.0.get(path).copied())
    }

    pub(crate) fn of_toml(text: &str) -> Self {
        let index = LineIndex::new(text);
        let mut lines = Self::default();
        let Ok(root) = DeTable::parse(text) else { return lines };
        let mut pending: Vec<_> =
            root.get_ref().iter().map(|(key, value)| (key.get_ref().to_string(), value)).collect();
        while let Some((path, value)) = pending.pop() {
            match value.get_ref() {
                _ if path.len() > MAX_PATH_BYTES => {}
                DeValue::Table(table) => {
                    pending.extend(table.iter().map(|(key, value)| (child(&path, key.get_ref()), value)))
                }
                DeValue::Array(items) => {
                    pending.extend(items.iter().enumerate().map(|(i, item)| (format!("{path}[{i}]"), item)))
                }
                _ => {}
            }
            lines.0.insert(path, index.line(value.span().start));
        }
        lines
    }

    pub(crate) fn of_yaml(text: &str) -> Self {
        // libyaml-safer panics on some tags, and on a block scalar without a final newline.
        let text = text.replace('!', "_") + "\n";
        let mut parser = Parser::new();
        parser.set_input(text.as_bytes());
        let mut lines = Self::default();
        let mut open: Vec<(String, Collection)> = Vec::new();
        while let Ok(event) = parser.parse() {
            let (scalar, collection) = match event.data {
                EventData::StreamEnd => break,
                EventData::Scalar { value, .. } | EventData::Alias { anchor: value } => (value, None),
                EventData::MappingStart { .. } => (String::new(), Some(Collection::Mapping { key: None })),
                EventData::SequenceStart { .. } => (String::new(), Some(Collection::Sequence { length: 0 })),
                EventData::MappingEnd | EventData::SequenceEnd => {
                    open.pop();
                    continue;
                }
                _ => continue,
            };
            let path = match open.last_mut() {
                None => String::new(),
                Some((parent, _)) if parent.len() > MAX_PATH_BYTES => break,
                // Keys and values alternate.
                Some((parent, Collection::Mapping { key })) => match key.take() {
                    Some(key) => child(parent, &key),
                    None => child(parent, key.insert(scalar)),
                },
                Some((parent, Collection::Sequence { length })) => {
                    *length += 1;
                    format!("{parent}[{}]", *length - 1)
                }
            };
            lines.0.entry(path.clone()).or_insert(event.start_mark.line + 1);
            open.extend(collection.map(|collection| (path, collection)));
        }
        lines
    }
}
