//! Which nodes could send requests at what time, and so which requests count.

use std::{ops::Range, time::Duration};

use serde::Serialize;

use crate::{
    Seconds,
    check::{CheckSpec, Sender},
    history::Readiness,
    record::{FaultKind, FaultRecord, Sample},
};

/// After a node is back and Ready, its own requests count again after this long.
const REJOIN_GRACE: Duration = Duration::from_secs(2);
/// How late a client may be, as on a loaded machine.
const STALL_TOLERANCE: Duration = Duration::from_secs(5);

/// Why a request shows the fault of its sender, and not the application's response to that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub enum Excuse {
    #[error("their node was going down or frozen")]
    Stopped,
    #[error("their node was cut off from the cluster")]
    CutOff,
    #[error("their node was rejoining the cluster")]
    Rejoining,
}

struct Absence {
    during: Range<Seconds>,
    excuse: Excuse,
    erases_helper: bool,
}

/// A time in which a node sent no request although it should have.
#[derive(Clone, Debug)]
pub struct Silence {
    /// `None` for the outside client.
    pub node: Option<usize>,
    pub during: Range<Seconds>,
}

fn ready_after(changes: &[(Seconds, bool)], from: Seconds) -> Option<Seconds> {
    if changes.iter().rev().find(|(at, _)| *at <= from).is_some_and(|(_, ready)| *ready) {
        return Some(from);
    }
    changes.iter().find(|(at, ready)| *at > from && *ready).map(|(at, _)| *at)
}

pub struct Senders {
    /// For each node of the topology.
    absences: Vec<Vec<Absence>>,
    end: Seconds,
}

impl Senders {
    /// `end` is that of the test.
    pub fn new(
        faults: &[FaultRecord],
        readiness: &Readiness,
        nodes: &[String],
        end: Seconds,
        timeout_scale: u32,
    ) -> Self {
        let absences_of = |node: &String| {
            let mut absences = Vec::new();
            for fault in faults.iter().filter(|fault| !fault.only_degrades && fault.impaired.contains(node)) {
                let healed = fault.end.unwrap_or(f64::INFINITY);
                // A machine without an agent has no Node.
                let ready = readiness.get(node).map_or(Some(healed), |changes| ready_after(changes, healed));
                let back = ready.unwrap_or(f64::INFINITY) + (REJOIN_GRACE * timeout_scale).as_secs_f64();
                let excuse = if matches!(fault.kind, FaultKind::Partition | FaultKind::Loss) {
                    Excuse::CutOff
                } else {
                    Excuse::Stopped
                };
                absences.push(Absence { during: fault.start..healed, excuse, erases_helper: fault.erases_helpers });
                absences.push(Absence { during: healed..back, excuse: Excuse::Rejoining, erases_helper: false });
            }
            absences
        };
        Self { absences: nodes.iter().map(absences_of).collect(), end }
    }

    /// A request is excused only while those of another node count.
    pub fn excuse(&self, check: &CheckSpec, sample: &Sample) -> Option<Excuse> {
        // The cut-off side is where a split brain shows.
        if check.invariant && sample.wrong_answer {
            return None;
        }
        let absence = self.absences[sample.node?].iter().find(|absence| sample.overlaps(&absence.during))?;
        let at = sample.start.max(absence.during.start);
        let has_witness = self.absences.iter().any(|node| !node.iter().any(|other| other.during.contains(&at)));
        // A cluster that is off or booting is unavailable, but breaks no invariant.
        let is_harmless = check.invariant && absence.excuse != Excuse::CutOff;
        (has_witness || is_harmless).then_some(absence.excuse)
    }

    /// The times at which every node was off or frozen.
    pub(crate) fn blackouts(&self) -> Vec<Range<Seconds>> {
        let mut common = Vec::from_iter(Some(0.0..self.end));
        for node in &self.absences {
            let mut narrowed = Vec::new();
            for Absence { during, .. } in node.iter().filter(|absence| absence.excuse == Excuse::Stopped) {
                let shared = common.iter().map(|other| other.start.max(during.start)..other.end.min(during.end));
                narrowed.extend(shared.filter(|shared| !shared.is_empty()));
            }
            common = narrowed;
        }
        common
    }

    /// Finds a client that died or hung. `samples` are all of the check's, also the excused ones.
    pub fn silence(&self, check: &CheckSpec, samples: &[Sample]) -> Option<Silence> {
        if check.sender == Sender::Command {
            return None;
        }
        let tolerance = check.round(self.absences.len()) * 2 + check.timeout + STALL_TOLERANCE * check.timeout_scale;
        let senders: Vec<(Option<usize>, &[Absence])> = if check.is_sent_by_nodes() {
            self.absences.iter().enumerate().map(|(node, absences)| (Some(node), absences.as_slice())).collect()
        } else {
            vec![(None, &[])]
        };
        for (node, absences) in senders {
            let own = samples.iter().filter(|sample| sample.node == node);
            let mut covered: Vec<Range<Seconds>> = own.clone().map(|sample| sample.start..sample.start).collect();
            // Until the node has its helper again, the requests of the other nodes are enough.
            for booted in absences.iter().filter(|absence| absence.erases_helper).map(|absence| absence.during.end) {
                let resumed = own.clone().map(|sample| sample.start).filter(|at| *at >= booted).reduce(f64::min);
                let upload = booted..resumed.unwrap_or(booted);
                let others =
                    samples.iter().filter(|one| upload.contains(&one.start) && self.excuse(check, one).is_none());
                covered.extend(others.map(|sample| sample.start..sample.start));
            }
            covered.extend(absences.iter().map(|absence| absence.during.clone()));
            covered.push(self.end..self.end);
            covered.sort_by(|a, b| a.start.total_cmp(&b.start));
            let mut last = 0.0;
            for next in covered {
                if next.start > last + tolerance.as_secs_f64() {
                    return Some(Silence { node, during: last..next.start });
                }
                last = next.end.max(last);
            }
        }
        None
    }
}
