//! The times at which a fault was not in effect on one of its targets.

use serde::{Deserialize, Serialize};

use super::FaultRecord;
use crate::Seconds;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase", tag = "reason", content = "error")]
pub enum Reason {
    #[error("no Pod of that name was on a node")]
    PodGone,
    #[error("the target had stopped")]
    NotRunning,
    #[error("the fault followed a replacement or restart")]
    Restarted,
    #[error("the fault's worker was killed")]
    WorkerExited,
    #[error("its verify command failed")]
    Unverified,
    #[error("{0}")]
    Error(String),
}

/// A target that was without its fault at some time since the previous look.
pub struct Lapse {
    pub target: String,
    pub reason: Reason,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Gap {
    pub target: String,
    pub from: Seconds,
    pub until: Seconds,
    /// The latest.
    #[serde(flatten)]
    pub reason: Reason,
}

impl FaultRecord {
    /// Records what a look at `until` found. `from` is the time of the previous look.
    pub fn add_lapses(&mut self, lapses: Vec<Lapse>, from: Seconds, until: Seconds) {
        for Lapse { target, reason } in lapses {
            match self.gaps.iter_mut().rfind(|gap| gap.target == target && gap.until >= from) {
                Some(gap) => (gap.until, gap.reason) = (until, reason),
                None => self.gaps.push(Gap { target, from, until, reason }),
            }
        }
    }

    /// How long it was in effect on all of its targets.
    pub fn lasted(&self) -> Option<Seconds> {
        let (mut lasted, mut position) = (0.0, self.start);
        for gap in &self.gaps {
            lasted += (gap.from - position).max(0.0);
            position = position.max(gap.until);
        }
        Some(lasted + (self.end? - position).max(0.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outages::tests::kill;

    #[test]
    fn consecutive_lapses_are_one_gap_and_overlapping_gaps_count_once() {
        let mut fault = kill();
        for (second, targets) in (10..).zip(["", "a", "ab", "b", "", "a"]) {
            let lapses = targets.chars().map(|target| Lapse { target: target.into(), reason: Reason::PodGone });
            fault.add_lapses(lapses.collect(), f64::from(second), f64::from(second + 1));
        }
        let gaps: Vec<_> = fault.gaps.iter().map(|gap| (gap.target.as_str(), gap.from, gap.until)).collect();
        assert_eq!(gaps, [("a", 11.0, 13.0), ("b", 12.0, 14.0), ("a", 15.0, 16.0)]);
        assert_eq!(fault.lasted(), Some(6.0));
    }
}
