//! Waits for a phase of an operation, injects a fault, and heals it.

use std::cmp::Ordering;
use std::fs::{self, File};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

use super::command::{Control, POLL_PERIOD};
use super::lab::{DISK_GIB, IMPORT_IMAGE, Lab};
use super::operator::{self, Operator};
use super::settle::until;
use super::view::RestoreStatus;
use crate::action::{Action, Claim, NODES, Node, Scope};
use crate::history::Injection;
use crate::journal::now;
use crate::plan::{Fault, FaultKind, Phase};

/// What a filled disk keeps above its eviction threshold of 10%: less than a copy needs.
const SPARE_BYTES: u64 = 14 << 20;

pub struct Target<'a> {
    pub action: &'a Action,
    pub control: &'a Control,
    pub leader: Node,
}

/// `None` if the fault could not be injected. An operation that ends before the phase is seen gets it then.
pub fn inject(operator: &Operator<'_>, fault: &Fault, target: &Target<'_>) -> Result<Option<Injection>> {
    let lab = operator.lab;
    let (phase, seen_on) = wait_for(lab, &fault.phase, target);
    let kind = match fault.kind {
        FaultKind::KillCommand if phase == Phase::Exited => FaultKind::PowerCutNode,
        kind => kind,
    };
    let seen_on = receiver(target.action).map_or(seen_on, |to| fault.hits_receiver.then_some(to));
    let node = seen_on.or_else(|| match target.action {
        Action::LoseNode(node) => Some(*node),
        Action::Drain(node) | Action::Restore { scope: Scope::Cluster(node), .. } => Some(*node),
        action => operator.before.volumes.get(&action.claim().unwrap_or(Claim::Full)).copied(),
    });
    // A restore of the cluster makes its member the leader.
    let leader = match target.action {
        Action::Restore { scope: Scope::Cluster(node), .. } => *node,
        _ => target.leader,
    };
    let nodes = match kind {
        FaultKind::KillCommand => Vec::new(),
        FaultKind::PowerCutAll => NODES.to_vec(),
        FaultKind::CrashLeader | FaultKind::PowerCutLeader | FaultKind::PartitionLeader => vec![leader],
        FaultKind::CrashAgent | FaultKind::PowerCutNode | FaultKind::PartitionNode | FaultKind::FillDisk => {
            vec![node.unwrap_or(leader)]
        }
    };
    let at = now();
    lab.log(&format!("fault {kind:?} at {phase:?}"));
    let duration = Duration::from_millis(fault.duration_ms);
    let crash = |daemon| lab.run(&format!("trellis-lab daemon crash {} {daemon}", list(&nodes))).code == Some(0);
    let is_injected = match kind {
        FaultKind::KillCommand => {
            target.control.kill();
            true
        }
        FaultKind::FillDisk => phase != Phase::Exited && fill_disk(lab, nodes[0], target.control)?,
        FaultKind::CrashAgent => crash("node-agent"),
        FaultKind::CrashLeader => crash("control-plane"),
        FaultKind::PowerCutNode | FaultKind::PowerCutLeader | FaultKind::PowerCutAll => {
            power_cut(lab, &nodes, duration)?
        }
        FaultKind::PartitionNode | FaultKind::PartitionLeader => partition(lab, &nodes, duration)?,
    };
    Ok(is_injected.then(|| Injection { kind, nodes, during: target.action.clone(), phase, at }))
}

pub fn power_cut(lab: &Lab, nodes: &[Node], duration: Duration) -> Result<bool> {
    let output = lab.run(&format!("trellis-lab kill {}", list(nodes)));
    thread::sleep(duration);
    // The extra member may have been removed meanwhile.
    if nodes.iter().all(|node| lab.directory(*node).exists()) {
        until(lab, || lab.run(&format!("trellis-lab start {}", list(nodes))).success())?;
    }
    Ok(output.code == Some(0))
}

fn partition(lab: &Lab, nodes: &[Node], duration: Duration) -> Result<bool> {
    let others: Vec<_> = NODES.into_iter().filter(|node| !nodes.contains(node)).collect();
    let output = lab.run(&format!("trellis-lab partition {} / {}", list(nodes), list(&others)));
    thread::sleep(duration);
    until(lab, || lab.run("trellis-lab heal").success())?;
    Ok(output.code == Some(0))
}

/// Also takes the space that the node frees meanwhile, and gives back what its daemons need.
fn fill_disk(lab: &Lab, node: Node, control: &Control) -> Result<bool> {
    let path = lab.directory(node).join("data/filler");
    let filler = File::create_new(&path)?;
    fs::remove_file(path)?;
    while !control.is_finished() {
        let (disk, size) = (fstatvfs(&filler)?, filler.metadata()?.len());
        ensure!(disk.f_blocks * disk.f_frsize <= DISK_GIB << 30, "node {node} has no disk of its own");
        let to_leave = disk.f_blocks * disk.f_frsize / 10 + SPARE_BYTES;
        let wanted = (size + disk.f_bavail * disk.f_frsize).saturating_sub(to_leave);
        match wanted.cmp(&size) {
            Ordering::Greater => fallocate(&filler, FallocateFlags::empty(), size, wanted - size)?,
            Ordering::Less => filler.set_len(wanted)?,
            Ordering::Equal => {}
        }
        thread::sleep(POLL_PERIOD);
    }
    drop(filler);
    // A full node deletes the images that it does not use.
    until(lab, || lab.run(IMPORT_IMAGE).success())?;
    Ok(true)
}

fn receiver(action: &Action) -> Option<Node> {
    match *action {
        Action::Move { to, .. } | Action::MoveToFullDisk { to, .. } | Action::Clone { to, .. } => Some(to),
        _ => None,
    }
}

fn list(nodes: &[Node]) -> String {
    nodes.iter().map(Node::to_string).collect::<Vec<_>>().join(",")
}

/// Returns the phase that was seen, and the node that showed it.
fn wait_for(lab: &Lab, phase: &Phase, target: &Target<'_>) -> (Phase, Option<Node>) {
    let nodes = receiver(target.action).map_or(NODES.to_vec(), |node| vec![node]);
    let staged_before: Vec<_> = nodes.iter().map(|node| (*node, lab.staged(*node))).collect();
    let installed = || nodes.iter().flat_map(|node| lab.volumes_on(*node));
    let installed_before: Vec<_> = installed().collect();
    while !target.control.is_finished() {
        match phase {
            Phase::Printed(text) if target.control.printed().contains(text) => return (phase.clone(), None),
            Phase::Writing if operator::is_under_way(lab, target.action, target.control) => {
                return (Phase::Writing, None);
            }
            Phase::Installed if installed().any(|volume| !installed_before.contains(&volume)) => {
                return (Phase::Installed, None);
            }
            Phase::Staging => {
                if let Some((node, _)) = staged_before.iter().find(|(node, before)| lab.staged(*node) > *before) {
                    return (Phase::Staging, Some(*node));
                }
            }
            Phase::Restore(wanted) if target.control.has_printed() => match RestoreStatus::read(lab) {
                Ok(status) if status.in_progress && status.phase >= *wanted => {
                    return (Phase::Restore(status.phase), None);
                }
                Ok(status) if status.in_progress => {}
                _ => thread::sleep(POLL_PERIOD * 20),
            },
            _ => {}
        }
        thread::sleep(POLL_PERIOD);
    }
    (Phase::Exited, None)
}
