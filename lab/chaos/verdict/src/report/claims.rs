//! What a pass would claim, and whether the test has the evidence for it.

use std::collections::BTreeSet;

use super::{Report, kills::list};
use crate::{
    Durability,
    impact::{Impact, Storage},
    objects::{PodState, Workload},
    outcome::{Limit, Outcome, Status, Violation},
    record::{FaultKind, FaultRecord, Proof},
    survival::KillOutcome,
};

const LOST_A_POD: &str = "Every workload lost a Pod";
const MEMBERS_WIPED: &str = "Members could be wiped";
const POWER_CUTS: &str = "Kills lost unsynced writes";

impl Report {
    /// Whether a violation stands, also if the test ended early.
    pub(super) fn has_proved_violation(&self) -> bool {
        if self.kills.iter().any(|kill| kill.status == Status::Failed) {
            return true;
        }
        let mut failed = self.outcomes().filter(|outcome| outcome.status == Status::Failed);
        failed.any(|outcome| self.error.is_none() || outcome.violations.iter().any(|one| self.is_final(one)))
    }

    /// Whether the test would have had this violation without its error too.
    fn is_final(&self, violation: &Violation) -> bool {
        match violation.limit {
            // The rest of the test might have made up for it.
            Some(Limit::MinSuccess | Limit::LatencyP99) => false,
            // While the test waits in vain for a proof, its faults last longer than the scenario says.
            Some(Limit::MaxOutage) => {
                let end = violation.until.or(violation.at).unwrap_or(self.duration);
                let has_failed = |proof: &Proof| matches!(proof, Proof::Failed(_));
                let went_wrong = |fault: &FaultRecord| has_failed(&fault.effect) || has_failed(&fault.undone);
                !self.faults.iter().any(|fault| fault.start < end && went_wrong(fault))
            }
            _ => true,
        }
    }

    /// The workloads whose failover no kill has tested. One that was never Ready has nothing to lose.
    pub(super) fn untested(&self) -> BTreeSet<&Workload> {
        let kills = self.kills.iter().filter(|kill| kill.outcome != KillOutcome::NoQuorum);
        let tested: BTreeSet<&Workload> = kills.flat_map(|kill| &kill.workloads).collect();
        let was_never_ready = |workload: &Workload| {
            let mut states = self.pods.iter().filter(|pod| pod.workload == *workload).flat_map(|pod| &pod.states);
            states.clone().next().is_some() && states.all(|(_, state)| *state != PodState::Ready)
        };
        self.workloads
            .iter()
            .filter(|one| one.kind != "Job" && !tested.contains(one) && !was_never_ready(one))
            .collect()
    }

    pub(crate) fn judge_skipped_members(&self) -> Option<Outcome> {
        let names = list(self.input.survival.as_ref()?.skipped_members.clone())?;
        let why = format!("skipped {names}, which the quorum needs; test with three control-plane nodes");
        Some(Outcome::not_run(MEMBERS_WIPED, why))
    }

    /// An accepted workload may be down, but must still keep the writes of a data check.
    pub(crate) fn judge_untested(&self) -> Option<Outcome> {
        let rules = self.input.survival.as_ref()?;
        if self.kills.iter().any(|kill| kill.status != Status::Passed) {
            return None;
        }
        let has_data = |workload: &Workload| {
            self.input.data_requests.iter().any(|requests| requests.record.dependencies.contains(workload))
        };
        let needed = self.untested().into_iter().filter(|one| !rules.accepted.contains(one) || has_data(one));
        let names = list(needed.map(Workload::to_string))?;
        Some(Outcome::not_run(LOST_A_POD, format!("no kill hit {names}; kill every node, or accept the workload")))
    }

    /// A data check proves little about a volume on which even the writes that were never synced outlast a kill.
    pub fn judge_power_cuts(&self) -> Option<Outcome> {
        if self.data.is_empty() {
            return None;
        }
        let kills = self.faults.iter().filter(|fault| fault.kind == FaultKind::Kill);
        let hit = kills.flat_map(|fault| &fault.impacts).filter(|impact| self.workloads.contains(&impact.workload));
        let spared = hit.filter(|impact| self.keeps_unsynced_writes(impact));
        let names = list(spared.map(|impact| impact.workload.to_string()))?;
        Some(Outcome::not_run(POWER_CUTS, format!("the unsynced writes of {names} survived; see the notes")))
    }

    fn keeps_unsynced_writes(&self, impact: &Impact) -> bool {
        let is_on_host = impact.nodes.iter().any(|node| self.unsynced_writes_survived.contains(node));
        let mut own_paths = self.off_disk_paths.iter().filter(|path| path.workload == impact.workload);
        let is_off_disk = own_paths.any(|path| matches!(path.durability, Durability::Unaffected | Durability::Shared));
        (is_on_host && impact.storage != Storage::Temporary) || (is_off_disk && !impact.has_claim)
    }
}
