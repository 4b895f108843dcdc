//! Decides whether a schedule must run again. A weakness shows each time, and a short overload does not.

use std::collections::BTreeSet;

use super::NAME;
use crate::{
    outcome::{Outcome, Status},
    report::{Report, Verdict},
};

const MAX_ATTEMPTS: u32 = 4;
/// These outweigh a finding that was seen once.
const REFUTING_PASSES: u32 = 2;

/// The runs of one schedule.
#[derive(Default)]
pub struct Attempts {
    count: u32,
    passes: u32,
    /// The causes that earlier runs have named.
    suspected: BTreeSet<String>,
}

impl Attempts {
    /// Takes the findings of a run that does not count, because its Pods may have been damaged before.
    pub fn suspect(&mut self, report: &Report) {
        self.suspected.extend(report.findings.iter().map(|finding| finding.cause.clone()));
    }

    /// Whether `report` is the schedule's result. If the last attempt decides nothing, it becomes incomplete.
    ///
    /// `confirmed` has the causes that other schedules have shown.
    pub fn conclude(&mut self, report: &mut Report, confirmed: &BTreeSet<String>) -> bool {
        self.count += 1;
        let verdict = report.verdict();
        let has_other_failure = report.outcomes().any(|one| one.status == Status::Failed && one.name != NAME);
        if has_other_failure {
            // The application may stay broken, so no second run can confirm these.
            report.findings.retain(|one| !one.needs_confirmation || confirmed.contains(&one.cause));
        }
        let is_certain = has_other_failure || report.findings.iter().any(|one| !one.needs_confirmation);
        let causes = BTreeSet::from_iter(report.findings.iter().map(|finding| finding.cause.clone()));
        let is_decided = match verdict {
            _ if is_certain => true,
            Verdict::Passed => {
                self.passes += 1;
                self.suspected.is_empty() || self.passes >= REFUTING_PASSES
            }
            Verdict::Failed => causes.is_subset(&(&self.suspected | confirmed)),
            Verdict::Incomplete => false,
        };
        if is_decided {
            return true;
        }
        self.suspected.extend(causes);
        if self.count < MAX_ATTEMPTS {
            return false;
        }
        report.findings.clear();
        if verdict != Verdict::Incomplete {
            report.application.retain(|outcome| outcome.name != NAME);
            report.application.push(Outcome::not_run(NAME, format!("no two of {MAX_ATTEMPTS} runs agreed")));
        }
        true
    }
}
