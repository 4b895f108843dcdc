//! The faults that are in effect, whichever program injected them.

use std::{collections::BTreeMap, fmt, fs};

use serde::Serialize;

use crate::{
    Result,
    backend::Power,
    base::{layout::Layout, topology::Topology},
    faults::state::Wires,
    lifecycle::status::NodeStatus,
    node::devices,
};

/// One fault, as `trellis-lab status` shows it.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "`Display` describes each variant")]
pub enum ActiveFault {
    PowerOff { node: String },
    Pause { node: String },
    StoppedDaemon { node: String, daemon: String },
    UnhealthyDevice { node: String, device: String },
    Partition { groups: Vec<Vec<String>> },
    CutLink { from: String, to: String, both_ways: bool },
    Loss { node: String, percent: f64 },
    Delay { node: String, millis: u32 },
}

impl ActiveFault {
    /// The arguments with which `trellis-lab` ends it. Only a chaos test heals a device.
    pub(crate) fn remedy(&self) -> Option<String> {
        match self {
            Self::PowerOff { node } => Some(format!("start {node}")),
            Self::Pause { node } => Some(format!("resume {node}")),
            Self::StoppedDaemon { node, daemon } => Some(format!("daemon start {node} {daemon}")),
            Self::UnhealthyDevice { .. } => None,
            Self::Partition { .. } | Self::CutLink { .. } | Self::Loss { .. } | Self::Delay { .. } => {
                Some("heal".to_owned())
            }
        }
    }
}

impl fmt::Display for ActiveFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PowerOff { node } => write!(f, "{node} has no power"),
            Self::Pause { node } => write!(f, "{node} is paused"),
            Self::StoppedDaemon { node, daemon } => write!(f, "{daemon} of {node} is stopped"),
            Self::UnhealthyDevice { node, device } => write!(f, "device {device} of {node} is unhealthy"),
            Self::Partition { groups } => {
                let groups: Vec<String> = groups.iter().map(|group| group.join(",")).collect();
                write!(f, "partition {}", groups.join(" / "))
            }
            Self::CutLink { from, to, both_ways: true } => write!(f, "packets between {from} and {to} are dropped"),
            Self::CutLink { from, to, both_ways: false } => write!(f, "packets from {from} to {to} are dropped"),
            Self::Loss { node, percent } => write!(f, "{node} loses {percent}% of its packets"),
            Self::Delay { node, millis } => write!(f, "packets of {node} are delayed by {millis} ms"),
        }
    }
}

/// The faults of the nodes, and then those of the network. A lab whose nodes are all off is stopped, and has none.
pub(crate) fn collect(topology: &Topology, layout: &Layout, nodes: &[NodeStatus]) -> Result<Vec<ActiveFault>> {
    if nodes.iter().all(|node| node.power == Power::Off) {
        return Ok(Vec::new());
    }
    let mut faults = Vec::new();
    let mut names = BTreeMap::new();
    for node in nodes {
        faults.extend(of_node(node, layout));
        names.insert(topology.port(&node.name)?, node.name.clone());
    }
    let wires = Wires::load(&layout.root.join("wires.json"))?;
    faults.extend(of_network(&wires, &names));
    Ok(faults)
}

fn of_node(status: &NodeStatus, layout: &Layout) -> Vec<ActiveFault> {
    let node = || status.name.clone();
    let mut faults = match status.power {
        Power::Off => vec![ActiveFault::PowerOff { node: node() }],
        Power::Paused => vec![ActiveFault::Pause { node: node() }],
        Power::On => Vec::new(),
    };
    for daemon in status.daemons.iter().filter(|daemon| !daemon.wanted && daemon.pid.is_none()) {
        faults.push(ActiveFault::StoppedDaemon { node: node(), daemon: daemon.name.clone() });
    }
    let markers = fs::read_dir(devices::unhealthy_dir(&layout.node(&status.name)));
    for marker in markers.into_iter().flatten().flatten() {
        let device = marker.file_name().to_string_lossy().escape_debug().to_string();
        faults.push(ActiveFault::UnhealthyDevice { node: node(), device });
    }
    faults
}

