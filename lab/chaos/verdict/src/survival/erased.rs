//! What a wipe means for a workload that kept data on the node's disk.

use trellis_lab_history::result::DataResult;

use super::{Cause, Finding, Judge, KillOutcome};
use crate::{impact::Impact, outcome::Status};

impl<'a> Judge<'a> {
    /// Such as `volume data-db-0`; `None` if it had nothing there.
    pub(super) fn erased_of(&self, impact: &Impact) -> Option<String> {
        let own = self.fault.erased.iter().filter(|data| data.workload == impact.workload);
        let names = Vec::from_iter(own.map(|data| data.name.as_str()));
        (!names.is_empty()).then(|| names.join(", "))
    }

    pub(super) fn has_lost_only_copy(&self, impact: &Impact) -> bool {
        impact.lost_all() && self.erased_of(impact).is_some()
    }

    /// Only a data check can show that the data has come back. Accepting an outage does not accept its loss.
    pub(super) fn erased(&self, impact: &'a Impact, data: &[DataResult]) -> Option<Finding<'a>> {
        let names = self.erased_of(impact)?;
        if impact.lost_all() {
            if self.has_read_back(impact, data) {
                return None;
            }
            let causes = vec![Cause::of_erased_data(impact, &names)];
            return Some(Finding { causes, ..Finding::new(KillOutcome::DataGone, Status::Failed) });
        }
        let is_checked = |data| self.dependencies_of(data).is_some_and(|all| all.contains(&impact.workload));
        if data.iter().any(is_checked) || self.rules.accepted.contains(&impact.workload) {
            return None;
        }
        let evidence =
            format!("{} lost its {names}, and no data check shows whether it was refilled.", impact.workload);
        Some(Finding { evidence, ..Finding::new(KillOutcome::DataUnchecked, Status::NotRun) })
    }
}
