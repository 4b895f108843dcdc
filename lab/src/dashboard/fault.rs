//! Turns a button's request into the arguments of a `trellis-lab` command.

use serde::Deserialize;

use super::state::{LabState, NodeState};

#[derive(Debug, thiserror::Error)]
pub(super) enum FaultError {
    #[error("invalid fault: {0}")]
    Invalid(#[from] serde_json::Error),
    #[error("the lab has no node {0:?}")]
    UnknownNode(String),
    #[error("another fault is still changing {0}")]
    Busy(String),
    #[error("{0}")]
    Command(String),
    #[error(transparent)]
    Lab(#[from] trellis_lab_core::Error),
}

#[derive(Debug, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case", deny_unknown_fields)]
pub(super) enum Fault {
    Kill { node: String },
    Start { node: String },
    Pause { node: String },
    Resume { node: String },
    Wipe { node: String },
    Crash { node: String, daemon: Daemon },
    Partition { node: String },
    OneWay { node: String },
    Loss { node: String, percent: f64 },
    Delay { node: String, millis: u32 },
    Heal {},
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Daemon {
    ControlPlane,
    NodeAgent,
    Netd,
}

impl Daemon {
    fn name(self) -> &'static str {
        match self {
            Self::ControlPlane => "control-plane",
            Self::NodeAgent => "node-agent",
            Self::Netd => "netd",
        }
    }
}

impl Fault {
    /// `None` for a fault that changes the network.
    pub(crate) fn changed_node(&self) -> Option<&str> {
        match self {
            Self::Kill { node }
            | Self::Start { node }
            | Self::Pause { node }
            | Self::Resume { node }
            | Self::Wipe { node }
            | Self::Crash { node, .. } => Some(node),
            _ => None,
        }
    }

    fn node(&self) -> Option<&str> {
        match self {
            Self::Partition { node } | Self::OneWay { node } | Self::Loss { node, .. } | Self::Delay { node, .. } => {
                Some(node)
            }
            _ => self.changed_node(),
        }
    }

    /// Every argument is a constant, a number or the name of one of the lab's nodes.
    pub fn arguments(&self, lab: &LabState) -> Result<Vec<String>, FaultError> {
        if let Some(name) = self.node().filter(|name| lab.nodes.iter().all(|node| node.name != *name)) {
            return Err(FaultError::UnknownNode(name.to_owned()));
        }
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        let names = |is_included: &dyn Fn(&NodeState) -> bool| {
            let included = lab.nodes.iter().filter(|node| is_included(node));
            included.map(|node| node.name.as_str()).collect::<Vec<_>>().join(",")
        };
        Ok(match self {
            Self::Kill { node } => words(&["kill", node]),
            Self::Start { node } => words(&["start", node]),
            Self::Pause { node } => words(&["pause", node]),
            Self::Resume { node } => words(&["resume", node]),
            Self::Wipe { node } => words(&["wipe", node]),
            Self::Crash { node, daemon } => words(&["daemon", "crash", node, daemon.name()]),
            // The node joins those that are partitioned already.
            Self::Partition { node } => {
                words(&["partition", &names(&|other| other.name == *node || other.group == Some(0))])
            }
            Self::OneWay { node } => {
                words(&["partition", "--one-way", node, "/", &names(&|other| other.name != *node)])
            }
            Self::Loss { node, percent } => words(&["loss", "--", node, &percent.to_string()]),
            Self::Delay { node, millis } => words(&["delay", node, &format!("{millis}ms")]),
            Self::Heal {} => words(&["heal"]),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};
    use trellis_lab_core::backend::Power;

    use super::*;

    fn command(request: Value, partitioned: &[&str]) -> Result<String, FaultError> {
        let node = |name: &str| NodeState {
            name: name.to_owned(),
            control_plane: false,
            power: Power::On,
            wiped: false,
            group: partitioned.contains(&name).then_some(0),
            faults: Vec::new(),
        };
        let lab = LabState { nodes: ["n1", "n2", "n3"].map(node).into(), ..LabState::default() };
        Ok(serde_json::from_value::<Fault>(request)?.arguments(&lab)?.join(" "))
    }

    #[test]
    fn a_partition_grows_by_one_node() {
        for (action, partitioned, expected) in [
            ("partition", &[][..], "partition n2"),
            ("partition", &["n3"], "partition n2,n3"),
            ("one-way", &[], "partition --one-way n2 / n1,n3"),
        ] {
            assert_eq!(command(json!({"action": action, "node": "n2"}), partitioned).unwrap(), expected);
        }
    }

    #[test]
    fn only_faults_on_the_labs_nodes_are_accepted() {
        for request in [
            json!({"action": "kill", "node": "--help"}),
            json!({"action": "loss", "node": "n9", "percent": 1}),
            json!({"action": "exec", "node": "n1"}),
            json!({"action": "crash", "node": "n1", "daemon": "init"}),
            json!({"action": "delay", "node": "n1", "millis": -1}),
            json!({"action": "heal", "node": "n1"}),
        ] {
            assert!(command(request.clone(), &[]).is_err(), "{request}");
        }
    }
}
