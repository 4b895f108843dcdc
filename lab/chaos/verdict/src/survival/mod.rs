//! `[survival]`: gives each kill of a node one outcome, and says whether the application survives it.
//!
//! The runner records each workload's [`Fate`] just before the node returns. Together with what the checks had
//! [`Seen`] until then, that tells a failover from an outage that only the node's return has ended.
//!
//! Every observation becomes a `Finding`, and none is dropped: `outage` has those of requests, writes and reads,
//! `workloads` those of missing Pods, `pages` those of changed bodies, and `damage` those of lost data and broken Pods.
//! The worst finding is the outcome, and the kill lists the others.

mod causes;
mod damage;
mod erased;
mod fate;
mod outage;
mod pages;
#[cfg(test)]
mod properties;
mod reads;
mod requests;
mod seen;
mod store;
#[cfg(test)]
mod tests;
mod volumes;
mod workloads;

use std::{collections::BTreeSet, ops::Range};

use serde::Serialize;
use trellis_lab_history::result::DataResult;

pub use self::{
    causes::Cause, damage::kill_at, pages::Comparison, reads::read_samples, requests::write_samples, seen::Seen,
    volumes::Volumes,
};
pub use crate::record::{Anchor, Fate};
pub use crate::run::{DataRequests, Rules, Store};
use crate::{
    Seconds,
    check::{CheckKind, CheckSpec},
    impact::Impact,
    objects::Workload,
    outages::{Availability, senders::Senders},
    outcome::Status,
    record::FaultRecord,
    run::{CheckRecord, Run},
};

/// From the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum KillOutcome {
    NotAffected,
    /// A database's port or a preset's writes failed for a while, and the pages did not.
    PartlyAffected,
    FailedOver,
    /// A store without a volume lost all of its Pods, or a wipe erased the only copy.
    DataGone,
    /// A wipe erased a replica's data, and nothing has looked for it.
    DataUnchecked,
    TooShort,
    /// The control plane had no quorum without the node, so no failover could be tested.
    NoQuorum,
    DownUntilReturned,
    ChangedAfterwards,
}

impl KillOutcome {
    pub fn words(self) -> &'static str {
        match self {
            Self::NotAffected => "not affected",
            Self::PartlyAffected => "partly affected",
            Self::FailedOver => "failed over",
            Self::DataGone => "data is gone",
            Self::DataUnchecked => "data not checked",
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
    /// Every check that failed, whether or not it decided the outcome.
    pub failures: Vec<FailedCheck>,
    /// The stores without a volume that lost all of their Pods.
    pub wiped: BTreeSet<Workload>,
    /// The checks whose bodies changed, by their indexes.
    #[serde(skip)]
    pub changed_pages: BTreeSet<usize>,
}

#[derive(Clone, Debug, Serialize)]
pub struct FailedCheck {
    pub name: String,
    pub outage: Seconds,
}

/// How much a check's outages count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    /// It shows what the application's users see.
    Frontend,
    /// It addresses the database behind a page, whose clients may not notice a failover.
    Backend,
}

/// A check, or the writes or reads of a data check.
struct Witness<'a> {
    check: &'a CheckRecord,
    measured: &'a Availability,
    role: Role,
    /// Whether a short kill needs none of its requests for an answer.
    may_be_silent: bool,
}

/// What one observation says about one kill.
struct Finding<'a> {
    /// `None` for damage that no request has shown.
    witness: Option<&'a Witness<'a>>,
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
    let of_data: Vec<Availability> = run.data_requests.iter().map(|requests| measure(run, &requests.record)).collect();
    let witnesses = witnesses(run, measured, &of_data);
    let mut waived = vec![Vec::new(); measured.len()];
    let mut kills = Vec::new();
    for (index, fault) in run.faults.iter().enumerate() {
        let impacts = fault.impacts.iter().filter(|impact| run.workloads.contains(&impact.workload)).collect();
        let returned = fault.undo_started.unwrap_or(run.duration);
        let judge = Judge { run, rules, index, fault, impacts, returned };
        let mut findings: Vec<Finding<'_>> = witnesses.iter().map(|witness| judge.requests(witness)).collect();
        for (waived, finding) in waived.iter_mut().zip(&findings) {
            if finding.status != Status::Failed {
                waived.push(index);
            }
        }
        findings.extend(judge.workloads(&witnesses));
        findings.extend(judge.page_changes().map(|change| judge.page(change)));
        findings.extend(judge.damage(data));
        kills.push(judge.kill(&findings));
    }
    for (availability, waived) in measured.iter_mut().zip(waived) {
        availability.waived = waived;
    }
    kills
}

fn measure(run: &Run, check: &CheckRecord) -> Availability {
    // A client waits for each answer, so a failure stands for as much time as it may have taken.
    let spec = CheckSpec { interval: check.spec.interval.max(check.spec.timeout), ..check.spec.clone() };
    let senders = Senders::new(&run.faults, &run.node_readiness, &run.nodes, run.duration, spec.timeout_scale);
    Availability::of(&spec, check.samples.clone(), &senders, &run.faults)
}

