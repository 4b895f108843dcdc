//! Each node's power and network faults, whichever program injected them.

use serde::Serialize;
use trellis_lab_core::{
    Result,
    backend::{ChaosBackend, Power},
    faults::state::Wires,
};

#[derive(Debug, Serialize)]
pub(super) struct LabState {
    pub nodes: Vec<NodeState>,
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

pub(super) fn read(lab: &dyn ChaosBackend) -> Result<LabState> {
    let topology = lab.topology();
    let wires = Wires::load(&lab.lab_layout().root.join("wires.json"))?;
    let mut nodes = Vec::new();
    for node in &topology.nodes {
        let port = topology.port(&node.name)?;
        let group = wires.group_of(port);
        nodes.push(NodeState {
            name: node.name.clone(),
            control_plane: node.is_control_plane(),
            power: lab.power(&node.name)?,
            wiped: lab.is_wiped(&node.name)?,
            group,
            faults: describe(&wires, port, group),
        });
    }
    Ok(LabState { nodes })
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
