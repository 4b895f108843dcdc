//! `[survival]`: gives each kill of a node one outcome, and says whether the application survives it.
//!
//! The runner records each workload's [`Fate`] just before the node returns. Together with what the checks had
//! [`Seen`] until then, that tells a failover from an outage that only the node's return has ended.

mod causes;
mod fate;
mod seen;
#[cfg(test)]
mod tests;
mod volumes;

use std::{collections::BTreeSet, ops::Range};

use serde::{Deserialize, Serialize};

pub use self::{
    causes::Cause,
    fate::{Anchor, Fate},
    seen::Seen,
    volumes::Volumes,
};
use crate::{
    Seconds,
    impact::Impact,
    objects::Workload,
    outages::{Availability, recovery::Unrecovered},
    outcome::Status,
    record::{FaultRecord, Sample},
    report::data::DataResult,
    run::{CheckRecord, Run},
};

/// How the name of a `tcp` check starts.
const CONNECTION: &str = "tcp:";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Rules {
    /// What the verdict calls the application.
    pub application: String,
    /// The workloads that may be down for as long as their node is.
    pub accepted: BTreeSet<Workload>,
    /// Those of which the checks see only a health endpoint or a port.
    pub health_only: BTreeSet<Workload>,
    pub left_out: Vec<String>,
    /// Whether `max_outage` alone judges the length of an outage.
    pub fixed_limit: bool,
    /// The longest that a node stays off for a replacement.
    pub patience: Seconds,
    /// How long the cluster may take to create a replacement.
    pub reaction: Seconds,
}

/// From the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum KillOutcome {
    NotAffected,
    FailedOver,
    /// The control plane had no quorum without the node, which is not the application's fault.
    NoQuorum,
    TooShort,
    DownUntilReturned,
    ChangedAfterwards,
}

impl KillOutcome {
    pub fn words(self) -> &'static str {
        match self {
            Self::NotAffected => "not affected",
            Self::FailedOver => "failed over",
            Self::NoQuorum => "cannot fail over",
            Self::TooShort => "too short to tell",
            Self::DownUntilReturned => "down until the node returned",
            Self::ChangedAfterwards => "changed afterwards",
        }
    }
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Kill {
    pub node: String,
    /// The index of the fault.
    pub fault: usize,
    pub outcome: KillOutcome,
    pub status: Status,
    /// How long the worst check failed.
    pub outage: Seconds,
    pub outage_while_off: Seconds,
    pub outage_after_return: Seconds,
    /// What the checks saw, in sentences.
    pub evidence: String,
    pub causes: Vec<Cause>,
    /// Whether it passes only because the user has accepted its causes.
    pub accepted: bool,
    /// The workloads that lost a Pod.
    pub workloads: BTreeSet<Workload>,
    /// Those that had no Ready Pod until the node returned, although no check stayed down.
    pub unobserved: Vec<Cause>,
}

/// What one check says about one kill.
struct Finding {
    /// Its index among the checks that repeat.
    check: usize,
    outcome: KillOutcome,
    status: Status,
    causes: Vec<Cause>,
    accepted: bool,
    evidence: String,
}

struct Judge<'a> {
    run: &'a Run,
    rules: &'a Rules,
    index: usize,
    fault: &'a FaultRecord,
    /// What the kill did to the application's workloads.
    impacts: Vec<&'a Impact>,
    /// When the node was switched on again.
    returned: Seconds,
}

/// `measured` belongs to the checks that repeat. An outage that its kill allows is waived there.
pub(crate) fn judge(run: &Run, measured: &mut [Availability], data: &[DataResult]) -> Vec<Kill> {
    let Some(rules) = &run.survival else { return Vec::new() };
    let mut kills = Vec::new();
    for (index, fault) in run.faults.iter().enumerate() {
        let impacts = fault.impacts.iter().filter(|impact| run.workloads.contains(&impact.workload)).collect();
        let returned = fault.undo_started.unwrap_or(run.duration);
        let judge = Judge { run, rules, index, fault, impacts, returned };
        let checks = run.checks.iter().filter(|check| check.one_time.is_none());
        let mut findings = Vec::new();
        for (position, (check, availability)) in checks.zip(&mut *measured).enumerate() {
            let mut finding = judge.check(position, check, availability);
            // A failover is timed by what users see. Clients of a database may not notice one of its members.
            if finding.outcome == KillOutcome::FailedOver && is_behind_page(check, run) {
                finding = Finding::new(position, KillOutcome::NotAffected, Status::Passed);
            }
            if finding.status != Status::Failed {
                availability.waived.push(index);
            }
            findings.push(finding);
        }
        findings.extend(judge.damage(data));
        kills.push(judge.kill(&findings, measured));
    }
    kills
}

