//! What the requests of one check say about a kill: a failover, or an outage that only the node's return has ended.

use super::{
    Cause, Fate, Finding, Judge, KillOutcome, Role, Seen, Witness, damage::Symptom, is_stuck, most_likely, select,
};
use crate::{Seconds, impact::Impact, outages::recovery::Unrecovered, outcome::Status, record::Sample};

/// Even a failure that the next request follows at once is an outage.
const SHORTEST_OUTAGE: Seconds = 0.001;

impl<'a> Judge<'a> {
    pub(super) fn requests(&self, witness: &'a Witness<'a>) -> Finding<'a> {
        Finding { witness: Some(witness), ..self.judge_requests(witness) }
    }

    /// How long the check failed from this kill to the next.
    pub(super) fn outage_of(&self, witness: &Witness<'_>) -> Seconds {
        let has_failed = witness.measured.outages.iter().any(|outage| outage.fault == Some(self.index));
        if has_failed { witness.measured.outage_of(Some(self.index)).max(SHORTEST_OUTAGE) } else { 0.0 }
    }

    fn judge_requests(&self, witness: &Witness<'_>) -> Finding<'a> {
        let Witness { check, measured, .. } = witness;
        let hit = select(&self.impacts, |impact| check.dependencies.contains(&impact.workload));
        let seen = Seen::of(&check.spec, measured.samples.iter(), Seen::start(&check.spec, self.fault)..self.returned);
        if self.fault.converged.is_none() && self.run.error.is_some() {
            // A workload that could not leave its node has proved an outage, whatever failed later.
            let is_proved = self.fault.undo_started.is_some() && hit.iter().any(|impact| is_stuck(impact));
            if !is_proved || seen.last_failure.is_none() || seen.has_recovered(&hit) {
                let finding = Finding::new(KillOutcome::TooShort, Status::NotRun);
                return Finding { evidence: "The test ended early.".to_owned(), ..finding };
            }
        } else if let Some(error) = self.lasting_error(witness) {
            let has_other_answer = measured.samples.last().is_some_and(Sample::is_other_answer);
            let symptom = if has_other_answer { Symptom::Content } else { Symptom::Other };
            return self.change(&hit, symptom, format!("{} worked before, and now gives: {error}.", check.spec.name));
        }
        let outage = self.outage_of(witness);
        let limit = check.spec.max_outage.as_secs_f64();
        // A page can outlast its database for a while, and then fail until that has started again.
        let is_delayed = outage > limit && hit.iter().any(|impact| is_stuck(impact));
        let has_recovered = seen.has_recovered(&hit) || (witness.may_be_silent && seen.last_failure.is_none());
        let mut finding = if has_recovered && !is_delayed {
            // An outage is measured in whole intervals, which are long for a slow page.
            let margin = if self.rules.fixed_limit { 0.0 } else { check.spec.interval.as_secs_f64() };
            self.failover(&hit, outage, limit + margin)
        } else {
            self.outage(&hit, &seen, outage, limit)
        };
        self.apply_limit(&mut finding, witness.role, outage > limit);
        if finding.status != Status::Passed && self.is_accepted(&finding, &hit, &seen) {
            finding = finding.accept();
        }

        let is_later_failure = |sample: &&Sample| sample.start >= self.fault.start && sample.error.is_some();
        let failure = seen.last_failure.or_else(|| measured.samples.iter().find(is_later_failure));
        if let Some(error) = failure.and_then(|sample| sample.error.as_ref())
            && outage > 0.0
        {
            finding.evidence = format!("{} failed: {}.", check.spec.name, error.trim_end_matches('.'));
        } else if finding.outcome == KillOutcome::TooShort {
            finding.evidence = format!("{} had no result while the node was off.", check.spec.name);
        }
        if finding.status == Status::Failed && finding.outcome != KillOutcome::DownUntilReturned {
            finding.evidence += &format!(" The limit is {limit} s.");
        }
        finding
    }

    /// Corrects the status for the check's role, and for a limit that replaces the verdict's own judgement.
    ///
    /// No limit allows an outage that only the node's return has ended, because a longer loss would exceed it.
    fn apply_limit(&self, finding: &mut Finding<'_>, role: Role, is_exceeded: bool) {
        let is_failover = finding.outcome == KillOutcome::FailedOver;
        let has_limit = match role {
            Role::Backend => self.rules.has_stated_limit,
            Role::Frontend => self.rules.fixed_limit,
        };
        if has_limit && is_exceeded && (is_failover || finding.outcome == KillOutcome::TooShort) {
            finding.status = Status::Failed;
        } else if is_failover && (has_limit || role == Role::Backend) {
            finding.status = Status::Passed;
        }
        if is_failover && role != Role::Frontend {
            finding.outcome = KillOutcome::PartlyAffected;
            if finding.status == Status::Passed {
                finding.causes.clear();
            }
        }
    }

    /// Whether the user has accepted an outage of this check until the node returns, and so also a shorter one.
    fn is_accepted(&self, finding: &Finding<'_>, hit: &[&'a Impact], seen: &Seen<'_>) -> bool {
        let is_shorter = match finding.outcome {
            KillOutcome::PartlyAffected | KillOutcome::FailedOver | KillOutcome::NoQuorum => true,
            KillOutcome::TooShort => !hit.iter().any(|impact| self.is_moving(impact, seen)),
            _ => false,
        };
        is_shorter && self.are_accepted(&self.suspects(hit))
    }

    pub(super) fn are_accepted(&self, culprits: &[&Impact]) -> bool {
        !culprits.is_empty() && culprits.iter().all(|impact| self.rules.accepted.contains(&impact.workload))
    }

    /// Why the check still failed when the test ended, which it does after the first kill that leaves one failing.
    fn lasting_error<'w>(&self, witness: &'w Witness<'_>) -> Option<&'w str> {
        if self.index + 1 < self.run.faults.len() {
            return None;
        }
        match witness.check.unrecovered.as_ref()? {
            Unrecovered::Failing { error, .. } | Unrecovered::Unsteady { error, .. } => Some(error),
            Unrecovered::NotAwaited if self.fault.converged.is_none() => {
                witness.measured.samples.last()?.error.as_deref()
            }
            Unrecovered::NotAwaited | Unrecovered::Outstanding { .. } => None,
        }
    }

    /// The check worked again while the node was off.
    fn failover(&self, hit: &[&'a Impact], outage: Seconds, limit: Seconds) -> Finding<'a> {
        if outage == 0.0 {
            return Finding::new(KillOutcome::NotAffected, Status::Passed);
        }
        let is_restarted = |impact: &Impact| impact.fate == Some(Fate::Replaced);
        let restarted = select(hit, is_restarted);
        // A workload that the check is not known to depend on excuses only the time of its own restart.
        let others = select(&self.impacts, is_restarted);
        let excused = others.iter().filter_map(|impact| impact.replaced_after).fold(0.0, f64::max);
        let is_allowed = !restarted.is_empty() || outage <= limit + excused;
        let status = if is_allowed { Status::Passed } else { Status::Failed };
        if outage > limit && self.fault.lost_quorum {
            return Finding::new(KillOutcome::NoQuorum, Status::NotRun);
        }
        let slow = if outage > limit { most_likely([restarted, hit.to_vec(), others]) } else { Vec::new() };
        Finding::new(KillOutcome::FailedOver, status).blaming(slow, Cause::of_slow_failover)
    }

    /// The check did not work when the node returned.
    fn outage(&self, hit: &[&'a Impact], seen: &Seen<'_>, outage: Seconds, limit: Seconds) -> Finding<'a> {
        let is_explained = hit.iter().any(|impact| is_stuck(impact));
        if seen.last_failure.is_none() && (!is_explained || outage == 0.0) {
            return Finding::new(KillOutcome::TooShort, Status::NotRun);
        }
        let mut broken = Vec::new();
        if !is_explained {
            if self.fault.lost_quorum {
                return Finding::new(KillOutcome::NoQuorum, Status::NotRun);
            }
            let moving = select(hit, |impact| self.is_moving(impact, seen));
            let stuck_elsewhere = self.impacts.iter().any(|impact| is_stuck(impact));
            if !moving.is_empty() || !(outage > limit || stuck_elsewhere) {
                return Finding::new(KillOutcome::TooShort, Status::NotRun).blaming(moving, Cause::of_outage);
            }
            if !stuck_elsewhere {
                broken = self.broken_pods(self.fault.start..self.returned, &self.fault.nodes);
            }
        }
        let mut culprits = self.suspects(hit);
        let accepted = self.are_accepted(&culprits);
        let status = if accepted { Status::Passed } else { Status::Failed };
        culprits.retain(|impact| broken.iter().all(|cause| cause.workload != impact.workload));
        let lacks_values = seen.last_failure.is_some_and(|sample| sample.lacks_values);
        let explain = if lacks_values { Cause::of_missing_values } else { Cause::of_outage };
        let mut finding = Finding::new(KillOutcome::DownUntilReturned, status).blaming(culprits, explain);
        finding.causes.extend(broken);
        Finding { accepted, ..finding }
    }

    /// The workloads to blame if the check fails until the node returns. They do not depend on its requests.
    pub(super) fn suspects(&self, hit: &[&'a Impact]) -> Vec<&'a Impact> {
        let is_quorum_member = |impact: &Impact| impact.workload.kind != "Deployment";
        most_likely([
            select(hit, is_stuck),
            select(hit, |impact| matches!(impact.fate, Some(Fate::Failing(_))) && impact.lost_all()),
            select(hit, |impact| self.wiped_store(impact).is_some()),
            select(hit, |impact| impact.lost_all() && impact.fate != Some(Fate::Replaced)),
            [select(&self.impacts, is_stuck), select(hit, is_quorum_member)].concat(),
            select(hit, Impact::lost_all),
            hit.to_vec(),
        ])
    }

    /// Whether the workload might have served if its node had stayed off for longer.
    fn is_moving(&self, impact: &Impact, seen: &Seen<'_>) -> bool {
        // Without a readiness probe, a Pod is Ready before it listens.
        let may_be_starting = impact.fate == Some(Fate::Replaced) && !impact.has_readiness_probe && !seen.has_changed();
        self.is_on_its_way(impact) || (may_be_starting && self.was_cut_short())
    }
}
