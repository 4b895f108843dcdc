//! Turns the recorded requests and replacements into figures and judges them against the scenario's expectations.

mod evidence;
pub mod recovery;
pub mod senders;
#[cfg(test)]
mod verdicts;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use serde::Serialize;

use self::{
    recovery::Unrecovered,
    senders::{Excuse, Senders, Silence},
};
use super::{causes, check::CheckSpec, dependencies::Dependencies, impact::Impact};
use crate::{
    Seconds,
    outcome::{Limit, Outcome, Violation},
    record::{FaultKind, FaultRecord, Sample},
};

/// Failures that are closer together belong to one outage, even with successes between them.
const OUTAGE_GAP: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Percentiles {
    pub count: usize,
    pub p50: f64,
    pub p99: f64,
    pub max: f64,
}

impl Percentiles {
    /// By nearest rank.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let (count, max) = (values.len(), *values.last()?);
        let rank = |percent: usize| values[(count * percent).div_ceil(100) - 1];
        Some(Self { count, p50: rank(50), p99: rank(99), max })
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Outage {
    pub from: Seconds,
    pub until: Seconds,
    pub failures: usize,
    /// The index of the latest fault that had started.
    pub fault: Option<usize>,
}

/// One application check's results.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Availability {
    pub name: String,
    pub requests: usize,
    pub failures: usize,
    /// Of the successful requests.
    pub latency: Option<Percentiles>,
    pub errors: BTreeMap<String, usize>,
    pub outages: Vec<Outage>,
    /// The requests that are in none of the other figures.
    pub excused: BTreeMap<Excuse, usize>,
    /// Those of the failures that stand for a request that was due while no node was running.
    pub unsent: usize,
    #[serde(skip)]
    pub samples: Vec<Sample>,
    #[serde(skip)]
    pub excused_samples: Vec<(Excuse, Sample)>,
    #[serde(skip)]
    pub unrecovered: Option<Unrecovered>,
    /// The faults whose outages the rules of `[survival]` allow, or cannot judge.
    #[serde(skip)]
    pub waived: Vec<usize>,
    #[serde(skip)]
    silence: Option<Silence>,
    #[serde(skip)]
    blackouts: Vec<Range<Seconds>>,
}

/// A failure for each request that was due while no node was running.
fn unsent_requests(check: &CheckSpec, blackout: &Range<Seconds>) -> impl Iterator<Item = Sample> {
    let due = (0_u32..).map(|number| blackout.start + (check.interval * number).as_secs_f64());
    let failure = |start| Sample { start, error: Some("no node was running".to_owned()), ..Sample::default() };
    due.take_while(|at| *at < blackout.end).map(failure)
}

/// Whether a failure during `fault` can belong to an outage that began earlier. Overlapping faults share an outage,
/// but a fault that starts after the cluster has converged begins its own.
fn continues(outage: &Outage, fault: Option<usize>, faults: &[FaultRecord]) -> bool {
    match (outage.fault, fault) {
        (Some(earlier), Some(later)) if earlier != later => {
            faults[earlier].converged.is_none_or(|converged| converged > faults[later].start)
        }
        (earlier, later) => earlier == later,
    }
}

impl Availability {
    /// `recorded` has all of this check's requests.
    pub fn of(check: &CheckSpec, recorded: Vec<Sample>, senders: &Senders, faults: &[FaultRecord]) -> Self {
        let (silence, blackouts) = (senders.silence(check, &recorded), senders.blackouts());
        let mut samples = Vec::new();
        if check.is_sent_by_nodes() && !check.invariant {
            samples.extend(blackouts.iter().flat_map(|blackout| unsent_requests(check, blackout)));
        }
        let unsent = samples.len();
        let (mut excused, mut excused_samples) = (BTreeMap::new(), Vec::new());
        for sample in recorded {
            if let Some(excuse) = senders.excuse(check, &sample) {
                *excused.entry(excuse).or_default() += 1;
                excused_samples.push((excuse, sample));
            } else {
                samples.push(sample);
            }
        }
        samples.sort_by(|a, b| a.start.total_cmp(&b.start));
        Self { excused, unsent, excused_samples, silence, blackouts, ..Self::measure(check, samples, faults) }
    }

