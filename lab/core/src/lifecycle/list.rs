//! `trellis-lab list`. It asks no API server, so it answers at once.

use std::path::Path;

use serde::Serialize;

use super::snapshot;
use crate::{
    Result,
    backend::{ChaosBackend, Namespaces, Power},
    base::layout::{Layout, Made},
    machines::nodes_with,
};

/// The state of a whole lab.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum State {
    /// At least one node is on or paused.
    Running,
    /// All nodes are off.
    Stopped,
    /// `up` or `down` has not finished, or has failed.
    Incomplete,
    /// Its files cannot be read.
    Damaged,
}

/// A row of `list`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
#[allow(missing_docs)]
pub struct Summary {
    pub name: String,
    pub state: State,
    pub nodes: usize,
    /// Those that are on and not paused.
    pub nodes_running: usize,
    pub control_planes: usize,
    pub snapshots: usize,
    /// Absent for bare nodes.
    pub context: Option<String>,
}

/// All namespace labs of this machine. `exe` is this program.
pub fn all(exe: &Path) -> Result<Vec<Summary>> {
    let summaries = Layout::all()?.into_iter().map(|name| {
        let is_whole = matches!(Layout::of(&name).made(), Ok(Made::Whole));
        let summary = Namespaces::open(&name, exe.to_owned()).and_then(|lab| summarize(&lab));
        let summary = summary.unwrap_or(Summary {
            name,
            state: State::Damaged,
            nodes: 0,
            nodes_running: 0,
            control_planes: 0,
            snapshots: 0,
            context: None,
        });
        if is_whole { summary } else { Summary { state: State::Incomplete, ..summary } }
    });
    Ok(summaries.collect())
}

/// One lab of either backend.
pub fn summarize(lab: &dyn ChaosBackend) -> Result<Summary> {
    let (topology, layout) = (lab.topology(), lab.lab_layout());
    let is_stopped = nodes_with(lab, Power::Off)?.len() == topology.nodes.len();
    Ok(Summary {
        name: topology.name.clone(),
        state: if is_stopped { State::Stopped } else { State::Running },
        nodes: topology.nodes.len(),
        nodes_running: nodes_with(lab, Power::On)?.len(),
        control_planes: topology.control_planes().count(),
        snapshots: snapshot::names(layout).len(),
        context: layout.contexts().exists().then(|| lab.context()),
    })
}
