//! What happened while a workload's Pods were replaced gracefully.

use super::{Episode, Finding, Weakness};
use crate::{
    Seconds,
    history::PodRecord,
    impact::Storage,
    objects::PodState,
    record::{FaultKind, Sample},
};

/// How much later than a request the test may see the change of a Pod that made it fail.
const LAG: Seconds = 1.0;
/// Fewer failures of a caller may be those of its old connections.
const MIN_INDIRECT_FAILURES: usize = 10;

fn entered(pod: &PodRecord, state: PodState) -> Option<Seconds> {
    pod.states.iter().find(|(_, own)| *own == state).map(|(at, _)| *at)
}

impl Episode<'_> {
    pub(super) fn replaces_pods(&self) -> bool {
        self.is_graceful() || self.fault.kind == FaultKind::KillPod
    }

    fn is_graceful(&self) -> bool {
        matches!(self.fault.kind, FaultKind::RollingRestart | FaultKind::RestartPod | FaultKind::Rollout)
    }

    fn own_pods(&self) -> impl Iterator<Item = &PodRecord> {
        self.report.pods.iter().filter(|pod| pod.workload == self.target.workload)
    }

    pub(super) fn ready_at(&self, at: Seconds) -> usize {
        self.own_pods().filter(|pod| pod.state_at(at) == PodState::Ready).count()
    }

    pub(super) fn ignored_sigterm(&self) -> Option<Finding> {
        let overdue = |pod: &PodRecord| {
            let deleted = entered(pod, PodState::Terminating).filter(|at| self.window.contains(at))?;
            let (took, grace) = (entered(pod, PodState::Gone)? - deleted, pod.grace_period?);
            let container = pod.killed_container.as_ref().filter(|_| took >= grace - 2.0 * LAG)?;
            Some(format!(
                "Container {container} of Pod {} was killed at the end of its grace period of {grace} s.",
                pod.name
            ))
        };
        let what = self.own_pods().find_map(overdue).filter(|_| self.is_graceful())?;
        Some(self.finding(Weakness::SigtermIgnored, &self.target.workload, what))
    }

    /// A stateless workload should lose no request while it has a Ready Pod.
    pub(super) fn dropped_requests(&self, counts: impl Fn(&Sample) -> bool) -> Option<Finding> {
        let workload = &self.target.workload;
        let mut changes = self.own_pods().flat_map(|pod| &pod.states).filter(|(at, _)| self.window.contains(at));
        let may_fail_over =
            self.target.storage != Storage::Temporary || self.is(workload, |own| own.is_database_without_volume);
        let had_gap = changes.any(|(at, _)| self.ready_at(*at) == 0);
        if !self.is_graceful() || may_fail_over || (had_gap && self.target.has_readiness_probe) {
            return None;
        }
        let mut failed = Vec::from_iter(self.samples().filter(|(_, sample)| sample.error.is_some() && counts(sample)));
        let is_own = |check: usize| self.served_by(check).contains(workload);
        if had_gap {
            let ready = self.own_pods().filter_map(|pod| entered(pod, PodState::Ready));
            let back = ready.filter(|at| self.window.contains(at)).reduce(f64::min)?;
            failed.retain(|(_, sample)| is_own(sample.check) && sample.start > back + LAG);
        }
        let (check, example) = failed.iter().min_by_key(|(_, sample)| !is_own(sample.check))?;
        let is_near = |at: Seconds, state| {
            self.own_pods().filter_map(|pod| entered(pod, state)).any(|change| (at - change).abs() <= LAG)
        };
        let at_exit = failed.iter().filter(|(_, one)| is_near(one.start + one.latency, PodState::Gone)).count();
        let at_deletion = |at: Seconds| is_near(at, PodState::Terminating) || is_near(at, PodState::Gone);
        let own_elsewhere = failed.iter().filter(|(_, one)| is_own(one.check) && !at_deletion(one.start)).count();
        let elsewhere = failed.iter().filter(|(_, one)| !at_deletion(one.start)).count();
        let callers_fail = elsewhere >= MIN_INDIRECT_FAILURES && !self.is(workload, |own| own.has_headless_service);
        let weakness = if at_exit == failed.len() && self.ignored_sigterm().is_some() {
            return None;
        } else if !self.target.has_readiness_probe {
            Weakness::NoReadinessProbe
        } else if own_elsewhere > 1 || callers_fail {
            Weakness::ReadyTooEarly
        } else if failed.iter().any(|(_, one)| at_deletion(one.start)) {
            Weakness::AbruptShutdown
        } else {
            return None;
        };
        let what = format!(
            "While {workload} was restarted, {check} failed ({}) although a Pod was Ready; failed requests: {}.",
            example.error.as_deref().unwrap_or_default(),
            failed.len()
        );
        Some(self.finding(weakness, workload, what))
    }
}
