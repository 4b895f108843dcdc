//! Injects and undoes faults.

use std::{collections::BTreeMap, time::Duration};

use nix::sys::signal::Signal;
use serde::Serialize;

use super::{clock::Seconds, impact::Impact, scenario::Action};
use crate::{
    Error, Result,
    backend::{ChaosBackend, Power},
    cluster::up,
    topology::Topology,
};

/// Fills the file system of the node's data directory, without writing data, and fails unless that worked.
const FILL_DISK: &str = "cd /var/lib/trellis; mkdir -p chaos-filler; n=0
for size in 1T 64G 4G 256M 16M 1M 64K 4K; do
  while [ $(stat -f -c %f .) -gt 0 ] && n=$((n + 1)) && fallocate -l $size chaos-filler/$n 2>/dev/null; do :; done
done
[ $(($(stat -f -c '%a * %S' .))) -lt 1048576 ] || { echo 'fallocate could not fill the disk' >&2; exit 1; }";
const FREE_DISK: &str = "rm -rf /var/lib/trellis/chaos-filler";

/// A fault as it happened.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FaultRecord {
    pub kind: &'static str,
    /// Such as `kill n2 (leader)`.
    pub label: String,
    pub nodes: Vec<String>,
    pub hit_leader: bool,
    pub lost_quorum: bool,
    /// The nodes that are off, frozen, on the minority side or behind a bad link. Their requests do not count.
    pub impaired: Vec<String>,
    pub start: Seconds,
    pub end: Option<Seconds>,
    pub converged: Option<Seconds>,
    pub impacts: Vec<Impact>,
}

impl FaultRecord {
    pub fn new(action: &Action, groups: &[Vec<String>], topology: &Topology, leader: Option<&str>) -> Self {
        let nodes = groups.concat();
        let impaired = match action {
            Action::Crash { .. } | Action::DiskFull => Vec::new(),
            Action::Partition { one_way } => minority(groups, *one_way, topology),
            _ => nodes.clone(),
        };
        let name =
            |node: &String| if Some(node.as_str()) == leader { format!("{node} (leader)") } else { node.clone() };
        let list = |group: &Vec<String>| group.iter().map(name).collect::<Vec<_>>().join(", ");
        let targets = groups.iter().map(list).collect::<Vec<_>>().join(" / ");
        let label = match action {
            Action::Crash { daemon } => format!("crash {daemon} on {targets}"),
            Action::Partition { one_way: true } => format!("one-way partition {targets}"),
            Action::Loss(share) => format!("{}% loss on {targets}", f64::from(*share) / 100.0),
            Action::Delay(by) => format!("{by:?} delay on {targets}"),
            Action::DiskFull => format!("full disk on {targets}"),
            _ => format!("{} {targets}", action.kind()),
        };
        let hit_leader = nodes.iter().any(|node| Some(node.as_str()) == leader);
        Self { kind: action.kind(), label, nodes, hit_leader, impaired, ..Self::default() }
    }

    /// Whether the impaired nodes are entirely out of the cluster's reach.
    pub fn removes_nodes(&self) -> bool {
        matches!(self.kind, "kill" | "wipe" | "pause" | "partition")
    }
}

/// The nodes outside the side of a partition that has the most control-plane members, and then the most nodes.
fn minority(groups: &[Vec<String>], one_way: bool, topology: &Topology) -> Vec<String> {
    if one_way {
        return groups[0].clone();
    }
    let mut sides = groups.to_vec();
    sides.push(others(&groups.concat(), topology));
    let members = |side: &[String]| topology.control_planes().filter(|node| side.contains(&node.name)).count();
    let main = sides.iter().max_by_key(|side| (members(side), side.len()));
    others(main.map_or(&[], Vec::as_slice), topology)
}

fn others(than: &[String], topology: &Topology) -> Vec<String> {
    topology.nodes.iter().map(|node| node.name.clone()).filter(|name| !than.contains(name)).collect()
}

/// Fails, without disturbing the lab, if it cannot inject this fault.
pub(crate) fn check_support(lab: &dyn ChaosBackend, action: &Action) -> Result<()> {
    let node = &lab.topology().nodes[0].name;
    match action {
        Action::Partition { one_way: true } => lab.cut_one_way(&[], &[]),
        Action::Partition { one_way: false } => lab.partition(&[]),
        Action::Loss(_) => lab.lose(node, 0),
        Action::Delay(_) => lab.delay(node, Duration::from_millis(1)).and_then(|()| lab.delay(node, Duration::ZERO)),
        _ => Ok(()),
    }
}