/// `names` has the node on each port.
fn of_network(wires: &Wires, names: &BTreeMap<usize, String>) -> Vec<ActiveFault> {
    let mut faults = Vec::new();
    // The nodes that are in no group form the last one.
    let mut groups = BTreeMap::<usize, Vec<String>>::new();
    for (port, name) in names {
        groups.entry(wires.group_of(*port).unwrap_or(usize::MAX)).or_default().push(name.clone());
    }
    if groups.len() > 1 {
        faults.push(ActiveFault::Partition { groups: groups.into_values().collect() });
    }
    for &(from, to) in &wires.one_way {
        let both_ways = wires.one_way.contains(&(to, from));
        if both_ways && from > to {
            continue;
        }
        if let (Some(from), Some(to)) = (names.get(&from), names.get(&to)) {
            faults.push(ActiveFault::CutLink { from: from.clone(), to: to.clone(), both_ways });
        }
    }
    for (port, node) in names {
        if let Some(&share) = wires.loss.get(port) {
            faults.push(ActiveFault::Loss { node: node.clone(), percent: f64::from(share) / 100.0 });
        }
        if let Some(&millis) = wires.delay_millis.get(port) {
            faults.push(ActiveFault::Delay { node: node.clone(), millis });
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{collections::BTreeSet, time::Duration};

    use serde_json::json;

    use super::*;
    use crate::node::control::DaemonState;

    fn node(name: &str, power: Power) -> NodeStatus {
        let name = name.to_owned();
        NodeStatus { name, address: String::new(), control_plane: false, power, ready: None, daemons: Vec::new() }
    }

    fn texts(faults: &[ActiveFault]) -> Vec<String> {
        faults.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn network_faults_name_their_nodes() {
        // A node was removed from port 1.
        let names = BTreeMap::from([(0, "n1".to_owned()), (2, "n3".to_owned()), (3, "n4".to_owned())]);
        assert!(of_network(&Wires::default(), &names).is_empty());
        let mut wires = Wires { groups: vec![BTreeSet::from([1]), BTreeSet::from([3])], ..Wires::default() };
        wires.cut(&[0, 2], &[0, 2]);
        wires.cut(&[3], &[0, 1]);
        wires.lose(2, 1250);
        wires.delay(3, Duration::from_millis(100));
        let faults = of_network(&wires, &names);
        let expected = [
            "partition n4 / n1,n3",
            "packets between n1 and n3 are dropped",
            "packets from n4 to n1 are dropped",
            "n3 loses 12.5% of its packets",
            "packets of n4 are delayed by 100 ms",
        ];
        assert_eq!(texts(&faults), expected);
        assert_eq!(json!(faults[0]), json!({"kind": "partition", "groups": [["n4"], ["n1", "n3"]]}));
        assert_eq!(json!(faults[2]), json!({"kind": "cut-link", "from": "n4", "to": "n1", "both_ways": false}));
    }

    #[test]
    fn node_faults_are_listed_unless_the_lab_is_stopped() {
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout { root: directory.path().to_owned(), name: "lab".to_owned() };
        let topology = Topology::simple("lab", 1, 2).unwrap();
        let markers = devices::unhealthy_dir(&layout.node("n1"));
        fs::create_dir_all(&markers).unwrap();
        fs::write(markers.join("gpu-0"), "").unwrap();
        let daemon =
            |name: &str, wanted| DaemonState { name: name.to_owned(), pid: None, wanted, restarts: 0, last_exit: None };
        let mut nodes = [node("n1", Power::On), node("n2", Power::Paused), node("n3", Power::Off)];
        nodes[0].daemons = vec![daemon("netd", false), daemon("node-agent", true)];
        let faults = collect(&topology, &layout, &nodes).unwrap();
        let expected = ["netd of n1 is stopped", "device gpu-0 of n1 is unhealthy", "n2 is paused", "n3 has no power"];
        assert_eq!(texts(&faults), expected);
        assert_eq!(faults[0].remedy().unwrap(), "daemon start n1 netd");

        let stopped = ["n1", "n2", "n3"].map(|name| node(name, Power::Off));
        assert!(collect(&topology, &layout, &stopped).unwrap().is_empty());
    }
}
