//! A scenario as the TOML that it was read from, which replay and shrink edit and write again.

use std::{fmt::Write, path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::Scenario;
use crate::{Error, Result, topology::Topology};

/// These keys are written first, in this order.
const LEADING_KEYS: [&str; 12] =
    ["name", "description", "http", "preset", "kind", "service", "node", "nodes", "groups", "pod", "pods", "directory"];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Document(pub Table);

impl Document {
    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.0.insert(key.to_owned(), value.into());
    }

    /// Sets a field of `[expect]`.
    pub fn expect(&mut self, key: &str, value: impl Into<Value>) {
        if let Some(expect) = self.0.entry("expect").or_insert_with(|| Table::new().into()).as_table_mut() {
            expect.insert(key.to_owned(), value.into());
        }
    }

    /// Validates a document that the user did not write, so errors name no line. It needs no faults.
    pub fn generated(&self, topology: &Topology) -> Result<Scenario> {
        const NAME: &str = "the derived scenario";
        let mut document = self.clone();
        document.0.retain(|_, value| value.as_array().is_none_or(|items| !items.is_empty()));
        let mut scenario = match Scenario::parse_tables(&document.to_toml(), &PathBuf::from(NAME), topology) {
            Err(Error::Format { why, .. }) => return Err(Error::Format { what: NAME.to_owned(), why }),
            other => other?,
        };
        scenario.faults.iter_mut().for_each(|fault| NAME.clone_into(&mut fault.origin));
        Ok(scenario)
    }

    /// The `[[key]]` tables.
    pub fn tables(&self, key: &str) -> impl Iterator<Item = &Table> {
        self.0.get(key).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_table)
    }

    /// Validates the document as a scenario file called `name`.
    pub fn scenario(&self, name: &str, topology: &Topology) -> Result<Scenario> {
        Scenario::parse(&self.to_toml(), &PathBuf::from(name), topology)
    }

    /// Plain keys, then checks, faults and expectations, as in the shipped examples.
    pub fn to_toml(&self) -> String {
        let is_list_of_tables = |value: &Value| {
            value.as_array().is_some_and(|items| !items.is_empty() && items.iter().all(Value::is_table))
        };
        let (lists, others): (Vec<_>, Vec<_>) = self.0.iter().partition(|(_, value)| is_list_of_tables(value));
        let (tables, plain): (Vec<_>, Vec<_>) = others.into_iter().partition(|(_, value)| value.is_table());
        let mut text = String::new();
        write_keys(&mut text, plain);
        for (name, _) in lists {
            for table in self.tables(name) {
                let _ = writeln!(text, "\n[[{}]]", key(name));
                write_keys(&mut text, table.iter().collect());
            }
        }
        for (name, table) in tables {
            let _ = writeln!(text, "\n[{}]", key(name));
            write_keys(&mut text, table.as_table().into_iter().flatten().collect());
        }
        text
    }
}

/// A duration as a scenario file writes it, to the millisecond.
pub fn duration_value(duration: Duration) -> Value {
    let milliseconds = (duration.as_micros() + 500) / 1000;
    Value::String(format!("{}s", milliseconds as f64 / 1000.0))
}

/// Every string in a value, at any depth.
pub fn strings(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => vec![text.as_str()],
        Value::Array(items) => items.iter().flat_map(strings).collect(),
        Value::Table(table) => table.values().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}

fn write_keys(text: &mut String, mut entries: Vec<(&String, &Value)>) {
    let rank = |name: &str| LEADING_KEYS.iter().position(|leading| *leading == name).unwrap_or(LEADING_KEYS.len());
    entries.sort_by_key(|(name, _)| rank(name));
    for (name, value) in entries {
        let _ = writeln!(text, "{} = {}", key(name), inline(value));
    }
}

fn key(name: &str) -> String {
    let is_bare = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    if is_bare { name.to_owned() } else { quoted(name) }
}

/// JSON's escapes are valid in TOML, which also forbids a literal DEL.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string().replace('\u{7f}', "\\u007f")
}

fn inline(value: &Value) -> String {
    match value {
        Value::String(text) => quoted(text),
        Value::Integer(number) => number.to_string(),
        Value::Float(number) => format!("{number:?}"),
        Value::Boolean(flag) => flag.to_string(),
        Value::Datetime(time) => time.to_string(),
        Value::Array(items) => format!("[{}]", items.iter().map(inline).collect::<Vec<_>>().join(", ")),
        Value::Table(table) => {
            let entry = |(name, value): (&String, &Value)| format!("{} = {}", key(name), inline(value));
            format!("{{ {} }}", table.iter().map(entry).collect::<Vec<_>>().join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_document_survives_json_and_toml() {
        let text = r#"
            description = "quotes \" \\ \u001b \u007f é\n[[fault]]"
            manifests = []
            seed = 7
            [expect]
            min_success = 99.0
            [[check]]
            headers = { "X.Y z" = "1", empty = {} }
            [[fault]]
            duration = "1s"
            node = { command = ["sh", "-c", "echo 'n1'"] }
            kind = "kill"
            [[fault]]
            groups = [["n1"], ["n2", "n3"]]
            one_way = true
        "#;
        let document = Document(toml::from_str(text).unwrap());
        let stored: Document = serde_json::from_str(&serde_json::to_string(&document).unwrap()).unwrap();
        let written = stored.to_toml();
        assert_eq!(Document(toml::from_str(&written).unwrap()), document, "{written}");
        assert!(written.contains("\n[[fault]]\nkind = \"kill\"\nnode = { command"), "{written}");
    }

    #[test]
    fn durations_are_written_to_the_millisecond() {
        for (micros, text) in [(4_000_000, "4s"), (49_999, "0.05s"), (3_217_400, "3.217s"), (0, "0s")] {
            assert_eq!(duration_value(Duration::from_micros(micros)).as_str(), Some(text));
        }
    }
}
