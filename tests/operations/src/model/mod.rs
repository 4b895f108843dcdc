//! Judges a history. Nothing here does I/O or reads a clock.

mod data;
mod evidence;
mod outcomes;
mod survival;
#[cfg(test)]
mod tests;

use std::fmt;

use self::evidence::Evidence;
use crate::action::{Action, Claim, Node};
use crate::history::{Expiry, History, Place, Segment, Time};

#[derive(Debug, thiserror::Error)]
pub enum Violation {
    #[error(
        "wrong data: at {at}, {claim} on {node} held {found:?}, which is neither what was acknowledged \
         (up to {acknowledged:?}) nor what an operation restored"
    )]
    WrongData { claim: Claim, node: Node, at: Time, found: Vec<Segment>, acknowledged: Option<Segment> },
    #[error("damaged data: {claim} on {node}: {what}")]
    Damaged { claim: Claim, node: Node, what: String },
    #[error("damaged copy: {place:?} on {node}")]
    DamagedCopy { place: Place, node: Node },
    #[error(
        "lost writes: at {at}, the volumes and the trash had only {kept} of {required} writes that a process on {node} \
         had made to {claim}"
    )]
    LostWrites { claim: Claim, node: Node, at: Time, required: u32, kept: u32 },
    #[error("wrong clone: the clone of {claim} held {found:?}, which {claim} did not hold while it was cloned")]
    WrongClone { claim: Claim, found: Option<Vec<Segment>> },
    #[error("split Pod: its claims were on {0} and {1}")]
    SplitPod(Node, Node),
    #[error("two writers: {claim} was still written on {old} after it was opened on {new} at {at}")]
    TwoWriters { claim: Claim, old: Node, new: Node, at: Time },
    #[error(
        "replicas met: {restored} ran with restored data for {overlap_ms} ms while {newer} had newer data, in {action:?}"
    )]
    ReplicasMet { action: Action, restored: Claim, newer: Claim, overlap_ms: u64 },
    #[error("partial restore: {action:?} replaced {restored} but not {skipped}")]
    PartialRestore { action: Action, restored: Claim, skipped: Claim },
    #[error("early expiry: the data of {claim} was not in the trash {early_ms} ms before its time was up")]
    EarlyExpiry { claim: Claim, early_ms: u64 },
    #[error("false success: {action:?} exited with 0, but {but}")]
    FalseSuccess { action: Action, but: String },
    #[error("false failure: {action:?} took effect, but reported: {output}")]
    FalseFailure { action: Action, output: String },
    #[error("unfinished: {action:?} keeps failing without any fault: {output}")]
    Unfinished { action: Action, output: String },
    #[error("stuck: with all faults healed, {0}")]
    Stuck(String),
}

pub struct Verdict {
    pub violations: Vec<Violation>,
    evidence: Evidence,
}

pub fn judge(history: &History) -> Verdict {
    let (mut violations, starts) = data::check(history);
    violations.extend(history.rounds.iter().flat_map(|round| outcomes::check(round, &history.writers)));
    violations.extend(survival::check(history));
    violations.extend(history.expiries.iter().filter_map(check_expiry));
    Verdict { violations, evidence: Evidence::collect(history, starts) }
}

fn check_expiry(expiry: &Expiry) -> Option<Violation> {
    let early = (expiry.started + expiry.ttl).saturating_sub(expiry.missing_at);
    (early > 0).then_some(Violation::EarlyExpiry { claim: expiry.claim, early_ms: early / 1000 })
}

impl Verdict {
    pub fn exit_code(&self) -> u8 {
        match (self.violations.is_empty(), self.evidence.missing.is_empty()) {
            (true, true) => 0,
            (false, _) => 1,
            (true, false) => 2,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.evidence)?;
        match self.exit_code() {
            0 => writeln!(f, "PASSED"),
            1 => self.violations.iter().try_for_each(|violation| writeln!(f, "FAILED: {violation}")),
            _ => self.evidence.missing.iter().try_for_each(|missing| writeln!(f, "INCONCLUSIVE: {missing}")),
        }
    }
}
