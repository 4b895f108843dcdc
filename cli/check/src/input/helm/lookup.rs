//! Finds calls of `lookup`, which reads the cluster during an installation and returns nothing in `helm template`.

use std::path::PathBuf;

use trellis_cli_core::manifest::read_file;

use super::library::entries;
use crate::input::tools::BuildError;
use crate::input::{MAX_ENTRIES, Reader};

fn calls_lookup(template: &str) -> bool {
    let actions = template.split("{{").skip(1).filter_map(|rest| rest.split("}}").next());
    let code = actions.filter(|action| !action.trim_start_matches(['-', ' ']).starts_with("/*"));
    code.flat_map(|action| action.split(|c: char| c.is_whitespace() || "(|=".contains(c))).any(|word| word == "lookup")
}

impl Reader<'_> {
    /// Searches these chart folders and archives with their subcharts, and the values, which a chart can pass to `tpl`.
    pub(super) fn uses_lookup(&mut self, charts: &[PathBuf], values: &[String]) -> Result<bool, BuildError> {
        let mut pending = charts.to_vec();
        for _ in 0..MAX_ENTRIES {
            let Some(path) = pending.pop() else { return Ok(values.iter().any(|text| calls_lookup(text))) };
            if path.join(super::CHART_FILE).is_file() {
                pending.extend(["templates", "charts", "values.yaml"].map(|name| path.join(name)));
            } else if path.is_file() {
                let text = if path.extension().is_some_and(|extension| extension == "tgz") {
                    self.tools.unpack(&path)?
                } else {
                    read_file(&path).map_err(|_| BuildError::Unreadable(path.display().to_string()))?.text
                };
                self.inputs.budget.charge_text(&path.display().to_string(), text.len()).ok_or(BuildError::Budget)?;
                if calls_lookup(&text) {
                    return Ok(true);
                }
            } else {
                pending.extend(entries(&path));
            }
        }
        Err(BuildError::Budget)
    }
}
