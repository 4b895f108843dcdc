//! What a kill has left behind: lost writes, stores without their data, and Pods that crash or are not Ready.

use std::{collections::BTreeSet, ops::Range};

use trellis_lab_history::result::{Anomaly, DataResult};

use super::{Cause, Finding, Judge, KillOutcome, Store, is_stuck, most_likely, select};
use crate::{
    Seconds,
    dependencies::Dependencies,
    history::{Crash, PodRecord},
    impact::Impact,
    objects::PodState,
    outcome::{Status, Violation},
    record::FaultRecord,
};

/// A violation may seem to start this long before its kill, because it is dated by the last success.
const LEAD: Seconds = 1.0;
/// A program's last error is among this many of its last lines.
const LAST_LINES: usize = 20;
const ERROR_WORDS: [&str; 7] = ["fatal", "panic", "error", "exception", "fail", "cannot", "refused"];
const MAX_ERROR_CHARS: usize = 200;

/// The index of the kill in whose time `at` lies. What precedes the first kill belongs to it too.
pub fn kill_at(faults: &[FaultRecord], at: Seconds) -> usize {
    faults.iter().rposition(|fault| fault.start <= at).unwrap_or(0)
}

fn kill_of(faults: &[FaultRecord], violation: &Violation) -> usize {
    violation.fault.unwrap_or_else(|| kill_at(faults, violation.at.map_or(Seconds::INFINITY, |at| at + LEAD)))
}