/// The checks that repeat come first, in their order.
fn witnesses<'a>(run: &'a Run, measured: &'a [Availability], of_data: &'a [Availability]) -> Vec<Witness<'a>> {
    let checks = run.checks.iter().filter(|check| check.one_time.is_none());
    let has_commands = run.data_requests.iter().any(|requests| !requests.is_preset);
    let has_page = has_commands || checks.clone().any(|check| !is_connection(check));
    let mut witnesses = Vec::new();
    for (check, measured) in checks.zip(measured) {
        let role = if is_connection(check) && has_page { Role::Backend } else { Role::Frontend };
        witnesses.push(Witness { check, measured, role, may_be_silent: false });
    }
    for (requests, measured) in run.data_requests.iter().zip(of_data) {
        let role = if requests.is_preset && has_page { Role::Backend } else { Role::Frontend };
        let may_be_silent = requests.record.spec.kind == CheckKind::Writes && requests.is_preset;
        witnesses.push(Witness { check: &requests.record, measured, role, may_be_silent });
    }
    witnesses
}

fn is_connection(check: &CheckRecord) -> bool {
    check.spec.kind == CheckKind::Connection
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

impl Finding<'_> {
    fn new(outcome: KillOutcome, status: Status) -> Self {
        let causes = Vec::new();
        Self { witness: None, outcome, status, causes, accepted: false, evidence: String::new() }
    }

    fn blaming(self, impacts: Vec<&Impact>, explain: fn(&Impact) -> Cause) -> Self {
        Self { causes: impacts.into_iter().map(explain).collect(), ..self }
    }

    fn accept(self) -> Self {
        Self { status: Status::Passed, accepted: true, ..self }
    }

    fn severity(&self) -> (u8, KillOutcome) {
        let status = match self.status {
            Status::Passed => 0,
            Status::NotRun => 1,
            Status::Failed => 2,
        };
        (status, self.outcome)
    }

    fn is_down(&self) -> bool {
        self.outcome >= KillOutcome::TooShort
    }

    fn is_of_page(&self) -> bool {
        self.witness.is_some_and(|witness| witness.role == Role::Frontend && !is_connection(witness.check))
    }
}

impl Judge<'_> {
    /// The worst finding decides. Of several, one of a page comes before one of a port.
    fn kill(&self, findings: &[Finding<'_>]) -> Kill {
        let worst = findings.iter().map(Finding::severity).max();
        let decisive: Vec<&Finding<'_>> = findings.iter().filter(|one| Some(one.severity()) == worst).collect();
        let first = decisive.iter().min_by_key(|finding| (finding.evidence.is_empty(), !finding.is_of_page()));
        let outcome = first.map_or(KillOutcome::TooShort, |finding| finding.outcome);
        let wipes = findings.iter().filter(|finding| finding.outcome == KillOutcome::DataGone);
        let causes = decisive.iter().copied().chain(wipes.clone()).flat_map(|finding| finding.causes.clone());
        let causes = BTreeSet::from_iter(causes);

        // A failover is timed by what users see.
        let is_timed = |one: &&Finding<'_>| one.outcome != KillOutcome::PartlyAffected || one.outcome == outcome;
        let longest = |during: Range<Seconds>| {
            let outage_of = |witness: &Witness<'_>| {
                let own = witness.measured.outages.iter().filter(|outage| outage.fault == Some(self.index));
                own.fold(0.0, |sum, one| sum + (one.until.min(during.end) - one.from.max(during.start)).max(0.0))
            };
            findings.iter().filter(is_timed).filter_map(|finding| finding.witness).map(outage_of).fold(0.0, f64::max)
        };
        let failures = findings
            .iter()
            .filter_map(|finding| finding.witness)
            .map(|witness| FailedCheck { name: witness.check.spec.name.clone(), outage: self.outage_of(witness) });
        let is_noticed = findings.iter().any(|finding| finding.witness.is_some() && finding.is_down());
        let unobserved = if is_noticed { Vec::new() } else { select(&self.impacts, Impact::is_absent) };
        Kill {
            node: self.fault.nodes.join(", "),
            fault: self.index,
            outcome,
            status: first.map_or(Status::NotRun, |finding| finding.status),
            outage: longest(0.0..f64::INFINITY),
            outage_while_off: longest(0.0..self.returned),
            outage_after_return: longest(self.returned..f64::INFINITY),
            evidence: first.map(|first| evidence(first, findings)).unwrap_or_default(),
            causes: causes.into_iter().collect(),
            accepted: decisive.iter().any(|finding| finding.accepted),
            workloads: self.impacts.iter().map(|impact| impact.workload.clone()).collect(),
            unobserved: unobserved.into_iter().map(Cause::of_outage).collect(),
            failures: failures.filter(|failure| failure.outage > 0.0).collect(),
            wiped: wipes.flat_map(|finding| &finding.causes).map(|cause| cause.workload.clone()).collect(),
            changed_pages: self.page_changes().map(|change| change.check).collect(),
        }
    }
}

/// The error of the finding that decides, and all damage.
fn evidence(first: &Finding<'_>, findings: &[Finding<'_>]) -> String {
    let of_check = first.witness.map(|_| first);
    let damage = findings.iter().filter(|finding| finding.witness.is_none());
    let mut sentences: Vec<&str> = of_check.into_iter().chain(damage).map(|one| one.evidence.trim()).collect();
    let mut pages = findings.iter().filter(|finding| finding.is_of_page()).peekable();
    let is_down_behind = first.outcome == KillOutcome::DownUntilReturned && first.witness.is_some();
    if is_down_behind && pages.peek().is_some() && !pages.any(Finding::is_down) {
        sentences.push("The pages worked meanwhile.");
    }
    sentences.retain(|sentence| !sentence.is_empty());
    sentences.join(" ")
}
