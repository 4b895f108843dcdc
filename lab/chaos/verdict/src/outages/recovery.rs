//! Whether a check works again after healing. One success does not show that: other replicas may still fail or hang.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::OUTAGE_GAP;
use crate::{Seconds, check::CheckSpec};

/// A check has recovered after this many intervals without a failure.
const QUIET_INTERVALS: u32 = 10;
const MAX_QUIET: Duration = Duration::from_secs(5);
/// With one broken replica of three, a streak this long has a chance of one in ten million.
const CONFIRMING_INTERVALS: u32 = 40;
const MAX_CONFIRMING: Duration = Duration::from_secs(20);

/// The latest results of one check from one sender.
#[derive(Clone, Debug, Default)]
pub struct Latest {
    /// The start of the newest request that succeeded.
    pub success: Option<Seconds>,
    /// The start and the error of the newest that failed.
    pub failure: Option<(Seconds, String)>,
    /// Every request that started earlier has finished.
    pub settled: Seconds,
}

#[derive(Clone, Debug, PartialEq, thiserror::Error, Serialize, Deserialize)]
pub enum Unrecovered {
    /// Later after healing than `max_outage` allows.
    #[error("it still fails from {sender}: {error}")]
    Failing { sender: String, at: Seconds, error: String },
    #[error("it recently failed from {sender}: {error}")]
    Unsteady { sender: String, error: String },
    #[error("a result from {sender} is outstanding")]
    Outstanding { sender: String },
    #[error("the test ended first")]
    NotAwaited,
}

fn quiet_time(check: &CheckSpec) -> Duration {
    (check.interval * QUIET_INTERVALS).clamp(OUTAGE_GAP * check.timeout_scale, MAX_QUIET * check.timeout_scale)
}

/// Long enough to see the end of an outage that begins now and stays within its limit. `cap` bounds a long interval.
pub fn limit(check: &CheckSpec, nodes: usize, cap: Duration) -> Duration {
    check.max_outage + check.timeout * 2 + MAX_QUIET * check.timeout_scale + (check.round(nodes) * 2).min(cap)
}

/// Every sender must have succeeded since `healed`, and have finished the requests that it sent before `through`.
pub fn assess(
    check: &CheckSpec,
    senders: &[(&str, Latest)],
    healed: Seconds,
    through: Seconds,
) -> Result<(), Unrecovered> {
    let quiet = quiet_time(check).as_secs_f64();
    for (sender, latest) in senders {
        let Some((at, error)) = latest.failure.clone() else { continue };
        if latest.success <= Some(at) || latest.settled < at + quiet {
            let sender = (*sender).to_owned();
            if at > healed + check.max_outage.as_secs_f64() {
                return Err(Unrecovered::Failing { sender, at, error });
            }
            return Err(Unrecovered::Unsteady { sender, error });
        }
    }
    match senders.iter().find(|(_, latest)| latest.success < Some(healed) || latest.settled < through) {
        Some((sender, _)) => Err(Unrecovered::Outstanding { sender: (*sender).to_owned() }),
        None => Ok(()),
    }
}

/// Whether a recovery may be a lucky streak. The test then goes on measuring, up to the [`limit`].
pub fn is_doubtful(check: &CheckSpec, senders: &[(&str, Latest)], healed: Seconds) -> bool {
    let streak = (check.interval * CONFIRMING_INTERVALS).min(MAX_CONFIRMING * check.timeout_scale).as_secs_f64();
    let failed_lately =
        |latest: &Latest| latest.failure.as_ref().is_some_and(|(at, _)| *at > healed && latest.settled < at + streak);
    senders.iter().any(|(_, latest)| failed_lately(latest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outages::tests::check;

    #[test]
    fn a_failure_after_healing_takes_a_long_streak_to_disprove() {
        for (failure, settled, expected) in [(19.9, 21.0, false), (22.6, 24.0, true), (22.6, 27.0, false)] {
            let latest = Latest { success: Some(settled), failure: Some((failure, String::new())), settled };
            assert_eq!(is_doubtful(&check(), &[("n1", latest)], 20.0), expected, "{failure} {settled}");
        }
    }

    #[test]
    fn every_sender_must_succeed_steadily_after_healing() {
        let healthy = Latest { success: Some(30.0), failure: None, settled: 30.0 };
        for (case, success, failure, settled, expected) in [
            ("recovered", Some(30.0), Some(21.0), 30.0, ""),
            ("fails for good", Some(9.0), Some(28.0), 30.0, "it still fails from n2: refused"),
            ("one replica stays broken", Some(30.0), Some(29.8), 30.0, "it still fails from n2: refused"),
            ("may yet recover", Some(9.0), Some(21.0), 21.0, "it recently failed from n2: refused"),
            ("a request hangs", Some(30.0), None, 24.0, "a result from n2 is outstanding"),
            ("a success from before healing", Some(19.0), None, 30.0, "a result from n2 is outstanding"),
            ("a dead client", None, None, 0.0, "a result from n2 is outstanding"),
        ] {
            let latest = Latest { success, failure: failure.map(|at| (at, "refused".to_owned())), settled };
            let found = assess(&check(), &[("n1", healthy.clone()), ("n2", latest)], 20.0, 25.0);
            assert_eq!(found.err().map(|why| why.to_string()).unwrap_or_default(), expected, "{case}");
        }
    }
}
