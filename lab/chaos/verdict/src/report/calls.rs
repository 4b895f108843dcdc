//! Draws the call graph: a box for each workload, and an arc from each caller to its callee.

use serde::Serialize;

use super::{
    escape,
    html::{cells, table},
};
use crate::{objects::Workload, outcome::Status};

const BOX_WIDTH: usize = 340;
const ROW_HEIGHT: usize = 48;

impl Edge {
    pub(super) fn name(&self) -> String {
        self.caller.as_ref().map_or(self.callee.to_string(), |caller| format!("{caller} -> {}", self.callee))
    }

    /// The status also names the color.
    fn mark(&self) -> (&'static str, Status) {
        match self.status {
            Coverage::Passed => ("passed", Status::Passed),
            Coverage::Failed => ("failed", Status::Failed),
            Coverage::NotTested => ("not tested", Status::NotRun),
            Coverage::Accepted => ("accepted", Status::NotRun),
        }
    }

    pub(super) fn line(&self) -> String {
        let advice = self.advice.as_ref().map(|advice| format!(": {advice}")).unwrap_or_default();
        format!("{:<12}{}{advice}", self.mark().0, self.name())
    }
}

pub(super) fn render(edges: &[Edge]) -> String {
    if edges.is_empty() {
        return String::new();
    }
    let mut workloads = Vec::from_iter(edges.iter().flat_map(|edge| edge.caller.iter().chain([&edge.callee])));
    workloads.sort_by_key(|one| (edges.iter().filter(|edge| edge.callee == **one).count(), *one));
    workloads.dedup();
    let top = |workload: &Workload| 1 + ROW_HEIGHT * workloads.iter().take_while(|one| **one != workload).count();
    let mut shapes = String::new();
    for workload in &workloads {
        let (y, name) = (top(workload), escape(&format!("{:.50}", workload.to_string())));
        shapes += &format!(
            r#"<rect x="1" y="{y}" width="{BOX_WIDTH}" height="32"/><text x="10" y="{}">{name}</text>"#,
            y + 20
        );
    }
    for edge in edges {
        let Some(caller) = &edge.caller else { continue };
        let (from, to, (_, class)) = (top(caller) + 23, top(&edge.callee) + 9, edge.mark());
        let (x, bend) = (BOX_WIDTH + 2, BOX_WIDTH + 40 + from.abs_diff(to));
        let arrow = format!("M{x} {from}C{bend} {from} {bend} {to} {x} {to}m8 -5l-8 5l8 5");
        shapes += &format!(r#"<path class="{class:?}" d="{arrow}"><title>{}</title></path>"#, escape(&edge.line()));
    }
    let rows = edges.iter().map(|edge| {
        let (word, class) = edge.mark();
        format!(r#"<td class="{class:?}">{word}</td>{}"#, cells(&[&edge.name(), edge.advice.as_deref().unwrap_or("")]))
    });
    let (height, table) = (ROW_HEIGHT * workloads.len(), table("calls", &["Result", "Call", "Advice"], rows));
    let width = BOX_WIDTH + 40 + height;
    format!(
        r#"<h2>Calls</h2><div class="table"><svg class="cycle" width="{width}" height="{height}">{shapes}</svg></div>{table}"#
    )
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Coverage {
    Passed,
    Failed,
    NotTested,
    /// Not tested, which the user has accepted.
    Accepted,
}

#[derive(Debug, Serialize)]
pub struct Edge {
    /// `None` for a workload that nothing reached.
    pub caller: Option<Workload>,
    pub callee: Workload,
    pub status: Coverage,
    /// Why it was not tested, and how to test it.
    pub advice: Option<String>,
}
