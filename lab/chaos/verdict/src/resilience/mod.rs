//! `resilience = true`: recognizes the common weaknesses of services in what a test recorded.
//!
//! A check may fail while its dependency is down, so an outage alone is no finding. Each rule asks how it failed.

mod attempts;
mod calls;
mod doubts;
mod restarts;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, ops::Range};

pub use self::{attempts::Attempts, doubts::was_disturbed};
pub use crate::weakness::{HANG, Weakness};
use crate::{
    Seconds,
    history::PodRecord,
    impact::Impact,
    objects::{PodState, Workload},
    outages::{Availability, recovery::Unrecovered},
    outcome::{Limit, Outcome, Violation},
    record::{CallerRecord, FaultKind, FaultRecord, Sample},
    report::Report,
};
pub use crate::{report::Finding, run::Profile};

pub const NAME: &str = "Resilience";
/// Fewer requests or probe timeouts may be an accident of a busy machine.
const MIN_OCCURRENCES: u64 = 3;
const ERROR_WORDS: [&str; 6] = ["error", "exception", "fail", "refused", "timeout", "timed out"];
const SAVE_DATA: &str = " Rolling this out replaces the Pods: first save any data in their memory or emptyDir volumes.";

/// One fault, and everything up to the next.
struct Episode<'a> {
    report: &'a Report,
    index: usize,
    fault: &'a FaultRecord,
    target: &'a Impact,
    window: Range<Seconds>,
}

/// Adds the findings and their outcome to a report that is otherwise complete.
pub(crate) fn judge(report: &mut Report) {
    let Some(accepted) = report.input.resilience.clone() else { return };
    let (mut findings, mut examined) = (Vec::new(), 0);
    let mut doubts = Vec::new();
    for (index, fault) in report.faults.iter().enumerate() {
        let window = window(report, index);
        let overlaps =
            fault.span().end > window.end || report.faults[..index].iter().any(|f| f.span().end > fault.start);
        let is_attributable = !overlaps && fault.nodes.is_empty() && fault.effect.holds();
        let Some(target) = fault.impacts.first().filter(|_| is_attributable) else { continue };
        let episode = Episode { report, index, fault, target, window };
        let found = episode.findings();
        if let Some(doubt) = episode.doubt(&found) {
            doubts.push((index, format!("cannot judge fault {}: {doubt}; the machine may be too busy", index + 1)));
        } else {
            findings.extend(found);
            examined += 1;
        }
    }
    for (fault, why) in &doubts {
        withhold_outages(report, *fault, why);
    }
    let (accepted, findings): (Vec<_>, Vec<_>) =
        findings.into_iter().partition(|finding| accepted.contains(&finding.weakness));
    if let Some((_, why)) = doubts.first().filter(|_| findings.is_empty()) {
        report.application.push(Outcome::not_run(NAME, why));
        return;
    }
    // A finding explains an outage better than the general causes of its fault do.
    for violation in report.application.iter_mut().flat_map(|outcome| &mut outcome.violations) {
        let own = Vec::from_iter(
            findings.iter().filter(|one| Some(one.fault) == violation.fault).map(|one| one.cause.clone()),
        );
        if !own.is_empty() {
            violation.causes = own;
        }
    }
    let violation = |finding: &Finding| Violation {
        causes: vec![format!("{} Fix: {}", finding.cause, finding.fix)],
        fault: Some(finding.fault),
        ..Violation::at(report.faults[finding.fault].start, format!("{}: {}", finding.weakness, finding.what_broke))
    };
    let summary = format!("{examined} of {} faults examined; weaknesses: {}", report.faults.len(), findings.len());
    let mut outcome = Outcome::new(NAME, summary, findings.iter().map(violation).collect());
    outcome.notes = accepted.iter().map(|finding| format!("accepted: {}", finding.cause)).collect();
    outcome.notes.extend(doubts.into_iter().map(|(_, why)| why));
    report.application.push(outcome);
    report.findings = findings;
}