fn is_connection(check: &Availability) -> bool {
    check.name.starts_with(CONNECTION)
}

/// Whether the check only connects to a workload that a page depends on.
fn is_behind_page(check: &CheckRecord, run: &Run) -> bool {
    let mut pages = run.checks.iter().filter(|page| page.one_time.is_none() && !page.spec.name.starts_with(CONNECTION));
    let depends =
        |page: &CheckRecord| check.dependencies.direct.iter().any(|one| page.dependencies.indirect.contains(one));
    check.spec.name.starts_with(CONNECTION) && pages.any(depends)
}

fn is_stuck(impact: &Impact) -> bool {
    impact.fate.as_ref().is_some_and(Fate::is_stuck)
}

/// The first of the groups that is not empty.
fn most_likely<'a>(groups: impl IntoIterator<Item = Vec<&'a Impact>>) -> Vec<&'a Impact> {
    groups.into_iter().find(|group| !group.is_empty()).unwrap_or_default()
}

fn select<'a>(impacts: &[&'a Impact], is_wanted: impl Fn(&Impact) -> bool) -> Vec<&'a Impact> {
    impacts.iter().copied().filter(|impact| is_wanted(impact)).collect()
}

impl Finding {
    fn new(check: usize, outcome: KillOutcome, status: Status) -> Self {
        Self { check, outcome, status, causes: Vec::new(), accepted: false, evidence: String::new() }
    }

    fn blaming(self, impacts: Vec<&Impact>, explain: fn(&Impact) -> Cause) -> Self {
        Self { causes: impacts.into_iter().map(explain).collect(), ..self }
    }
}

