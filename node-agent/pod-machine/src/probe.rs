//! When a probe is due, and when its results add up to a verdict. Pure; thresholds as the
//! kubelet's prober applies them.
//!
//! A readiness probe runs outside its period while the container has not been ready: Kubernetes
//! allows it ("to make the Pod ready faster"), and the kubelet does it at each change of the Pod.
//! Here it is tried again soon after the start, then later and later, until the period is reached.
use k8s_openapi::api::core::v1::Probe;
use std::time::Duration;

/// Between the first two tries of an eager probe; doubles. A program that has just been started
/// listens within some ten milliseconds or within seconds.
const EAGER_FIRST: Duration = Duration::from_millis(20);

/// The figures of one probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// From the container's start to the first attempt, at least.
    pub initial_delay: Duration,
    /// Between tries.
    pub period: Duration,
    /// After which a try has failed.
    pub timeout: Duration,
    /// Successes in a row that make it healthy.
    pub successes: u32,
    /// Failures in a row that make it unhealthy.
    pub failures: u32,
}

impl Timing {
    /// Reads a probe; what is unset gets Kubernetes' default.
    pub fn from_probe(p: &Probe) -> Self {
        let secs = |v: Option<i32>, default: u64| {
            let v = v.and_then(|v| u64::try_from(v).ok()).filter(|v| *v > 0);
            Duration::from_secs(v.unwrap_or(default))
        };
        let count =
            |v: Option<i32>, default: u32| v.and_then(|v| u32::try_from(v).ok()).filter(|v| *v > 0).unwrap_or(default);
        Self {
            initial_delay: secs(p.initial_delay_seconds, 0),
            period: secs(p.period_seconds, 10),
            timeout: secs(p.timeout_seconds, 1),
            successes: count(p.success_threshold, 1),
            failures: count(p.failure_threshold, 3),
        }
    }
}

/// One probe of one run of a container.
#[derive(Clone, Debug)]
pub struct ProbeMachine {
    timing: Timing,
    next: Duration,
    row: u32,
    last: Option<bool>,
    verdict: Option<bool>,
    /// The pause after the next failure, as long as tries are made outside the period.
    eager: Option<Duration>,
}

impl ProbeMachine {
    /// A probe begun at `now` (monotonic) of a container that has run for `age` by then.
    ///
    /// The kubelet's timer starts before the container and skips the ticks within the initial delay. So attempts are
    /// at whole periods after the start, and a container has `failures` full periods to come up.
    pub fn new(timing: Timing, now: Duration, age: Duration) -> Self {
        let period_secs = timing.period.as_secs().max(1);
        let elapsed_periods = age.max(timing.initial_delay).as_secs() / period_secs;
        let first = Duration::from_secs((elapsed_periods + 1) * period_secs);
        Self { timing, next: now + first.saturating_sub(age), row: 0, last: None, verdict: None, eager: None }
    }

    /// A probe that starts right after the initial delay, and repeats sooner than after the period until it has once
    /// succeeded. This is for readiness, where early failures change nothing.
    pub fn eager(timing: Timing, now: Duration, age: Duration) -> Self {
        let next = now + timing.initial_delay.saturating_sub(age);
        Self { next, eager: Some(EAGER_FIRST), ..Self::new(timing, now, age) }
    }

    /// The next try is one outside the period: a failure before it is nothing to tell.
    pub fn is_eager(&self) -> bool {
        self.eager.is_some()
    }

    /// When the next try is due.
    pub fn next_deadline(&self) -> Duration {
        self.next
    }

    /// The figures.
    pub fn timing(&self) -> Timing {
        self.timing
    }

    /// Records a try that lasted from `began` to `ended`; answers the verdict when it changes. A liveness or
    /// startup probe's first failure verdict comes from "unknown" too.
    pub fn on_result(&mut self, healthy: bool, (began, ended): (Duration, Duration)) -> Option<bool> {
        self.schedule(healthy, (began, ended));
        if self.last == Some(healthy) {
            self.row = self.row.saturating_add(1);
        } else {
            self.last = Some(healthy);
            self.row = 1;
        }
        let needed = if healthy { self.timing.successes } else { self.timing.failures };
        if self.row < needed || self.verdict == Some(healthy) {
            return None;
        }
        self.verdict = Some(healthy);
        Some(healthy)
    }

    /// Records a try that says nothing of the container: it counts neither way, and the next
    /// one comes as after a failure.
    pub fn on_unknown(&mut self, (began, ended): (Duration, Duration)) {
        self.schedule(false, (began, ended));
    }

