//! The ways in which a run failed, by which `shrink` tells the same failure from another.

use super::{Report, data::DataResult};
use crate::{
    outcome::{Limit, Outcome, Status, Violation},
    recording::Failure,
};

/// A violation may seem to start this long before its fault, because a request in flight fails too.
const LEAD_SECONDS: f64 = 1.0;
const MAX_SUSPECTS: usize = 10;
/// The check that a failed kill belongs to, whichever node it hit.
const SURVIVAL: &str = "Survival";

impl Report {
    /// Data checks come first, then the application's other checks, then Trellis' own.
    pub fn failures(&self) -> Vec<Failure> {
        let mut failures: Vec<Failure> = self.data.iter().flat_map(|data| self.failures_of_data(data)).collect();
        for kill in self.kills.iter().filter(|kill| kill.status == Status::Failed) {
            let (check, kind) = (SURVIVAL.to_owned(), kill.outcome.words().to_owned());
            failures.push(Failure { check, kind, cluster: false, suspects: vec![kill.fault] });
        }
        for (outcomes, cluster) in [(&self.application, false), (&self.cluster, true)] {
            for outcome in outcomes {
                let mut limits: Vec<Option<Limit>> = outcome.violations.iter().map(|found| found.limit).collect();
                limits.dedup();
                for limit in limits {
                    let violations = outcome.violations.iter().filter(|violation| violation.limit == limit);
                    let kind = limit.map_or("failed".to_owned(), |limit| format!("{limit} not met"));
                    let suspects = self.suspects(violations, cluster);
                    failures.push(Failure { check: outcome.name.clone(), kind, cluster, suspects });
                }
            }
        }
        failures
    }

    /// Whether the check of a [`Failure`] has passed or failed.
    pub fn has_result(&self, check: &str) -> bool {
        let outcomes = self.outcomes().filter(|outcome| outcome.name == check).map(|outcome| outcome.status);
        let kills = self.kills.iter().filter(|_| check == SURVIVAL).map(|kill| kill.status);
        let statuses: Vec<Status> = outcomes.chain(kills).collect();
        statuses.contains(&Status::Failed) || (!statuses.is_empty() && !statuses.contains(&Status::NotRun))
    }

    fn failures_of_data(&self, data: &DataResult) -> Vec<Failure> {
        let Outcome { name, violations, .. } = &data.outcome;
        let failure = |kind: &str| Failure {
            check: name.clone(),
            kind: kind.to_owned(),
            cluster: false,
            suspects: self.suspects(violations.iter(), false),
        };
        data.anomalies.iter().map(|anomaly| failure(anomaly.failure_kind())).collect()
    }

    /// The faults to which the violations are attributed or that preceded them, then the others that may matter.
    fn suspects<'a>(&self, violations: impl Iterator<Item = &'a Violation>, cluster: bool) -> Vec<usize> {
        let may_matter = |index: &usize| {
            cluster || self.faults[*index].application_pods.as_ref().is_none_or(|pods| !pods.is_empty())
        };
        let candidates: Vec<usize> = (0..self.faults.len()).filter(may_matter).collect();
        let preceding = |violation: &Violation| {
            let at = violation.at? + LEAD_SECONDS;
            candidates.iter().copied().rfind(|index| self.faults[*index].start <= at)
        };
        let near = violations.filter_map(|violation| violation.fault.or_else(|| preceding(violation)));
        let mut suspects = Vec::new();
        for index in near.chain(candidates.iter().copied()) {
            if suspects.len() < MAX_SUSPECTS && !suspects.contains(&index) {
                suspects.push(index);
            }
        }
        suspects
    }
}