impl Judge<'_> {
    fn is_last(&self) -> bool {
        self.index + 1 == self.run.faults.len()
    }

    fn check(&self, position: usize, check: &CheckRecord, measured: &Availability) -> Finding {
        let hit = select(&self.impacts, |impact| check.dependencies.contains(&impact.workload));
        if self.fault.converged.is_none() && self.run.error.is_some() {
            let finding = Finding::new(position, KillOutcome::TooShort, Status::NotRun);
            return Finding { evidence: "The test ended early.".to_owned(), ..finding };
        }
        if let Some(error) = self.lasting_error(check, measured) {
            let evidence = format!("{} worked before, and now gives: {error}.", check.spec.name);
            return Finding { check: position, ..self.change(&hit, evidence) };
        }
        let seen = Seen::of(&check.spec, measured.samples.iter(), self.fault.start..self.returned);
        let (outage, limit) = (measured.outage_of(Some(self.index)), check.spec.max_outage.as_secs_f64());
        // A page can outlast its database for a while, and then fail until that has started again.
        let is_delayed = outage > limit && hit.iter().any(|impact| is_stuck(impact));
        let mut finding = if seen.has_recovered(&hit) && !is_delayed {
            // An outage is measured in whole intervals, which are long for a slow page.
            let margin = if self.rules.fixed_limit { 0.0 } else { check.spec.interval.as_secs_f64() };
            self.failover(position, &hit, outage, limit + margin)
        } else {
            self.outage(position, &hit, &seen, outage, limit)
        };
        if self.rules.fixed_limit && !finding.accepted {
            finding.status = if outage > limit { Status::Failed } else { Status::Passed };
        }
        let is_later_failure = |sample: &&Sample| sample.start >= self.fault.start && sample.error.is_some();
        let failure = seen.last_failure.or_else(|| measured.samples.iter().find(is_later_failure));
        if let Some(error) = failure.filter(|_| outage > 0.0).and_then(|sample| sample.error.as_ref()) {
            finding.evidence = format!("{} failed: {error}.", check.spec.name);
        }
        let limit_applies = self.rules.fixed_limit || finding.outcome == KillOutcome::FailedOver;
        if limit_applies && finding.status == Status::Failed {
            finding.evidence += &format!(" The limit is {limit} s.");
        }
        finding
    }

    /// Why the check still failed when the test ended, which it does after the first kill that leaves one failing.
    fn lasting_error<'c>(&self, check: &'c CheckRecord, measured: &'c Availability) -> Option<&'c str> {
        match check.unrecovered.as_ref().filter(|_| self.is_last())? {
            Unrecovered::Failing { error, .. } | Unrecovered::Unsteady { error, .. } => Some(error),
            Unrecovered::NotAwaited if self.fault.converged.is_none() => measured.samples.last()?.error.as_deref(),
            Unrecovered::NotAwaited | Unrecovered::Outstanding { .. } => None,
        }
    }

    fn change(&self, hit: &[&Impact], evidence: String) -> Finding {
        let volatile = |impact: &Impact| impact.lost_all() && !impact.has_claim;
        let databases = select(hit, |impact| volatile(impact) && self.is_database(&impact.workload));
        let groups =
            [databases, select(hit, volatile), select(hit, Impact::lost_all), hit.to_vec(), self.impacts.clone()];
        let finding = Finding::new(0, KillOutcome::ChangedAfterwards, Status::Failed);
        Finding { evidence, ..finding.blaming(most_likely(groups), Cause::of_change) }
    }

    fn is_database(&self, workload: &Workload) -> bool {
        self.run.profiles.iter().any(|profile| profile.is_volatile_database(workload))
    }

    /// What no request shows: lost writes, and Pods that are not Ready again.
    fn damage(&self, data: &[DataResult]) -> Option<Finding> {
        let mut violations = data.iter().flat_map(|data| &data.outcome.violations);
        if let Some(violation) = violations.find(|violation| violation.fault == Some(self.index)) {
            let stores = select(&self.impacts, |impact| impact.has_claim);
            return Some(self.change(&stores, violation.message.clone()));
        }
        let problems = self.run.cluster.iter().flat_map(|outcome| &outcome.violations);
        let mut unconverged = problems.filter(|_| self.fault.converged.is_none() && self.run.error.is_none());
        unconverged.find_map(|problem| {
            let named = |workload: &Workload| problem.message.contains(&format!("{workload} "));
            let hit = select(&self.impacts, |impact| named(&impact.workload));
            self.run.workloads.iter().any(named).then(|| self.change(&hit, problem.message.clone()))
        })
    }

    /// The check worked again while the node was off.
    fn failover(&self, position: usize, hit: &[&Impact], outage: Seconds, limit: Seconds) -> Finding {
        if outage == 0.0 {
            return Finding::new(position, KillOutcome::NotAffected, Status::Passed);
        }
        let is_restarted = |impact: &Impact| impact.fate == Some(Fate::Replaced);
        let restarted = select(hit, is_restarted);
        // A workload that the check is not known to depend on excuses only the time of its own restart.
        let others = select(&self.impacts, is_restarted);
        let excused = others.iter().filter_map(|impact| impact.replaced_after).fold(0.0, f64::max);
        let is_allowed = !restarted.is_empty() || outage <= limit + excused;
        let status = if is_allowed { Status::Passed } else { Status::Failed };
        if outage > limit && self.fault.lost_quorum {
            return Finding::new(position, KillOutcome::NoQuorum, Status::Passed);
        }
        let slow = if outage > limit { most_likely([restarted, hit.to_vec(), others]) } else { Vec::new() };
        Finding::new(position, KillOutcome::FailedOver, status).blaming(slow, Cause::of_slow_failover)
    }

    /// The check did not work when the node returned.
    fn outage(&self, position: usize, hit: &[&Impact], seen: &Seen<'_>, outage: Seconds, limit: Seconds) -> Finding {
        let mut culprits = select(hit, is_stuck);
        if seen.last_failure.is_none() && (culprits.is_empty() || outage == 0.0) {
            return Finding::new(position, KillOutcome::TooShort, Status::NotRun);
        }
        if culprits.is_empty() {
            if self.fault.lost_quorum {
                return Finding::new(position, KillOutcome::NoQuorum, Status::Passed);
            }
            let moving = select(hit, |impact| self.is_moving(impact, seen));
            let stuck_elsewhere = self.impacts.iter().any(|impact| is_stuck(impact));
            if !moving.is_empty() || !(outage > limit || stuck_elsewhere) {
                return Finding::new(position, KillOutcome::TooShort, Status::NotRun).blaming(moving, Cause::of_outage);
            }
            let is_quorum_member = |impact: &Impact| impact.workload.kind != "Deployment";
            let unlisted = [select(&self.impacts, is_stuck), select(hit, is_quorum_member)].concat();
            let unready = select(hit, |impact| impact.lost_all() && impact.fate != Some(Fate::Replaced));
            let databases = select(hit, |impact| impact.lost_all() && self.is_database(&impact.workload));
            culprits = most_likely([databases, unready, unlisted, select(hit, Impact::lost_all), hit.to_vec()]);
        }
        let is_accepted = |impact: &&Impact| self.rules.accepted.contains(&impact.workload);
        let accepted = !culprits.is_empty() && culprits.iter().all(is_accepted);
        let status = if accepted { Status::Passed } else { Status::Failed };
        let finding = Finding::new(position, KillOutcome::DownUntilReturned, status);
        Finding { accepted, ..finding.blaming(culprits, Cause::of_outage) }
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

    /// The worst finding decides. Of several, one of a page comes before one of a port.
    fn kill(&self, findings: &[Finding], measured: &[Availability]) -> Kill {
        let severity = |finding: &Finding| {
            let status = [Status::Passed, Status::NotRun, Status::Failed].iter().position(|one| *one == finding.status);
            (status, finding.outcome)
        };
        let worst = findings.iter().map(severity).max();
        let decisive: Vec<&Finding> = findings.iter().filter(|finding| Some(severity(finding)) == worst).collect();
        let is_port = |finding: &Finding| measured.get(finding.check).is_none_or(is_connection);
        let first = decisive.iter().min_by_key(|finding| (finding.evidence.is_empty(), is_port(finding)));
        let outcome = first.map_or(KillOutcome::TooShort, |finding| finding.outcome);
        let causes: BTreeSet<Cause> = decisive.iter().flat_map(|finding| finding.causes.clone()).collect();

        let mut evidence = first.map(|finding| finding.evidence.trim().to_owned()).unwrap_or_default();
        let has_pages = measured.iter().any(|check| !is_connection(check));
        let is_down = |finding: &&Finding| finding.outcome > KillOutcome::FailedOver;
        if outcome == KillOutcome::DownUntilReturned && has_pages && findings.iter().filter(is_down).all(is_port) {
            evidence += " The pages worked meanwhile.";
        }
        let longest = |during: Range<Seconds>| {
            let outage_of = |check: &Availability| {
                let own = check.outages.iter().filter(|outage| outage.fault == Some(self.index));
                own.fold(0.0, |sum, one| sum + (one.until.min(during.end) - one.from.max(during.start)).max(0.0))
            };
            let affected = findings.iter().filter(|finding| finding.outcome != KillOutcome::NotAffected);
            affected.filter_map(|finding| measured.get(finding.check)).map(outage_of).fold(0.0, f64::max)
        };
        let is_absent = |impact: &Impact| impact.lost_all() && impact.fate != Some(Fate::Replaced);
        let unobserved = select(&self.impacts, |impact| is_absent(impact) && !findings.iter().any(|one| is_down(&one)));
        Kill {
            node: self.fault.nodes.join(", "),
            fault: self.index,
            outcome,
            status: first.map_or(Status::NotRun, |finding| finding.status),
            outage: longest(0.0..f64::INFINITY),
            outage_while_off: longest(0.0..self.returned),
            outage_after_return: longest(self.returned..f64::INFINITY),
            evidence,
            causes: causes.into_iter().collect(),
            accepted: decisive.iter().any(|finding| finding.accepted),
            workloads: self.impacts.iter().map(|impact| impact.workload.clone()).collect(),
            unobserved: unobserved.into_iter().map(Cause::of_outage).collect(),
        }
    }
}