    /// `samples` are those that count, ordered by their start.
    pub fn measure(check: &CheckSpec, samples: Vec<Sample>, faults: &[FaultRecord]) -> Self {
        let (interval, gap) = (check.interval.as_secs_f64(), (OUTAGE_GAP * check.timeout_scale).as_secs_f64());
        let (mut outages, mut errors) = (Vec::<Outage>::new(), BTreeMap::new());
        let latency = Percentiles::of(samples.iter().filter(|s| s.error.is_none()).map(|s| s.latency));
        let nodes = samples.iter().filter_map(|sample| sample.node).max().map_or(1, |last| last + 1);
        let round = check.round(nodes).as_secs_f64();
        let mut previous = BTreeMap::new();
        for (index, sample) in samples.iter().enumerate() {
            // A node that fails turn after turn has one outage, however long the others' turns take.
            let own_previous =
                previous.insert(sample.node, sample).filter(|own| sample.start - own.start < 1.5 * round);
            let Some(error) = &sample.error else { continue };
            *errors.entry(error.clone()).or_default() += 1;
            // A failure stands for the time until the next request was sent.
            let longest = interval.max(if sample.node.is_none() { sample.latency } else { 0.0 });
            let next = samples.get(index + 1).map_or(f64::INFINITY, |next| next.start);
            let until = next.min(sample.start + longest);
            let follows_failure = samples[..index].last().into_iter().chain(own_previous).any(|s| s.error.is_some());
            // A request that was already overdue when a fault started did not fail because of that fault.
            let due = sample.start + latency.map_or(sample.latency, |usual| usual.p99.min(sample.latency));
            let fault = faults.iter().rposition(|fault| fault.start <= due);
            match outages.last_mut() {
                Some(last)
                    if (follows_failure || sample.start - last.until <= gap) && continues(last, fault, faults) =>
                {
                    last.until = until;
                    last.failures += 1;
                }
                _ => outages.push(Outage { from: sample.start, until, failures: 1, fault }),
            }
        }
        Self {
            name: check.name.clone(),
            requests: samples.len(),
            failures: errors.values().sum(),
            latency,
            errors,
            outages,
            samples,
            ..Self::default()
        }
    }

    /// The total length of the outages that began with a fault.
    pub(crate) fn outage_of(&self, fault: Option<usize>) -> Seconds {
        self.outages.iter().filter(|outage| outage.fault == fault).fold(0.0, |sum, o| sum + o.until - o.from)
    }

    pub(crate) fn success_percent(&self) -> f64 {
        100.0 * (self.requests - self.failures) as f64 / self.requests.max(1) as f64
    }