/// A slow machine also lengthens outages. It excuses no other violation.
fn withhold_outages(report: &mut Report, fault: usize, why: &str) {
    let is_outage = |violation: &Violation| violation.fault == Some(fault) && violation.limit == Some(Limit::MaxOutage);
    for outcome in &mut report.application {
        if !outcome.violations.is_empty() && outcome.violations.iter().all(is_outage) {
            *outcome = Outcome::not_run(&outcome.name, why);
        }
    }
}

fn window(report: &Report, fault: usize) -> Range<Seconds> {
    report.faults[fault].start..report.faults.get(fault + 1).map_or(f64::INFINITY, |next| next.start)
}

/// A request or two say too little about a caller.
fn is_real(caller: &CallerRecord) -> bool {
    caller.affected > 0 || caller.sent > 2
}

impl Episode<'_> {
    fn is(&self, workload: &Workload, test: impl Fn(&Profile) -> bool) -> bool {
        self.report.input.profiles.iter().any(|own| own.workload == *workload && test(own))
    }

    fn served_by(&self, check: usize) -> &BTreeSet<Workload> {
        &self.report.input.checks[check].dependencies.direct
    }

    fn findings(&self) -> Vec<Finding> {
        let mut found = self.lasting_damage();
        if found.is_empty() {
            found.extend(self.dropped_requests(|_| true));
            found.extend(self.bad_calls());
            found.extend(self.stopped_callers());
        } else {
            // No second run follows, so only errors of the target itself count, and no timeouts.
            let is_certain = |one: &Sample| {
                self.served_by(one.check).contains(&self.target.workload)
                    && one.latency < self.report.input.checks[one.check].spec.timeout.as_secs_f64()
            };
            found.extend(self.dropped_requests(is_certain).map(|one| Finding { needs_confirmation: false, ..one }));
        }
        found.extend(self.ignored_sigterm());
        found.extend(self.restarted_callers());
        found
    }

    fn finding(&self, weakness: Weakness, workload: &Workload, what_broke: String) -> Finding {
        let cause = format!("{workload} {}.", weakness.cause(&self.target.workload));
        let mut fix = weakness.fix().to_owned();
        if self.is(workload, |own| own.may_hold_volatile_data) {
            fix += SAVE_DATA;
        }
        Finding {
            weakness,
            workload: workload.clone(),
            what_broke,
            cause,
            fix,
            fault: self.index,
            inferred_from: BTreeSet::new(),
            needs_confirmation: weakness.depends_on_timing(),
        }
    }

    fn samples(&self) -> impl Iterator<Item = (&str, &Sample)> {
        let checks = self.report.availability.iter();
        let all = checks.flat_map(|check| check.samples.iter().map(|sample| (check.name.as_str(), sample)));
        all.filter(|(_, sample)| self.window.contains(&sample.start))
    }

    fn measured_callers(&self) -> impl Iterator<Item = (&Workload, &CallerRecord)> {
        let callers = self.fault.dependency.iter().flat_map(|dependency| &dependency.callers);
        callers.filter(|caller| is_real(caller)).filter_map(|caller| Some((caller.workload.as_ref()?, caller)))
    }

    /// The Pods of the application that the fault was not aimed at.
    fn other_pods(&self) -> impl Iterator<Item = &PodRecord> {
        let is_target = |pod: &PodRecord| self.fault.impacts.iter().any(|impact| impact.workload == pod.workload);
        self.report.pods.iter().filter(move |pod| self.report.workloads.contains(&pod.workload) && !is_target(pod))
    }

    /// Who is responsible if `affected` misbehave: the target's direct callers, and not those that call them in turn.
    fn blame(&self, mut affected: BTreeSet<Workload>) -> BTreeSet<Workload> {
        let target = &self.target.workload;
        affected.remove(target);
        let faults = self.report.faults.iter().filter(|fault| fault.impacts.iter().any(|hit| hit.workload == *target));
        let measured = faults.filter_map(|fault| fault.dependency.as_ref()).flat_map(|dependency| &dependency.callers);
        let mut callers: BTreeSet<Workload> =
            measured.filter(|caller| is_real(caller)).filter_map(|caller| caller.workload.clone()).collect();
        // A caller that only uses its open connections is not measured.
        if self.fault.kind != FaultKind::Http {
            callers.extend(
                self.report.workloads.iter().filter(|one| self.is(one, |own| own.names.contains(target))).cloned(),
            );
        }
        callers.remove(target);
        if callers.is_empty() || affected.is_empty() {
            return affected;
        }
        let suspects = if callers.is_disjoint(&affected) { callers } else { &callers & &affected };
        let calls_another =
            |one: &Workload| self.is(one, |own| own.names.iter().any(|next| next != one && suspects.contains(next)));
        let innermost: BTreeSet<Workload> = suspects.iter().filter(|one| !calls_another(one)).cloned().collect();
        if innermost.is_empty() { suspects } else { innermost }
    }

    /// The workloads that still log errors at the end. A check of their health may well pass.
    fn logging_errors(&self) -> impl Iterator<Item = Workload> {
        let is_error = |(at, line): &(Seconds, String)| {
            *at > self.report.duration - HANG.as_secs_f64()
                && ERROR_WORDS.iter().any(|word| line.to_lowercase().contains(word))
        };
        let logs = self.report.pod_logs.iter().filter(move |log| log.lines.iter().any(is_error));
        let pods = logs.filter_map(|log| {
            self.other_pods().find(|pod| pod.name == log.pod && pod.workload.namespace == log.namespace)
        });
        pods.map(|pod| pod.workload.clone())
    }

    /// If only one replica stays broken, the runner may have taken a lucky streak for a recovery.
    fn still_fails(&self, check: &Availability) -> bool {
        let last_part = self.report.duration - HANG.as_secs_f64();
        let is_late = |sample: &&Sample| {
            let allowed = self.fault.span().end + self.report.input.checks[sample.check].spec.max_outage.as_secs_f64();
            sample.error.is_some() && sample.start > last_part && last_part > allowed
        };
        matches!(check.unrecovered, Some(Unrecovered::Failing { .. }))
            || check.samples.iter().filter(is_late).count() as u64 >= MIN_OCCURRENCES
    }

    /// The target works again, but its callers do not. A test injects no further fault after that.
    fn lasting_damage(&self) -> Vec<Finding> {
        let (target, end) = (&self.target.workload, self.report.duration);
        let (Some(healed), None, true) = (self.fault.end, &self.report.error, self.window.end.is_infinite()) else {
            return Vec::new();
        };
        let failing = self.report.availability.iter().filter(|check| self.still_fails(check));
        let failures: Vec<(&str, &Sample)> = failing
            .filter_map(|check| Some((check.name.as_str(), check.samples.iter().rfind(|one| one.error.is_some())?)))
            .collect();
        let is_stuck = |pod: &&PodRecord| self.fault.converged.is_none() && pod.state_at(end) == PodState::NotReady;
        let unready: Vec<&PodRecord> = self.other_pods().filter(is_stuck).collect();
        let symptom = match (failures.first(), unready.first()) {
            (Some((name, sample)), _) => {
                format!("{name} still failed ({})", sample.error.as_deref().unwrap_or_default())
            }
            (None, Some(pod)) => format!("Pod {} was still not Ready", pod.name),
            (None, None) => return Vec::new(),
        };
        let mut affected: BTreeSet<Workload> = unready.iter().map(|pod| pod.workload.clone()).collect();
        affected.extend(failures.iter().flat_map(|(_, sample)| self.served_by(sample.check).clone()));
        if affected.contains(target) || self.ready_at(end) < self.target.ready {
            return Vec::new();
        }
        affected.extend(self.logging_errors());
        let when = if self.replaces_pods() { "its restart" } else { "the fault" };
        let what_broke = format!("{target} worked again, but {:.0} s after {when}, {symptom}.", end - healed);
        let lost_data = self.is(target, |own| own.is_database_without_volume);
        let weakness = match self.replaces_pods() {
            true if self.is(target, |own| own.has_headless_service && !(lost_data && own.has_cluster_ip)) => {
                Weakness::CachedAddress
            }
            true if lost_data => return vec![self.finding(Weakness::LostState, target, what_broke)],
            _ => Weakness::NoReconnect,
        };
        self.blame(affected).iter().map(|caller| self.finding(weakness, caller, what_broke.clone())).collect()
    }
}