impl<'a> Judge<'a> {
    pub(super) fn damage(&self, data: &[DataResult]) -> Vec<Finding<'a>> {
        let mut findings: Vec<Finding<'a>> = data.iter().flat_map(|data| self.of_data_check(data)).collect();
        findings.extend(self.unconverged());
        findings.extend(self.impacts.iter().filter_map(|impact| self.data_gone(impact, data)));
        findings
    }

    /// Something no longer works as it did before the kill. `hit` are the workloads that it depends on.
    pub(super) fn change(&self, hit: &[&'a Impact], evidence: String) -> Finding<'a> {
        let finding = Finding { evidence, ..Finding::new(KillOutcome::ChangedAfterwards, Status::Failed) };
        let next = self.run.faults.get(self.index + 1).map_or(self.run.duration, |next| next.start);
        let crashes = self.crashes(self.returned..next);
        if !crashes.is_empty() {
            return Finding { causes: crashes, ..finding };
        }
        // A wiped store is blamed in any case, for the loss of its data.
        if hit.iter().any(|impact| self.wiped_store(impact).is_some()) {
            return finding;
        }
        let volatile = select(hit, |impact| impact.lost_all() && !impact.has_claim);
        let suspects = most_likely([volatile, select(hit, Impact::lost_all), hit.to_vec(), self.impacts.clone()]);
        finding.blaming(suspects, Cause::of_change)
    }

    fn dependencies_of(&self, data: &DataResult) -> Option<&Dependencies> {
        let own = self.run.data_requests.iter().find(|requests| requests.data_check == data.name)?;
        Some(&own.record.dependencies)
    }

    fn of_data_check(&self, data: &DataResult) -> Vec<Finding<'a>> {
        let faults = &self.run.faults;
        let dependencies = self.dependencies_of(data);
        let named = select(&self.impacts, |impact| dependencies.is_some_and(|all| all.contains(&impact.workload)));
        let hit = most_likely([named, self.impacts.clone()]);
        let mut findings = Vec::new();
        let lost = data.losses.iter().filter(|at| kill_at(faults, **at) == self.index).count();
        if lost > 0 {
            let values = if lost == 1 { "value" } else { "values" };
            let evidence = format!("{} lost {lost} acknowledged {values}.", data.name);
            let is_explained = hit.iter().any(|impact| self.wiped_store(impact).is_some());
            let stores = most_likely([select(&hit, |impact| impact.has_claim), hit.clone()]);
            let finding = Finding { evidence, ..Finding::new(KillOutcome::ChangedAfterwards, Status::Failed) };
            findings.push(if is_explained { finding } else { finding.blaming(stores, Cause::of_lost_writes) });
        }
        // The violation for a loss is dated by the writes, and the reads show better which kill has destroyed them.
        let has_only_losses = data.anomalies.iter().all(|one| matches!(one, Anomaly::Lost | Anomaly::LostInitial));
        if data.losses.is_empty() || !has_only_losses {
            let own = data.outcome.violations.iter().filter(|violation| kill_of(faults, violation) == self.index);
            findings.extend(
                own.map(|violation| self.change(&hit, format!("{}.", violation.message.trim_end_matches('.')))),
            );
        }
        findings
    }

    fn unconverged(&self) -> Option<Finding<'a>> {
        if self.fault.converged.is_some() || self.run.error.is_some() {
            return None;
        }
        let unready = self.run.unready.first()?;
        let hit = select(&self.impacts, |impact| impact.workload == unready.workload);
        Some(self.change(&hit, unready.violation.message.clone()))
    }

    /// The store, if the kill has taken all of its Pods and no volume keeps their data.
    pub(super) fn wiped_store(&self, impact: &Impact) -> Option<Store> {
        let store = *self.run.stores.iter().find_map(|(own, store)| (*own == impact.workload).then_some(store))?;
        let is_kept = store.has_empty_dir && is_stuck(impact);
        (impact.lost_all() && !is_kept).then_some(store)
    }

    fn data_gone(&self, impact: &Impact, data: &[DataResult]) -> Option<Finding<'a>> {
        let store = self.wiped_store(impact)?;
        // It may have loaded its data from elsewhere.
        let has_read_it_back = |data: &DataResult| {
            let is_asked = self.dependencies_of(data).is_some_and(|all| all.direct.contains(&impact.workload));
            is_asked && data.outcome.status == Status::Passed
        };
        if data.iter().any(has_read_it_back) {
            return None;
        }
        let is_violation = store.is_database();
        let accepted = is_violation && self.rules.accepted.contains(&impact.workload);
        let status = if is_violation && !accepted { Status::Failed } else { Status::Passed };
        let finding = Finding::new(KillOutcome::DataGone, status).blaming(vec![impact], Cause::of_wiped_store);
        Some(Finding { accepted, ..finding })
    }

    /// The application's workloads with a Pod that crashed in this time, and crashed again or is not Ready at its end.
    pub(super) fn crashes(&self, during: Range<Seconds>) -> Vec<Cause> {
        let mut causes = Vec::new();
        let mut named = BTreeSet::new();
        for pod in self.run.pods.iter().filter(|pod| self.run.workloads.contains(&pod.workload)) {
            let crashes: Vec<&Crash> = pod.crashes.iter().filter(|crash| during.contains(&crash.at)).collect();
            let Some(last) = crashes.last() else { continue };
            let is_broken = crashes.len() > 1 || pod.state_at(during.end) == PodState::NotReady;
            if is_broken && named.insert(&pod.workload) {
                causes.push(Cause::of_crash(pod, last, self.last_error(pod, last)));
            }
        }
        causes
    }

    fn last_error(&self, pod: &PodRecord, crash: &Crash) -> Option<String> {
        let (_, lines) = self.run.pod_logs.iter().find(|(log, _)| {
            log.pod == pod.name && log.namespace == pod.workload.namespace && log.container == crash.container
        })?;
        let earlier = lines.iter().rev().filter(|(at, line)| *at <= crash.at && !line.trim().is_empty());
        let mut last = earlier.take(LAST_LINES).map(|(_, line)| line.trim());
        let is_error = |line: &&str| ERROR_WORDS.iter().any(|word| line.to_lowercase().contains(word));
        let line = last.clone().find(is_error).or_else(|| last.next())?;
        Some(line.chars().take(MAX_ERROR_CHARS).collect())
    }
}
