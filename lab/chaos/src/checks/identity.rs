//! No StatefulSet identity runs twice, judged by the heartbeats of the Pods' processes and not by the API.

use std::{collections::BTreeMap, time::Duration};

use trellis_proto::patience::stretched;

use super::{Outcome, Violation};
use crate::{
    checks::canary::Sighting,
    clock::Seconds,
    record::{FaultKind, FaultRecord},
};

pub(crate) const NAME: &str = "No StatefulSet identity running twice";
/// Heartbeats from two nodes may overtake each other by this much.
const RELAY_TOLERANCE: Duration = Duration::from_millis(250);
/// A frozen node cannot fence its Pod, which runs for a moment when the node resumes.
const RESUME_TOLERANCE: Duration = Duration::from_secs(1);

pub(crate) fn check(heartbeats: &BTreeMap<String, Vec<Sighting>>, faults: &[FaultRecord]) -> Outcome {
    if heartbeats.is_empty() {
        return Outcome::not_run(NAME, "no Pod sent a heartbeat");
    }
    let is_resuming = |sighting: &Sighting| {
        let mut pauses =
            faults.iter().filter(|fault| fault.kind == FaultKind::Pause && fault.nodes.contains(&sighting.node));
        let limit = |end: Seconds| end + stretched(RESUME_TOLERANCE).as_secs_f64();
        pauses.any(|pause| pause.start < sighting.at && pause.end.is_none_or(|end| sighting.at < limit(end)))
    };
    let (mut violations, mut failovers) = (Vec::new(), 0);
    for (name, sightings) in heartbeats {
        // The first and the last heartbeat of each Pod that had this name, oldest first.
        let mut lives: Vec<(&Sighting, Seconds)> = Vec::new();
        for sighting in sightings {
            match lives.iter_mut().find(|(first, _)| first.uid == sighting.uid) {
                Some(_) if is_resuming(sighting) => {}
                Some((_, last)) => *last = sighting.at,
                None => lives.push((sighting, sighting.at)),
            }
        }
        failovers += lives.len().saturating_sub(1);
        for ((old, last), (new, _)) in lives.iter().zip(lives.iter().skip(1)) {
            if *last > new.at + stretched(RELAY_TOLERANCE).as_secs_f64() {
                let message =
                    format!("{name} still ran on {} after its replacement started on {}.", old.node, new.node);
                violations.push(Violation { until: Some(*last), ..Violation::at(new.at, message) });
            }
        }
    }
    let count: usize = heartbeats.values().map(Vec::len).sum();
    let summary = format!("{count} heartbeats of {} identities, {failovers} replacements", heartbeats.len());
    Outcome::new(NAME, summary, violations)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heartbeats(beats: &[(&str, Seconds)]) -> BTreeMap<String, Vec<Sighting>> {
        let sighting = |(node, at): &(&str, Seconds)| Sighting { at: *at, node: (*node).into(), uid: (*node).into() };
        BTreeMap::from([("db-0".to_owned(), beats.iter().map(sighting).collect())])
    }

    #[test]
    fn the_old_pod_must_stop_before_the_new_one_starts() {
        check(&heartbeats(&[("n1", 1.0), ("n1", 2.0), ("n2", 9.0)]), &[]).assert_passes();
        let overlap = heartbeats(&[("n1", 1.0), ("n2", 9.0), ("n1", 20.1)]);
        check(&overlap, &[]).assert_fails("db-0 still ran on n1 after its replacement started on n2");
    }

    #[test]
    fn a_resumed_node_has_a_moment_to_fence_its_pod() {
        let nodes = vec!["n1".to_owned()];
        let pause =
            [FaultRecord { kind: FaultKind::Pause, nodes, start: 2.0, end: Some(20.0), ..FaultRecord::default() }];
        check(&heartbeats(&[("n1", 1.0), ("n2", 9.0), ("n1", 20.1)]), &pause).assert_passes();
        check(&heartbeats(&[("n1", 1.0), ("n2", 9.0), ("n1", 50.0)]), &pause).assert_fails("db-0");
    }
}