pub(crate) fn inject(lab: &dyn ChaosBackend, action: &Action, groups: &[Vec<String>]) -> Result<()> {
    let each = |act: &dyn Fn(&str) -> Result<()>| groups.iter().flatten().try_for_each(|node| act(node));
    match action {
        Action::Kill => each(&|node| lab.kill(node)),
        Action::Pause => each(&|node| lab.pause(node)),
        Action::Wipe => each(&|node| lab.wipe(node)),
        Action::Crash { daemon } => each(&|node| lab.signal_daemon(node, daemon, Signal::SIGKILL as i32)),
        Action::Partition { one_way: false } => lab.partition(groups),
        Action::Partition { one_way: true } => {
            lab.cut_one_way(&groups[0], &groups.get(1).cloned().unwrap_or_else(|| others(&groups[0], lab.topology())))
        }
        Action::Loss(share) => each(&|node| lab.lose(node, *share)),
        Action::Delay(by) => each(&|node| lab.delay(node, *by)),
        Action::DiskFull => each(&|node| fill_disk(lab, node)),
    }
}

pub(crate) fn undo(lab: &dyn ChaosBackend, action: &Action, nodes: &[String]) -> Result<()> {
    let each = |act: &dyn Fn(&str) -> Result<()>| nodes.iter().try_for_each(|node| act(node));
    match action {
        Action::Kill | Action::Wipe => each(&|node| up::restart(lab, lab.lab_layout(), node)),
        Action::Pause => each(&|node| lab.resume(node)),
        // The node's init restarts it.
        Action::Crash { .. } => Ok(()),
        // Unlike `heal`, this keeps loss and delay.
        Action::Partition { .. } => lab.partition(&[]),
        Action::Loss(_) => each(&|node| lab.lose(node, 0)),
        Action::Delay(_) => each(&|node| lab.delay(node, Duration::ZERO)),
        Action::DiskFull => each(&|node| shell(lab, node, FREE_DISK).map(drop)),
    }
}

/// Undoes every fault, whoever injected it. One failure does not keep the other nodes from being healed.
pub(crate) fn heal_all(lab: &dyn ChaosBackend) -> Result<()> {
    let mut healed = lab.heal();
    let nodes = &lab.topology().nodes;
    let heal = |node: &str| {
        match lab.power(node)? {
            Power::Paused => lab.resume(node)?,
            Power::On if lab.daemons_start_themselves() => {}
            // For a running node this starts the daemons that are missing.
            Power::On | Power::Off => up::restart(lab, lab.lab_layout(), node)?,
        }
        if lab.has_own_disk(node) { shell(lab, node, FREE_DISK).map(drop) } else { Ok(()) }
    };
    // A wiped node needs the control plane to rejoin, so it is tried again after the others.
    let failed: Vec<_> = nodes.iter().filter(|node| heal(&node.name).is_err()).collect();
    for node in failed {
        healed = healed.and(heal(&node.name));
    }
    healed
}

fn fill_disk(lab: &dyn ChaosBackend, node: &str) -> Result<()> {
    if !lab.has_own_disk(node) {
        let why = "its data directory is on this machine's own disk".to_owned();
        return Err(Error::Format { what: format!("cannot fill the disk of {node}"), why });
    }
    shell(lab, node, FILL_DISK).map(drop)
}

/// Runs a script on a node and returns its output.
pub(crate) fn shell(lab: &dyn ChaosBackend, node: &str, script: &str) -> Result<String> {
    let output = lab.run(node, &["sh", "-ec", script], &BTreeMap::new())?;
    up::succeeded(&format!("a command on {node}"), &output).map(|()| output.stdout)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_side_without_quorum_is_impaired_whichever_side_is_named() {
        let topology = Topology::simple("lab", 3, 2).unwrap();
        for (named, impaired) in [("n1", "n1"), ("n1 n2", "n3 n4 n5"), ("n3 n4 n5", "n3 n4 n5")] {
            let groups = [named.split(' ').map(str::to_owned).collect()];
            assert_eq!(minority(&groups, false, &topology).join(" "), impaired);
        }
    }
}
