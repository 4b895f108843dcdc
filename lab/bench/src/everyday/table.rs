//! The types of `table.yaml`.

use serde::Deserialize;
use trellis_model::yaml::Reader;

use crate::{Error, Result};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Table {
    pub setup: String,
    pub sequences: Vec<Sequence>,
}

/// Rows that build on each other.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Sequence {
    pub name: String,
    /// The client on both systems, instead of `trellis` and kubectl.
    pub program: Option<String>,
    pub sizes: Vec<Size>,
    pub setup: String,
    pub rows: Vec<Row>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Size {
    /// `N` in the commands.
    pub count: usize,
    pub label: String,
    pub rounds: usize,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Row {
    name: String,
    pub run: String,
    pub then: String,
}

impl Table {
    pub(super) fn read() -> Result<Self> {
        let document = Reader::default().document(include_str!("table.yaml"));
        let document = document.map_err(|error| Error::format("table.yaml", error))?;
        serde_json::from_value(document.value).map_err(|error| Error::format("table.yaml", error))
    }
}

impl Row {
    pub(super) fn name(&self, size: &Size) -> String {
        self.name.replace("{}", &size.label)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Table;

    #[test]
    fn every_row_has_its_own_name_and_a_check() {
        let mut names = BTreeSet::new();
        for sequence in Table::read().expect("the table").sequences {
            for row in &sequence.rows {
                for size in &sequence.sizes {
                    let name = row.name(size);
                    assert!(!row.then.is_empty(), "{name}");
                    assert!(names.insert(name.clone()), "{name}");
                }
            }
        }
        assert!(names.contains("cp, 300 MiB out"));
    }
}
