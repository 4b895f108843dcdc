//! Each node's power and network faults, whichever program injected them.

use std::path::PathBuf;

use serde::Serialize;
use trellis_lab_core::{
    Result,
    backend::{ChaosBackend, Power},
    base::power_cut::PowerCut,
    faults::state::Wires,
};

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LabState {
    pub nodes: Vec<NodeState>,
    /// The directories of the nodes that are the host's, and outlast a wipe.
    pub shared_paths: Vec<PathBuf>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeState {
    pub name: String,
    pub control_plane: bool,
    pub power: Power,
    pub wiped: bool,
    /// The group that `partition` put it in.
    pub group: Option<usize>,
    /// A few words for each network fault.
    pub faults: Vec<String>,
}

/// A node that is being killed or wiped keeps its `last` state, because the steps of that would read as other faults.
pub(super) fn read(lab: &dyn ChaosBackend, last: &LabState) -> Result<LabState> {
    let topology = lab.topology();
    let wires = Wires::load(&lab.lab_layout().root.join("wires.json"))?;
    let mut nodes = Vec::new();
    for node in &topology.nodes {
        let port = topology.port(&node.name)?;
        let group = wires.group_of(port);
        let is_being_cut = || PowerCut::is_under_way(&lab.lab_layout().root, &node.name);
        let was_being_cut = is_being_cut();
        let now = (lab.power(&node.name)?, lab.is_wiped(&node.name)?);
        let (power, wiped) = match last.nodes.iter().find(|old| old.name == node.name) {
            Some(old) if was_being_cut || is_being_cut() => (old.power, old.wiped),
            _ => now,
        };
        nodes.push(NodeState {
            name: node.name.clone(),
            control_plane: node.is_control_plane(),
            power,
            wiped,
            group,
            faults: describe(&wires, port, group),
        });
    }
    Ok(LabState { nodes, shared_paths: topology.mounts.iter().map(|mount| mount.node.clone()).collect() })
}

fn describe(wires: &Wires, port: usize, group: Option<usize>) -> Vec<String> {
    let mut faults = Vec::new();
    faults.extend(group.map(|group| match wires.groups.len() {
        1 => "partitioned".to_owned(),
        _ => format!("partition {}", group + 1),
    }));
    if wires.one_way.iter().any(|(from, _)| *from == port) {
        faults.push("one-way partition".to_owned());
    }
    faults.extend(wires.loss.get(&port).map(|share| format!("{}% loss", f64::from(*share) / 100.0)));
    faults.extend(wires.delay_millis.get(&port).map(|millis| format!("{millis} ms delay")));
    faults
}
