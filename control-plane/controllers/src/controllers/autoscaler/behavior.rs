//! Stabilization windows and rate limits. Rules come in pairs: for scaling up, then for scaling down.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use k8s_openapi::api::autoscaling::v2::{HPAScalingPolicy, HPAScalingRules};
use trellis_model::Quantity;

const DEFAULT_TOLERANCE: f64 = 0.1;
const DEFAULT_SCALE_DOWN_WINDOW_SECONDS: i32 = 300;
/// The longest window or period that validation allows.
const RETENTION: Duration = Duration::from_secs(3600);

/// The deviations from the target, as fractions of it, that cause no scaling.
pub(crate) fn tolerances(rules: &[HPAScalingRules; 2]) -> [f64; 2] {
    rules.each_ref().map(|rules| {
        let tolerance = rules.tolerance.as_ref().and_then(|tolerance| Quantity::parse(&tolerance.0).ok());
        tolerance.map_or(DEFAULT_TOLERANCE, |tolerance| tolerance.nano() as f64 / 1e9)
    })
}

/// Values of the last hour.
#[derive(Debug, Default)]
struct Series(VecDeque<(Instant, i32)>);

impl Series {
    fn push(&mut self, value: i32, now: Instant) {
        self.0.retain(|(at, _)| now.duration_since(*at) < RETENTION);
        self.0.push_back((now, value));
    }

    fn within(&self, seconds: i32, now: Instant) -> impl Iterator<Item = i32> {
        let window = Duration::from_secs(seconds.try_into().unwrap_or(0));
        self.0.iter().filter(move |(at, _)| now.duration_since(*at) < window).map(|(_, value)| *value)
    }
}

/// An autoscaler's recent recommendations, and the changes that it made.
#[derive(Debug, Default)]
pub struct History {
    recommendations: Series,
    changes: Series,
}

impl History {
    /// Without a history, the current size counts as a recommendation.
    pub fn begin(&mut self, current: i32, now: Instant) {
        if self.recommendations.0.is_empty() {
            self.recommendations.push(current, now);
        }
    }

    pub fn scaled(&mut self, by: i32, now: Instant) {
        if by != 0 {
            self.changes.push(by, now);
        }
    }

    /// Records a recommendation, and moves towards it as far as all recommendations in the window agree.
    pub(crate) fn stabilize(
        &mut self,
        recommended: i32,
        current: i32,
        [up, down]: &[HPAScalingRules; 2],
        now: Instant,
    ) -> i32 {
        let up_window = up.stabilization_window_seconds.unwrap_or(0);
        let down_window = down.stabilization_window_seconds.unwrap_or(DEFAULT_SCALE_DOWN_WINDOW_SECONDS);
        let at_least = self.recommendations.within(up_window, now).fold(recommended, i32::min);
        let at_most = self.recommendations.within(down_window, now).fold(recommended, i32::max);
        self.recommendations.push(recommended, now);
        current.clamp(at_least, at_most)
    }

    /// Applies the policies and the bounds, which must include `current`. Returns the reason and message of a limit
    /// that took effect.
    pub fn limit(
        &self,
        desired: i32,
        current: i32,
        (min, max): (i32, i32),
        [up, down]: &[HPAScalingRules; 2],
        now: Instant,
    ) -> (i32, Option<(&'static str, &'static str)>) {
        let highest = current.saturating_add(self.allowance(up, 1, current, now));
        let lowest = current.saturating_sub(self.allowance(down, -1, current, now));
        let (limit, reason, message) = match desired {
            n if n > max && max <= highest => {
                (max, "TooManyReplicas", "the desired replica count is above maxReplicas")
            }
            n if n > highest => (highest, "ScaleUpLimit", "the scale-up policies allow no more replicas yet"),
            n if n < min && min >= lowest => (min, "TooFewReplicas", "the desired replica count is below minReplicas"),
            n if n < lowest => (lowest, "ScaleDownLimit", "the scale-down policies allow no fewer replicas yet"),
            _ => return (desired, None),
        };
        (limit, Some((reason, message)))
    }

    /// How many replicas may be added (`direction` 1) or removed (-1) now.
    fn allowance(&self, rules: &HPAScalingRules, direction: i64, current: i32, now: Instant) -> i32 {
        let of_policy = |policy: &HPAScalingPolicy| {
            let changed: i64 = self.changes.within(policy.period_seconds, now).map(i64::from).sum();
            let (at_start, value) = ((i64::from(current) - changed).max(0), i64::from(policy.value));
            let per_period = if policy.type_ == "Percent" { (at_start * value + 99) / 100 } else { value };
            per_period - direction * changed
        };
        let all = rules.policies.iter().flatten().map(of_policy);
        let allowed = match rules.select_policy.as_deref() {
            Some("Disabled") => None,
            Some("Min") => all.min(),
            _ => all.max(),
        };
        allowed.unwrap_or(0).max(0).try_into().unwrap_or(i32::MAX)
    }
}
