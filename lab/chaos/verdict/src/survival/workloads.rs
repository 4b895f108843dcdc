//! What a kill did to the application's workloads, whether or not a check has noticed.

use super::{Cause, Fate, Finding, Judge, KillOutcome, Witness, is_stuck, select};
use crate::{impact::Impact, outcome::Status};

impl Impact {
    /// Whether it has no Ready Pod while its node is off. A Job's Pod may have finished instead.
    pub fn is_absent(&self) -> bool {
        self.lost_all() && self.workload.kind != "Job" && self.fate.as_ref().is_some_and(|fate| *fate != Fate::Replaced)
    }

    /// Whether its replacement exists, and may be waiting for another workload.
    pub fn has_unready_replacement(&self) -> bool {
        matches!(self.fate, Some(Fate::Starting | Fate::Failing(_)))
    }
}

impl<'a> Judge<'a> {
    pub(super) fn workloads(&self, witnesses: &[Witness<'_>]) -> Vec<Finding<'a>> {
        if self.fault.undo_started.is_none() {
            return Vec::new();
        }
        let absent = select(&self.impacts, Impact::is_absent);
        let mut findings = Vec::from_iter(absent.into_iter().filter_map(|impact| self.absence(impact, witnesses)));
        let needs_failover =
            |impact: &&Impact| impact.workload.kind != "Job" && !self.rules.accepted.contains(&impact.workload);
        if self.fault.lost_quorum && self.impacts.iter().any(needs_failover) {
            findings.push(Finding::new(KillOutcome::NoQuorum, Status::NotRun));
        }
        findings
    }

    fn absence(&self, impact: &'a Impact, witnesses: &[Witness<'_>]) -> Option<Finding<'a>> {
        if self.fault.lost_quorum && !is_stuck(impact) {
            return None;
        }
        // A site may not become Ready without its database, which alone is then the cause.
        let is_checked = witnesses.iter().any(|witness| witness.check.dependencies.contains(&impact.workload));
        if is_checked && impact.has_unready_replacement() && self.impacts.iter().any(|other| is_stuck(other)) {
            return None;
        }
        let down = Finding::new(KillOutcome::DownUntilReturned, Status::Failed);
        let finding = if self.rules.accepted.contains(&impact.workload) {
            down.accept()
        } else if self.is_on_its_way(impact) {
            Finding::new(KillOutcome::TooShort, Status::NotRun)
        } else {
            down
        };
        Some(finding.blaming(vec![impact], Cause::of_outage))
    }

    /// Whether a replacement might have become Ready if the node had stayed off for longer.
    pub(super) fn is_on_its_way(&self, impact: &Impact) -> bool {
        let off = self.returned - self.fault.start;
        match &impact.fate {
            Some(Fate::Starting) => true,
            Some(Fate::Unnoticed) => self.was_cut_short(),
            Some(Fate::Awaited) => {
                off < self.rules.reaction || ((impact.fenced || impact.has_network_disks) && self.was_cut_short())
            }
            Some(Fate::Replaced | Fate::Reduced | Fate::Failing(_) | Fate::Stuck(_)) | None => false,
        }
    }

    pub(super) fn was_cut_short(&self) -> bool {
        self.returned - self.fault.start < self.rules.patience
    }
}
