//! Takes a node away, abandons volumes on it, and brings the node back with or without its disk.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::command::POLL_PERIOD;
use super::lab::{IMPORT_IMAGE, Lab};
use super::operator::Operator;
use super::settle::until;
use super::view::View;
use crate::action::{Claim, Node};
use crate::history::{Exit, Outcome};

const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// With `moving_to`, the power is cut during a move, which is then cancelled. A retry makes no move.
pub fn abandon(operator: &Operator<'_>, claim: Claim, moving_to: Option<Node>) -> Result<Exit> {
    let (lab, moving_to) = (operator.lab, moving_to.filter(|_| !operator.is_retry));
    let lost = *operator.before.volumes.get(&claim).context("the claim has no volume")?;
    let move_with = |flags: &str| lab.run(&format!("trellis -n {} volume move {claim} {flags}", claim.namespace()));
    let moving_to = moving_to.filter(|to| move_with(&format!("--to {to} --no-wait")).code == Some(0));
    let deadline = Instant::now() + COPY_TIMEOUT;
    while moving_to.is_some_and(|to| lab.staged(to) == 0) && Instant::now() < deadline {
        thread::sleep(POLL_PERIOD);
    }
    without_node(lab, "kill", lost, || {
        if moving_to.is_some() {
            until(lab, || move_with("--cancel").success())?;
            ensure!(until(lab, || node_of(lab, claim))? == lost, "the move was committed before the power cut");
        }
        give_up(lab, claim, lost, moving_to)
    })
}

pub fn replace(operator: &Operator<'_>, lost: Node) -> Result<Exit> {
    let lab = operator.lab;
    let mut claims = operator.before.volumes.iter().filter(|(_, node)| **node == lost);
    let exit = without_node(lab, "wipe", lost, || claims.try_for_each(|(claim, _)| give_up(lab, *claim, lost, None)))?;
    until(lab, || lab.run(IMPORT_IMAGE).success())?;
    Ok(exit)
}

fn without_node(lab: &Lab, verb: &str, node: Node, work: impl FnOnce() -> Result<()>) -> Result<Exit> {
    lab.run(&format!("trellis-lab {verb} {node}")).success()?;
    let result = work();
    let output = until(lab, || lab.run(&format!("trellis-lab start {node}")).success())?;
    result.map(|()| Exit { outcome: Outcome::Succeeded, output })
}

/// The command is refused until the cluster has noticed the loss. It takes the Pod's other claims along.
fn give_up(lab: &Lab, claim: Claim, lost: Node, to: Option<Node>) -> Result<()> {
    let to = to.map(|node| format!(" --to {node}")).unwrap_or_default();
    until(lab, || {
        if node_of(lab, claim)? == lost {
            lab.run(&format!("trellis -n {} volume abandon {claim} --yes{to}", claim.namespace())).success()?;
        }
        Ok(())
    })
}

fn node_of(lab: &Lab, claim: Claim) -> Result<Node> {
    View::of_kinds(lab, "pv,pvc")?.node_of(claim).with_context(|| format!("{claim} has no volume"))
}