    pub fn judge(
        &self,
        check: &CheckSpec,
        dependencies: &Dependencies,
        faults: &[FaultRecord],
        nodes: &[String],
    ) -> Outcome {
        let explain =
            |fault: Option<usize>| fault.map(|index| causes::explain(&faults[index], dependencies)).unwrap_or_default();
        let limit = check.max_outage.as_secs_f64();
        let (mut violations, mut longest) = (Vec::new(), 0.0_f64);
        for index in [None].into_iter().chain((0..faults.len()).map(Some)) {
            let total = self.outage_of(index);
            longest = longest.max(total);
            if !check.invariant && index.is_some_and(|index| self.waived.contains(&index)) {
                continue;
            }
            let outages: Vec<&Outage> = self.outages.iter().filter(|outage| outage.fault == index).collect();
            let Some(first) = outages.first().filter(|_| check.invariant || total > limit) else { continue };
            let when = index.map_or("before the first fault".to_owned(), |i| format!("after {}", faults[i].label));
            let error = self.samples.iter().find(|s| s.start >= first.from && s.error.is_some());
            let error = error.and_then(|sample| sample.error.as_deref()).unwrap_or_default();
            let message = if check.invariant {
                let failures: usize = outages.iter().map(|outage| outage.failures).sum();
                format!("The invariant failed {when}; failures: {failures}. First error: {error}")
            } else {
                format!("Requests failed for {total:.1} s {when}; the limit is {limit} s. First error: {error}")
            };
            let until = outages.last().map(|last| last.until);
            let limit = (!check.invariant).then_some(Limit::MaxOutage);
            violations.push(Violation {
                until,
                causes: explain(index),
                limit,
                fault: index,
                ..Violation::at(first.from, message)
            });
        }
        if let (Some(Unrecovered::Failing { sender, at, error }), false) = (&self.unrecovered, check.invariant) {
            let fault = faults.iter().rposition(|fault| fault.start <= *at);
            let message = format!("It did not recover after healing. Last error, from {sender}: {error}");
            violations.push(Violation { limit: Some(Limit::MaxOutage), fault, ..Violation::at(*at, message) });
        }
        let percent = self.success_percent();
        if let Some(minimum) = check.min_success.filter(|minimum| self.requests > 0 && percent < *minimum) {
            let worst = self.outages.iter().max_by_key(|outage| outage.failures).and_then(|outage| outage.fault);
            let message = format!("{percent:.2}% of the requests succeeded; the minimum is {minimum}%.");
            violations.push(Violation {
                causes: explain(worst),
                limit: Some(Limit::MinSuccess),
                fault: worst,
                ..Violation::new(message)
            });
        }
        violations.extend(check.latency_p99.and_then(|limit| self.judge_latency(limit, faults)));
        let outcome = match self.shortfall(check, faults, nodes) {
            Some(why) if violations.is_empty() => Outcome::not_run(&self.name, why),
            _ => self.summarize(check, longest, violations),
        };
        Outcome { evidence: self.evidence(faults), notes: self.notes(check, faults), ..outcome }
    }

    fn summarize(&self, check: &CheckSpec, longest: Seconds, violations: Vec<Violation>) -> Outcome {
        let (percent, limit) = (self.success_percent(), check.max_outage.as_secs_f64());
        let mut summary = if check.invariant {
            format!("invariant, checked {} times, failed {} times", self.requests, self.failures)
        } else {
            let is_waived = longest > limit && violations.is_empty();
            let rule = if is_waived { "judged with its kill".to_owned() } else { format!("limit {limit} s") };
            format!("{} requests, {percent:.2}% succeeded, longest outage {longest:.1} s ({rule})", self.requests)
        };
        match (check.latency_p99, self.latency) {
            (Some(limit), Some(latency)) => summary += &format!(", p99 {:.1} ms (limit {limit:?})", latency.p99 * 1e3),
            (Some(_), None) if violations.is_empty() => {
                return Outcome::not_run(&self.name, "no request succeeded, so there is no latency");
            }
            _ => {}
        }
        summary += &format!(", {} excused", self.excused_samples.len());
        Outcome::new(&self.name, summary, violations)
    }

    fn judge_latency(&self, limit: Duration, faults: &[FaultRecord]) -> Option<Violation> {
        let p99 = self.latency?.p99;
        if p99 <= limit.as_secs_f64() {
            return None;
        }
        let mut slow: BTreeMap<Option<usize>, Vec<Seconds>> = BTreeMap::new();
        for sample in self.samples.iter().filter(|s| s.error.is_none() && s.latency > limit.as_secs_f64()) {
            let fault = faults.iter().rposition(|fault| fault.start <= sample.start + sample.latency);
            slow.entry(fault).or_default().push(sample.start);
        }
        let (fault, starts) = slow.into_iter().max_by_key(|(_, starts)| starts.len())?;
        let when = fault.map_or("before the first fault".to_owned(), |index| format!("after {}", faults[index].label));
        let message = format!(
            "The 99th percentile of the latency was {:.1} ms; the limit is {limit:?}. Most slow requests came {when}.",
            p99 * 1e3
        );
        Some(Violation {
            at: starts.first().copied(),
            until: starts.last().copied(),
            limit: Some(Limit::LatencyP99),
            fault,
            ..Violation::new(message)
        })
    }
}