    fn schedule(&mut self, healthy: bool, (began, ended): (Duration, Duration)) {
        // From beginning to beginning, so that slow answers do not stretch the period; missed
        // tries are not made up for.
        self.eager = self.eager.filter(|pause| !healthy && *pause < self.timing.period);
        let period = began + self.timing.period;
        // A program that takes seconds to say no leaves as many to the container, which is still starting.
        let soon = self.eager.map(|pause| ended + pause.max(ended.saturating_sub(began)));
        self.next = soon.map_or(period, |soon| soon.min(period)).max(self.next);
        self.eager = self.eager.map(|pause| pause * 2);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn timing(successes: u32, failures: u32) -> Timing {
        Timing {
            initial_delay: Duration::from_secs(5),
            period: Duration::from_secs(10),
            timeout: Duration::from_secs(1),
            successes,
            failures,
        }
    }

    /// A try that takes no time.
    fn at(secs: u64) -> (Duration, Duration) {
        (Duration::from_secs(secs), Duration::from_secs(secs))
    }

    fn verdicts(successes: u32, failures: u32, results: &[bool]) -> Vec<Option<bool>> {
        let mut m = ProbeMachine::new(timing(successes, failures), Duration::ZERO, Duration::ZERO);
        results.iter().map(|r| m.on_result(*r, at(0))).collect()
    }

    #[test]
    fn thresholds_count_in_a_row() {
        let (t, f) = (true, false);
        assert_eq!(verdicts(1, 3, &[f, f, f]), [None, None, Some(false)]);
        assert_eq!(verdicts(1, 3, &[f, f, t, f, f]), [None, None, Some(true), None, None]);
        assert_eq!(verdicts(2, 1, &[t, t, f, t, t]), [None, Some(true), Some(false), None, Some(true)]);
        assert_eq!(verdicts(1, 1, &[t, t, t]), [Some(true), None, None]);
    }

    #[test]
    fn a_try_that_says_nothing_counts_neither_way_and_comes_again() {
        let secs = Duration::from_secs;
        let mut m = ProbeMachine::new(timing(1, 2), Duration::ZERO, Duration::ZERO);
        assert_eq!(m.on_result(false, at(5)), None);
        m.on_unknown(at(15));
        m.on_unknown(at(25));
        assert_eq!(m.next_deadline(), secs(35));
        assert_eq!(m.on_result(false, at(35)), Some(false));
    }

    #[test]
    fn tries_follow_the_period_from_their_beginning() {
        let mut m = ProbeMachine::new(timing(1, 1), Duration::from_secs(100), Duration::ZERO);
        assert_eq!(m.next_deadline(), Duration::from_secs(110));
        m.on_result(true, at(110));
        assert_eq!(m.next_deadline(), Duration::from_secs(120));
        m.on_result(true, at(140));
        assert_eq!(m.next_deadline(), Duration::from_secs(150));
    }

    #[test]
    fn the_initial_delay_counts_from_the_containers_start() {
        let secs = Duration::from_secs;
        for (age, due) in [(0, 105), (3, 102), (5, 100), (4000, 100)] {
            assert_eq!(
                ProbeMachine::eager(timing(1, 1), secs(100), secs(age)).next_deadline(),
                secs(due),
                "{age} s old"
            );
        }
    }

    #[test]
    fn the_first_attempt_is_at_the_first_whole_period_after_the_initial_delay() {
        let secs = Duration::from_secs;
        for (delay, age, wait) in [(0, 0, 10), (5, 0, 10), (10, 0, 20), (25, 0, 30), (25, 12, 18), (0, 4003, 7)] {
            let timing = Timing { initial_delay: secs(delay), ..timing(1, 3) };
            assert_eq!(ProbeMachine::new(timing, secs(100), secs(age)).next_deadline(), secs(100 + wait));
        }
    }

    #[test]
    fn an_eager_probe_tries_again_soon_until_it_was_healthy_once() {
        let millis = |d: Duration| d.as_millis();
        let tried = |healthy: &[bool]| {
            let mut m = ProbeMachine::eager(timing(1, 3), Duration::ZERO, Duration::ZERO);
            let mut gaps = Vec::new();
            for h in healthy {
                let began = m.next_deadline();
                m.on_result(*h, (began, began));
                gaps.push(millis(m.next_deadline() - began));
            }
            gaps
        };
        let (t, f) = (true, false);
        assert_eq!(tried(&[f, f, f, t, f]), [20, 40, 80, 10_000, 10_000]);
        let slow = tried(&[f; 12]);
        assert_eq!(slow[8..], [5_120, 10_000, 10_000, 10_000]);
    }

    #[test]
    fn an_eager_probe_that_is_slow_itself_leaves_time_between() {
        let secs = Duration::from_secs;
        let mut m = ProbeMachine::eager(timing(1, 3), Duration::ZERO, secs(5));
        let mut dues = Vec::new();
        for _ in 0..3 {
            let began = m.next_deadline();
            m.on_result(false, (began, began + secs(4)));
            dues.push(m.next_deadline().as_secs());
        }
        assert_eq!(dues, [8, 16, 24]);
    }

    #[test]
    fn unset_and_zero_figures_are_kubernetes_defaults() {
        let t = Timing::from_probe(&Probe { period_seconds: Some(0), ..Default::default() });
        assert_eq!((t.period.as_secs(), t.timeout.as_secs(), t.successes, t.failures), (10, 1, 1, 3));
        assert_eq!(t.initial_delay, Duration::ZERO);
    }
}
