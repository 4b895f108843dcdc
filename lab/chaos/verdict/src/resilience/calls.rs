//! What callers did while their dependency failed or did not answer.

use std::collections::BTreeSet;

use super::{Episode, Finding, HANG, MIN_OCCURRENCES, Weakness, doubts::slow_latency, was_disturbed};
use crate::{
    history::PodRecord,
    objects::{PodState, Workload},
    record::{CallEffect, CallerRecord, Contact, Event, Sample},
};

/// Up to this many attempts for one call count as bounded.
const MAX_AMPLIFICATION: f64 = 8.0;
/// Below this, a caller does not retry.
const RETRY_AMPLIFICATION: f64 = 1.5;
/// Waiting calls may return this long before a fault's recorded end.
const HEALING_TIME: f64 = 1.0;
const TIMEOUT_WORDS: [&str; 3] = ["timeout", "timed out", "deadline"];

fn says(event: &Event, words: &[&str]) -> bool {
    words.iter().any(|word| event.message.to_lowercase().contains(word))
}

impl Episode<'_> {
    pub(super) fn bad_calls(&self) -> Vec<Finding> {
        let target = &self.target.workload;
        // What a request waits for after the fault may be the application's backlog.
        let span = self.fault.span();
        let is_hung = |one: &Sample| one.latency.min(span.end - one.start) >= HANG.as_secs_f64() - 0.1;
        let hung = Vec::from_iter(self.samples().filter(|(_, one)| is_hung(one)));
        let mut found = self.stuck_connections(&hung);
        let hung = if hung.len() as u64 >= MIN_OCCURRENCES && !self.is_backlog(&hung) { &hung[..] } else { &[] };
        let affected: BTreeSet<_> = hung.iter().flat_map(|(_, sample)| self.served_by(sample.check).clone()).collect();
        for (workload, caller) in self.measured_callers() {
            let Some((weakness, what)) = self.judge_caller(caller, !hung.is_empty()) else { continue };
            let mut finding = self.finding(weakness, workload, what);
            // The retries of its own callers also raise its amplification, by changing the mix of its requests.
            let is_certain = caller.sent_per_received > Some(MAX_AMPLIFICATION) || affected.contains(workload);
            if weakness == Weakness::UnboundedRetries && !is_certain {
                finding.inferred_from.clone_from(&affected);
            }
            found.push(finding);
        }
        let (Some((check, _)), true, Some(_)) = (hung.first(), found.is_empty(), &self.fault.dependency) else {
            return found;
        };
        let (weakness, state) = if self.fault.call_effect().fails_at_once() {
            (Weakness::UnboundedRetries, "refused every call at once")
        } else {
            (Weakness::NoTimeout, "did not answer")
        };
        let what = format!("While {target} {state}, {check} hung for {} s.", HANG.as_secs());
        let blamed = self.blame(affected.clone()).into_iter();
        blamed
            .map(|caller| Finding { inferred_from: affected.clone(), ..self.finding(weakness, &caller, what.clone()) })
            .collect()
    }

    /// Needs no check, so it also finds a worker's missing timeout, and one that an outer service's timeout hides.
    fn stuck_connections(&self, hung: &[(&str, &Sample)]) -> Vec<Finding> {
        let fails_in_time = |workload: &Workload| {
            let is_own = |sample: &Sample| self.served_by(sample.check).contains(workload);
            let mut own = self.report.availability.iter().filter(|check| check.samples.last().is_some_and(is_own));
            own.any(was_disturbed) && !hung.iter().any(|(_, sample)| is_own(sample))
        };
        let dropped = self.fault.dependency.iter().filter(|dependency| dependency.effect == CallEffect::Drops);
        let (target, mut found) = (&self.target.workload, Vec::new());
        for CallerRecord { workload, longest_wait, gave_up, .. } in dropped.flat_map(|one| &one.callers) {
            let Some(workload) = workload.as_ref().filter(|_| *longest_wait >= HANG.as_secs_f64()) else { continue };
            // A server may time out without ever closing a connection.
            if *gave_up > 0 || !fails_in_time(workload) {
                let what = format!("While {target} did not answer, a connection to it waited for {longest_wait:.0} s.");
                found.push(self.finding(Weakness::NoTimeout, workload, what));
            }
        }
        found
    }

    /// Whether the requests waited behind each other, and not for one call. The first has no queue before it, and a
    /// server whose calls time out keeps answering.
    fn is_backlog(&self, hung: &[(&str, &Sample)]) -> bool {
        let (span, hang) = (self.fault.span(), HANG.as_secs_f64());
        let mut delayed = Vec::new();
        for check in &self.report.availability {
            let slow = slow_latency(check);
            let own = check.samples.iter().filter(|one| hung.iter().any(|(_, other)| other.check == one.check));
            delayed.extend(own.filter(|one| one.overlaps(&span) && one.latency > slow));
        }
        let has_returned = |one: &Sample| one.latency < hang - 0.1 && one.start + one.latency < span.end - HEALING_TIME;
        let first = delayed.iter().min_by(|a, b| a.start.total_cmp(&b.start));
        first.is_some_and(|first| has_returned(first))
            && delayed.iter().any(|one| has_returned(one) && one.start + one.latency > span.start + hang / 2.0)
    }

    /// No check shows that a worker has stopped.
    pub(super) fn stopped_callers(&self) -> Vec<Finding> {
        let contacts = self.fault.dependency.iter().flat_map(|dependency| &dependency.contacts);
        let (target, time) = (&self.target.workload, self.report.duration - self.fault.span().end);
        let finding = |caller| {
            let what = format!("{target} worked again, but {time:.0} s after the fault, {caller} had not reconnected.");
            self.finding(Weakness::NoReconnect, caller, what)
        };
        contacts.filter(|(_, contact)| *contact == Contact::Stopped).map(|(caller, _)| finding(caller)).collect()
    }

    fn judge_caller(&self, caller: &CallerRecord, checks_hung: bool) -> Option<(Weakness, String)> {
        let CallEffect::Http { replies_only, .. } = self.fault.call_effect() else { return None };
        let (target, CallerRecord { sent, repeated, longest_wait, .. }) = (&self.target.workload, caller);
        let factor = caller.amplification().unwrap_or(1.0);
        let retries = factor >= RETRY_AMPLIFICATION;
        if replies_only {
            // The checks repeat their own requests, so equal requests alone do not show a retry.
            let what = format!(
                "When the replies of {target} were lost, it got {repeated} writes again that it had already carried \
                 out, without an Idempotency-Key header."
            );
            return (retries && *repeated >= MIN_OCCURRENCES).then_some((Weakness::NonIdempotentRetry, what));
        }
        if *longest_wait >= HANG.as_secs_f64() {
            let what =
                format!("While {target} did not answer, a call to it was still waiting after {longest_wait:.0} s.");
            return Some((Weakness::NoTimeout, what));
        }
        let is_storm = factor > MAX_AMPLIFICATION && caller.usual_sent_per_received.is_some();
        let what = format!(
            "While {target} failed, it got {sent} requests: {factor:.0} times as many per incoming request as usual."
        );
        (is_storm || (retries && checks_hung && self.fault.call_effect().fails_at_once()))
            .then_some((Weakness::UnboundedRetries, what))
    }

    /// One failure of a liveness probe is enough, because the fault may be shorter than the probe's threshold.
    pub(super) fn restarted_callers(&self) -> Vec<Finding> {
        let target = &self.target.workload;
        let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
        for pod in self.other_pods().filter(|pod| pod.state_at(self.fault.start) == PodState::Ready) {
            let restarts = pod.restarts.iter().filter(|at| self.window.contains(at)).count();
            let failed_probe = self.failed_liveness(pod, restarts > 0);
            let (weakness, what) = match failed_probe {
                // While calls wait, the test's own requests can occupy every worker.
                Some(event)
                    if self.fault.dependency.is_some()
                        && !self.fault.call_effect().fails_at_once()
                        && says(event, &TIMEOUT_WORDS) =>
                {
                    continue;
                }
                Some(event) => (Weakness::LivenessChecksDependency, format!("reported \"{}\"", event.message.trim())),
                None if restarts > 0 => (Weakness::ExitsWithDependency, "exited".to_owned()),
                None => continue,
            };
            if seen.insert(&pod.workload) {
                let what = format!("While {target} was unavailable, Pod {} {what}; restarts: {restarts}.", pod.name);
                let needs_confirmation = failed_probe.is_some_and(|event| says(event, &TIMEOUT_WORDS));
                found.push(Finding { needs_confirmation, ..self.finding(weakness, &pod.workload, what) });
            }
        }
        let probed = self.fault.dependency.iter().flat_map(|dependency| &dependency.failed_liveness);
        for (workload, error) in probed.filter(|(workload, _)| !seen.contains(workload)) {
            let what = format!("While {target} was unavailable, the liveness probe of {workload} failed ({error}).");
            found.push(Finding {
                needs_confirmation: true,
                ..self.finding(Weakness::LivenessChecksDependency, workload, what)
            });
        }
        found
    }

    /// An Event has no field for the kind of probe or of failure.
    fn failed_liveness(&self, pod: &PodRecord, was_restarted: bool) -> Option<&Event> {
        let object = format!("Pod {}/{}", pod.workload.namespace, pod.name);
        // Its time is rounded down to a second.
        let own =
            self.report.events.iter().filter(|event| event.object == object && self.window.contains(&(event.at + 1.0)));
        let mut failures =
            own.filter(|event| event.reason == "Unhealthy" && event.message.starts_with("Liveness probe failed"));
        failures.find(|event| {
            if says(event, &TIMEOUT_WORDS) {
                return was_restarted || event.count >= MIN_OCCURRENCES;
            }
            !says(event, &["refused", "reset"])
        })
    }
}
