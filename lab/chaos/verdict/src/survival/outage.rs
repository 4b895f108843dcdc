//! What the requests of one check say about a kill: a failover, or an outage that only the node's return has ended.

use super::{Cause, Fate, Finding, Judge, KillOutcome, Role, Seen, Witness, is_stuck, most_likely, select};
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
        if self.fault.converged.is_none() && self.run.error.is_some() {
            let finding = Finding::new(KillOutcome::TooShort, Status::NotRun);
            return Finding { evidence: "The test ended early.".to_owned(), ..finding };
        }
        if let Some(error) = self.lasting_error(witness) {
            return self.change(&hit, format!("{} worked before, and now gives: {error}.", check.spec.name));
        }
        let seen = Seen::of(&check.spec, measured.samples.iter(), self.fault.start..self.returned);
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
            finding.status = Status::Passed;
            finding.accepted = true;
        }

        let is_later_failure = |sample: &&Sample| sample.start >= self.fault.start && sample.error.is_some();
        let failure = seen.last_failure.or_else(|| measured.samples.iter().find(is_later_failure));
        if let Some(error) = failure.and_then(|sample| sample.error.as_ref())
            && outage > 0.0
        {
            finding.evidence = format!("{} failed: {}.", check.spec.name, error.trim_end_matches('.'));
        }
        let limit_applies = finding.is_limited || finding.outcome == KillOutcome::FailedOver;
        if limit_applies && finding.status == Status::Failed {
            finding.evidence += &format!(" The limit is {limit} s.");
        }
        finding
    }

    /// Corrects the status for the check's role, and for a limit that replaces the verdict's own judgement.
    fn apply_limit(&self, finding: &mut Finding<'_>, role: Role, is_exceeded: bool) {
        let rules = self.rules;
        let is_failover = finding.outcome == KillOutcome::FailedOver;
        finding.is_limited = match (role, finding.outcome) {
            _ if finding.accepted => false,
            // However large the limit is, a longer loss of the node would exceed it.
            (_, KillOutcome::DownUntilReturned) if rules.waits => false,
            (_, KillOutcome::TooShort) if rules.waits && !is_exceeded => false,
            (Role::Backend, _) => rules.has_stated_limit,
            (Role::Frontend, _) => rules.fixed_limit,
        };
        if finding.is_limited {
            finding.status = if is_exceeded { Status::Failed } else { Status::Passed };
        } else if role == Role::Backend && is_failover {
            finding.status = Status::Passed;
        }
        if is_failover && role != Role::Frontend {
            if self.has_frontend {
                finding.outcome = KillOutcome::PartlyAffected;
            }
            if finding.status == Status::Passed {
                finding.causes.clear();
            }
        }
    }

    /// Whether the user has accepted an outage of this check until the node returns, and so also a shorter one.
    fn is_accepted(&self, finding: &Finding<'_>, hit: &[&'a Impact], seen: &Seen<'_>) -> bool {
        let is_shorter = match finding.outcome {
            KillOutcome::PartlyAffected | KillOutcome::FailedOver => true,
            KillOutcome::TooShort => !hit.iter().any(|impact| self.is_moving(impact, seen)),
            _ => false,
        };
        is_shorter && self.are_accepted(&self.suspects(hit))
    }

    fn are_accepted(&self, culprits: &[&Impact]) -> bool {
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
            return Finding::new(KillOutcome::NoQuorum, Status::Passed);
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
        let mut crashes = Vec::new();
        if !is_explained {
            if self.fault.lost_quorum {
                return Finding::new(KillOutcome::NoQuorum, Status::Passed);
            }
            let moving = select(hit, |impact| self.is_moving(impact, seen));
            let stuck_elsewhere = self.impacts.iter().any(|impact| is_stuck(impact));
            if !moving.is_empty() || !(outage > limit || stuck_elsewhere) {
                return Finding::new(KillOutcome::TooShort, Status::NotRun).blaming(moving, Cause::of_outage);
            }
            if !stuck_elsewhere {
                crashes = self.crashes(self.fault.start..self.returned);
            }
        }
        let mut culprits = self.suspects(hit);
        let accepted = self.are_accepted(&culprits);
        let status = if accepted { Status::Passed } else { Status::Failed };
        culprits.retain(|impact| crashes.iter().all(|crash| crash.workload != impact.workload));
        let mut finding = Finding::new(KillOutcome::DownUntilReturned, status).blaming(culprits, Cause::of_outage);
        finding.causes.extend(crashes);
        Finding { accepted, ..finding }
    }

    /// The workloads to blame if the check fails until the node returns. They do not depend on its requests.
    fn suspects(&self, hit: &[&'a Impact]) -> Vec<&'a Impact> {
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
        let off = self.returned - self.fault.start;
        let was_cut_short = off < self.rules.patience;
        match &impact.fate {
            Some(Fate::Starting) => true,
            Some(Fate::Unnoticed) => was_cut_short,
            Some(Fate::Awaited) => {
                off < self.rules.reaction || ((impact.fenced || impact.has_network_disks) && was_cut_short)
            }
            // Without a readiness probe, a Pod is Ready before it listens.
            Some(Fate::Replaced) => !impact.has_readiness_probe && was_cut_short && !seen.has_changed(),
            Some(Fate::Reduced | Fate::Failing(_) | Fate::Stuck(_)) | None => false,
        }
    }
}