/// For each workload that lost Pods in a kill or wipe, the seconds until they were replaced. If the node came back
/// first, it is the time until the cluster had converged.
pub(crate) fn replacement_times(faults: &[FaultRecord], end: Seconds) -> Vec<(&FaultRecord, &Impact, Seconds)> {
    let mut times = Vec::new();
    for fault in faults.iter().filter(|fault| matches!(fault.kind, FaultKind::Kill | FaultKind::Wipe)) {
        let fallback = fault.converged.unwrap_or(end) - fault.start;
        let expected = fault.impacts.iter().filter(|impact| impact.expects_replacement());
        times.extend(expected.map(|impact| (fault, impact, impact.replaced_after.unwrap_or(fallback))));
    }
    times
}

pub(crate) fn judge_replacements(faults: &[FaultRecord], end: Seconds, limit: Duration) -> Outcome {
    const NAME: &str = "Pods replaced in time";
    let (times, limit) = (replacement_times(faults, end), limit.as_secs_f64());
    let Some(Percentiles { count, p50, p99, max }) = Percentiles::of(times.iter().map(|(.., time)| *time)) else {
        return Outcome::not_run(NAME, "no kill or wipe hit a Deployment's Pod");
    };
    let violation = |(fault, impact, time): &(&FaultRecord, &Impact, Seconds)| Violation {
        at: Some(fault.start),
        until: Some(fault.start + time),
        message: format!("Pods were missing for {time:.1} s after {}; the limit is {limit} s (p99).", fault.label),
        causes: causes::not_replaced(impact, fault).into_iter().collect(),
        limit: None,
        fault: None,
    };
    let violations = times.iter().filter(|(.., time)| p99 > limit && *time > limit).map(violation).collect();
    let summary = format!("{count} replacements: median {p50:.2} s, p99 {p99:.2} s (limit {limit} s), max {max:.2} s");
    let mut outcome = Outcome::new(NAME, summary, violations);
    if let unreplaced @ 1.. = times.iter().filter(|(_, impact, _)| impact.replaced_after.is_none()).count() {
        outcome.notes.push(format!(
            "In {unreplaced} of {count} cases no other node took the Pods over, so the time until convergence counts."
        ));
    }
    outcome
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{check::Sender, history::Readiness, outcome::Status};

    pub fn check() -> CheckSpec {
        CheckSpec {
            kind: crate::check::CheckKind::Request,
            site: None,
            name: "web".to_owned(),
            sender: Sender::Nodes,
            interval: Duration::from_millis(100),
            timeout: Duration::from_secs(1),
            max_outage: Duration::from_secs(2),
            min_success: None,
            timeout_scale: 1,
            invariant: false,
            latency_p99: None,
        }
    }

    pub fn nodes() -> Vec<String> {
        (1..=5).map(|number| format!("n{number}")).collect()
    }

    /// Kills n1 from 10 s to 20 s.
    pub fn kill() -> FaultRecord {
        let (label, nodes) = ("kill n1".to_owned(), vec!["n1".to_owned()]);
        let impaired = nodes.clone();
        FaultRecord {
            kind: FaultKind::Kill,
            label,
            nodes,
            impaired,
            start: 10.0,
            end: Some(20.0),
            ..FaultRecord::default()
        }
    }

    /// Ten requests a second for 100 s, from five nodes in turn.
    pub fn samples(fails: impl Fn(usize) -> bool) -> Vec<Sample> {
        let sample = |i: usize| Sample {
            check: 0,
            node: Some(i % 5),
            start: i as f64 / 10.0,
            latency: 0.002,
            error: fails(i).then(|| "refused".to_owned()),
            ..Sample::default()
        };
        (0..1000).map(sample).collect()
    }

    fn judge(check: &CheckSpec, samples: Vec<Sample>) -> (Seconds, Outcome) {
        let (nodes, faults) = (nodes(), [kill()]);
        let senders = Senders::new(&faults, &Readiness::new(), &nodes, 100.0, 1);
        let measured = Availability::of(check, samples, &senders, &faults);
        (
            (measured.outage_of(Some(0)) * 10.0).round() / 10.0,
            measured.judge(check, &Dependencies::default(), &faults, &nodes),
        )
    }

    #[test]
    fn an_outage_spans_intermittent_failures() {
        let (seconds, outcome) = judge(&check(), samples(|i| (101..=116).contains(&i) && i % 3 == 2));
        assert_eq!((seconds, outcome.status), (1.6, Status::Passed));
        let (seconds, outcome) = judge(&check(), samples(|i| (101..=131).contains(&i) && i % 3 == 2));
        assert_eq!((seconds, outcome.status), (3.1, Status::Failed));
        assert!(outcome.violations[0].message.contains("3.1 s after kill n1"), "{outcome:?}");
    }

    #[test]
    fn the_outages_of_one_fault_add_up() {
        let (seconds, outcome) = judge(&check(), samples(|i| (101..115).contains(&i) || (901..915).contains(&i)));
        assert_eq!((seconds, outcome.status), (2.8, Status::Failed));
    }

    #[test]
    fn the_victims_own_requests_count_only_once_it_is_back() {
        assert_eq!(judge(&check(), samples(|i| i % 5 == 0 && (100..210).contains(&i))).0, 0.0);
        assert_eq!(judge(&check(), samples(|i| i % 5 == 0 && i >= 100)).1.status, Status::Failed);
    }

    #[test]
    fn a_low_success_rate_fails_and_missing_requests_do_not_pass() {
        let strict = CheckSpec { min_success: Some(99.9), ..check() };
        assert_eq!(judge(&strict, samples(|i| i == 101 || i == 102)).1.status, Status::Failed);
        assert_eq!(judge(&check(), samples(|_| false)[..99].to_vec()).1.status, Status::NotRun);
    }

    /// The outages after the kill, and after a second one at 30 s.
    fn charged(converged: Seconds, samples: Vec<Sample>) -> [Seconds; 2] {
        let second = FaultRecord { start: 30.0, end: Some(40.0), ..kill() };
        let faults = [FaultRecord { converged: Some(converged), ..kill() }, second];
        let measured = Availability::measure(&check(), samples, &faults);
        [0, 1].map(|fault| (measured.outage_of(Some(fault)) * 10.0).round() / 10.0)
    }

    #[test]
    fn a_stray_failure_does_not_charge_the_next_faults_outage_to_the_previous_one() {
        let stray = || samples(|i| (101..116).contains(&i) || i == 296 || (301..316).contains(&i));
        assert_eq!(charged(25.0, stray()), [1.6, 1.5]);
        // Faults that overlap share one outage, so that the second cannot halve it.
        assert_eq!(charged(45.0, stray()), [3.5, 0.0]);
    }

    #[test]
    fn a_request_that_hung_before_a_fault_started_is_not_charged_to_it() {
        let mut samples = samples(|i| i == 292 || (301..316).contains(&i));
        samples[292].latency = 1.0;
        assert_eq!(charged(25.0, samples), [0.1, 1.5]);
    }

    #[test]
    fn an_invariant_fails_at_its_first_failure() {
        let invariant = CheckSpec { invariant: true, ..check() };
        judge(&invariant, samples(|_| false)).1.assert_passes();
        judge(&invariant, samples(|i| i == 102)).1.assert_fails("invariant failed after kill n1; failures: 1.");
    }

    #[test]
    fn slow_requests_fail_a_latency_limit() {
        let limited = CheckSpec { latency_p99: Some(Duration::from_millis(100)), ..check() };
        let slow = |count: usize| {
            let mut samples = samples(|_| false);
            samples[250..250 + count].iter_mut().for_each(|sample| sample.latency = 0.3);
            judge(&limited, samples).1
        };
        slow(5).assert_passes();
        slow(50).assert_fails("was 300.0 ms; the limit is 100ms. Most slow requests came after kill n1");
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let found = Percentiles::of((1..=100).map(f64::from));
        assert_eq!(found, Some(Percentiles { count: 100, p50: 50.0, p99: 99.0, max: 100.0 }));
        assert_eq!(Percentiles::of([]), None);
    }
}
