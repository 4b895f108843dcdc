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
    record::{FaultKind, FaultRecord},
};

/// A violation may seem to start this long before its kill, because it is dated by the last success.
const LEAD: Seconds = 1.0;
/// A program's last error is among this many of its last lines.
const LAST_LINES: usize = 20;
const ERROR_WORDS: [&str; 7] = ["fatal", "panic", "error", "exception", "fail", "cannot", "refused"];
const MAX_ERROR_CHARS: usize = 200;
/// The reason of the Event for a probe that fails.
const PROBE_FAILED: &str = "Unhealthy";

/// How the application differs after a kill, which decides what can be concluded about the cause.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Symptom {
    /// It works, but shows something else than before.
    Content,
    Other,
}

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
        findings.extend(self.impacts.iter().filter_map(|impact| self.erased(impact, data)));
        findings
    }

    /// Something no longer works as it did before the kill. `hit` are the workloads that it depends on.
    pub(super) fn change(&self, hit: &[&'a Impact], symptom: Symptom, evidence: String) -> Finding<'a> {
        let finding = Finding { evidence, ..Finding::new(KillOutcome::ChangedAfterwards, Status::Failed) };
        let next = self.run.faults.get(self.index + 1).map_or(self.run.duration, |next| next.start);
        let broken = self.broken_pods(self.returned..next, &[]);
        if !broken.is_empty() {
            return Finding { causes: broken, ..finding };
        }
        // A wiped store is blamed in any case, for the loss of its data.
        if hit.iter().any(|impact| self.has_lost_its_data(impact)) {
            return finding;
        }
        match hit {
            [] => finding.blaming(self.impacts.clone(), Cause::of_hit),
            [_] if symptom == Symptom::Content => finding.blaming(hit.to_vec(), Cause::of_lost_content),
            _ => finding.blaming(hit.to_vec(), Cause::of_hit),
        }
    }

    pub(super) fn dependencies_of(&self, data: &DataResult) -> Option<&Dependencies> {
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
            let is_explained = hit.iter().any(|impact| self.has_lost_its_data(impact));
            let stores = most_likely([select(&hit, |impact| impact.has_claim), hit.clone()]);
            let explain = match stores[..] {
                [store] if !store.lost_all() && self.erased_of(store).is_some() => Cause::of_erased_replica,
                [_] => Cause::of_lost_writes,
                _ => Cause::of_hit,
            };
            let finding = Finding { evidence, ..Finding::new(KillOutcome::ChangedAfterwards, Status::Failed) };
            findings.push(if is_explained { finding } else { finding.blaming(stores, explain) });
        }
        // The violation for a loss is dated by the writes, and the reads show better which kill has destroyed them.
        let has_only_losses = data.anomalies.iter().all(|one| matches!(one, Anomaly::Lost | Anomaly::LostInitial));
        if data.losses.is_empty() || !has_only_losses {
            let own = data.outcome.violations.iter().filter(|violation| kill_of(faults, violation) == self.index);
            findings.extend(own.map(|violation| {
                self.change(&hit, Symptom::Other, format!("{}.", violation.message.trim_end_matches('.')))
            }));
        }
        findings
    }

    fn unconverged(&self) -> Option<Finding<'a>> {
        if self.fault.converged.is_some() || self.run.error.is_some() {
            return None;
        }
        let unready = self.run.unready.first()?;
        let hit = select(&self.impacts, |impact| impact.workload == unready.workload);
        Some(self.change(&hit, Symptom::Other, unready.violation.message.clone()))
    }

    /// The store, if the kill has taken all of its Pods and no volume keeps their data.
    pub(super) fn wiped_store(&self, impact: &Impact) -> Option<Store> {
        let store = *self.run.stores.iter().find_map(|(own, store)| (*own == impact.workload).then_some(store))?;
        let is_kept = store.has_empty_dir && is_stuck(impact) && self.fault.kind != FaultKind::Wipe;
        (impact.lost_all() && !is_kept).then_some(store)
    }

    fn has_lost_its_data(&self, impact: &Impact) -> bool {
        self.wiped_store(impact).is_some() || self.has_lost_only_copy(impact)
    }

    /// A workload may have loaded its data from elsewhere.
    pub(super) fn has_read_back(&self, impact: &Impact, data: &[DataResult]) -> bool {
        data.iter().any(|data| {
            let is_asked = self.dependencies_of(data).is_some_and(|all| all.direct.contains(&impact.workload));
            is_asked && data.outcome.status == Status::Passed
        })
    }

    fn data_gone(&self, impact: &Impact, data: &[DataResult]) -> Option<Finding<'a>> {
        self.wiped_store(impact)?;
        if self.has_read_back(impact, data) {
            return None;
        }
        let finding = Finding::new(KillOutcome::DataGone, Status::Failed).blaming(vec![impact], Cause::of_wiped_store);
        Some(if self.rules.accepted.contains(&impact.workload) { finding.accept() } else { finding })
    }

    /// For each of the application's workloads, a Pod that crashes in this time, or whose probe fails at its end.
    pub(super) fn broken_pods(&self, during: Range<Seconds>, nodes_off: &[String]) -> Vec<Cause> {
        let is_own = |pod: &&PodRecord| self.run.workloads.contains(&pod.workload) && !nodes_off.contains(&pod.node);
        let own = self.run.pods.iter().filter(is_own);
        let crashes = own.clone().filter_map(|pod| self.crash_of(pod, &during));
        let probes = own.filter_map(|pod| self.failing_probe_of(pod, &during));
        let mut named = BTreeSet::new();
        crashes.chain(probes).filter(|cause| named.insert(cause.workload.clone())).collect()
    }

    /// One crash is a cause only if the Pod has not become Ready again.
    fn crash_of(&self, pod: &PodRecord, during: &Range<Seconds>) -> Option<Cause> {
        let crashes: Vec<&Crash> = pod.crashes.iter().filter(|crash| during.contains(&crash.at)).collect();
        let last = crashes.last()?;
        let is_broken = crashes.len() > 1 || pod.state_at(during.end) == PodState::NotReady;
        is_broken.then(|| Cause::of_crash(pod, last, self.last_error(pod, last)))
    }

    fn failing_probe_of(&self, pod: &PodRecord, during: &Range<Seconds>) -> Option<Cause> {
        if pod.state_at(during.end) != PodState::NotReady {
            return None;
        }
        let object = format!("Pod {}/{}", pod.workload.namespace, pod.name);
        let event = self.run.events.iter().rfind(|event| event.object == object && event.reason == PROBE_FAILED)?;
        let message: String = event.message.trim().chars().take(MAX_ERROR_CHARS).collect();
        (event.at + LEAD >= during.start).then(|| Cause::of_failing_probe(pod, &message))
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
