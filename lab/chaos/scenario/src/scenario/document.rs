//! A scenario as the TOML that it was read from, which replay and shrink edit and write again.

use std::{path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize, Serializer};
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
        // Every table can be written.
        toml::to_string(&Ordered(&self.0.clone().into())).unwrap_or_default()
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

/// As in `{ kind = "kill", node = "n1" }`.
pub fn inline(table: &Table) -> String {
    let mut text = String::new();
    // Every table can be written.
    let _ = Ordered(&table.clone().into()).serialize(toml::ser::ValueSerializer::new(&mut text));
    text
}

/// Serializes each table with its [`LEADING_KEYS`] first and its subtables last.
struct Ordered<'a>(&'a Value);

impl Serialize for Ordered<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let rank = |name: &str| LEADING_KEYS.iter().position(|leading| *leading == name).unwrap_or(LEADING_KEYS.len());
        match self.0 {
            Value::Array(items) => serializer.collect_seq(items.iter().map(Ordered)),
            Value::Table(table) => {
                let mut entries = Vec::from_iter(table);
                entries.sort_by_key(|(name, value)| (value.is_table(), rank(name)));
                serializer.collect_map(entries.into_iter().map(|(name, value)| (name, Ordered(value))))
            }
            other => other.serialize(serializer),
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
        assert!(written.contains("\n[[fault]]\nkind = \"kill\"\nduration = \"1s\"\n"), "{written}");
        let fault = inline(document.tables("fault").next().unwrap());
        assert!(fault.starts_with(r#"{ kind = "kill", duration = "1s", node = { command"#), "{fault}");
    }

    #[test]
    fn durations_are_written_to_the_millisecond() {
        for (micros, text) in [(4_000_000, "4s"), (49_999, "0.05s"), (3_217_400, "3.217s"), (0, "0s")] {
            assert_eq!(duration_value(Duration::from_micros(micros)).as_str(), Some(text));
        }
    }
}
