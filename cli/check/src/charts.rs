//! Helm charts that the input installs. One that is not rendered never passes.

use serde_json::Value;

use crate::report::{Reason, Skipped};

/// How much of a chart was examined, and why not all of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    Complete,
    Partial(String),
    Unrendered(String),
}

#[derive(Debug)]
pub(crate) struct Chart {
    pub name: String,
    /// Each set of values that is known.
    pub values: Vec<Value>,
    pub coverage: Coverage,
}

/// The elements of an array; none for any other value.
pub(crate) fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl Chart {
    /// The dependencies in its `Chart.yaml`, or else the chart itself, with their parts of its `values.yaml`.
    pub(crate) fn or_dependencies(self, content: &Value, mut values: Value) -> Vec<Self> {
        let dependency = |entry: &Value| {
            let name = entry["name"].as_str()?;
            let own = values.get_mut(entry["alias"].as_str().unwrap_or(name)).map(Value::take);
            Some(Self { name: name.to_owned(), values: own.into_iter().collect(), coverage: self.coverage.clone() })
        };
        let charts: Vec<Self> = elements(&content["dependencies"]).filter_map(dependency).collect();
        if charts.is_empty() { vec![Self { values: vec![values], ..self }] } else { charts }
    }

    /// Its entry in the list of what was not checked.
    pub fn skipped(&self, origin: &str) -> Option<Skipped> {
        let (Coverage::Partial(why) | Coverage::Unrendered(why)) = &self.coverage else { return None };
        Some(Skipped { cause: Some(why.clone()), ..Skipped::new(origin, Reason::Chart, self.name.clone()) })
    }
}
