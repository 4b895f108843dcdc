//! Failover is compared with waiting: seeded histories of faults, played against the controllers and against a
//! [`baseline`] that shares no code with them.

mod app;
mod baseline;
mod changes;
mod checks;
mod disk;
mod history;
mod machine;
mod outcome;
mod run;

use std::collections::BTreeMap;
use std::time::Duration;

use self::app::{App, Traits};
use self::checks::{Observer, Violation};
use self::history::{Fault, History, Incident, Versions};
use self::run::Run;
use super::rounds;

/// Plays this one history, and prints what happens.
const SEED: &str = "TRELLIS_TEST_SEED";
/// Plays the histories `FIRST..END`.
const SEEDS: &str = "TRELLIS_TEST_SEEDS";
/// The least share of histories, in percent, to which each assertion must apply.
const MIN_COVERAGE: usize = 3;
/// Fewer histories say nothing about coverage.
const MIN_SAMPLE: usize = 100;

fn judge(seed: u64) -> Observer {
    let history = History::generate(seed);
    let observer = Run::play(&history);
    for (at, state) in &observer.trace {
        println!("{at:>8.1?} {state}");
    }
    if !observer.violations.is_empty() {
        println!("{SEED}={seed}: {:?} in {history:?}", observer.violations);
    }
    observer
}

#[test]
fn the_checks_reject_an_early_replacement_of_a_singleton_or_its_data() {
    let play = |is_disguised| {
        let during = Duration::from_secs(1)..Duration::from_secs(30);
        let history = History {
            nodes: 3,
            apps: [App::Recreate, App::Notes].map(|app| (app, Traits::default())).into(),
            faults: 1,
            incidents: vec![Incident { fault: Fault::Partition, node: 0, during }],
            versions: Versions::Current,
            start_delay: Duration::ZERO,
            changes: Vec::new(),
            is_disguised,
        };
        Vec::from_iter(Run::play(&history).violations.into_keys())
    };
    assert_eq!(play(false), []);
    assert_eq!(
        play(true),
        [(Violation::SecondSingleton, App::Recreate), (Violation::AcknowledgedWriteLost, App::Notes)]
    );
}

/// An agent of release 0.7.0 returns, and a replacement without a probe would be Ready and about to crash.
#[test]
fn an_old_agents_exclusive_pod_keeps_its_place() {
    assert_eq!(judge(1902).violations, BTreeMap::new());
}

/// An exclusive replacement's node shuts down while the original's is dead, and then boots without the control plane.
#[test]
fn a_replacement_that_was_shut_down_does_not_start_beside_its_original() {
    assert_eq!(judge(3174).violations, BTreeMap::new());
    // Here the original's node returns first, and no third Pod may take the place.
    assert_eq!(judge(5355).violations, BTreeMap::new());
}

#[test]
fn pods_with_a_required_affinity_end_on_one_node() {
    // The partner's hanging replacement is stopped just as the companion's own time is over.
    assert_eq!(judge(7052).violations, BTreeMap::new());
    // The companion's original returns before its replacement is Ready, and a budget keeps the partner's replacement.
    assert_eq!(judge(9369).violations, BTreeMap::new());
    // The same with an exclusive partner, and an agent that cannot be told to start.
    assert_eq!(judge(16868).violations, BTreeMap::new());
}

/// A change of leader after 319 s makes Kubernetes start the toleration again, and the node returns within that.
#[test]
fn an_original_is_not_evicted_sooner_than_under_kubernetes() {
    assert_eq!(judge(5380).violations, BTreeMap::new());
}

/// The original's node loses power just as its hanging replacement is stopped for it.
#[test]
fn a_new_exclusive_pod_waits_for_a_stopping_replacement() {
    assert_eq!(judge(14466).violations, BTreeMap::new());
}

/// The leader changes one second after Kubernetes would have evicted an exclusive Pod.
#[test]
fn the_wait_of_an_exclusive_pod_counts_from_the_last_heartbeat() {
    assert_eq!(judge(19894).violations, BTreeMap::new());
}

/// A companion's replacement is replaced in turn, on the node where its original waits for the partner. In the last
/// history, that node is then lost again.
#[test]
fn an_original_gets_its_place_back_from_a_second_replacement() {
    for seed in [11505, 15612, 19729] {
        assert_eq!(judge(seed).violations, BTreeMap::new());
    }
}

/// A node's disk fails, then its agent falls silent, and it loses power 72 s later.
#[test]
fn a_waiting_pod_counts_the_silence_of_a_node_with_a_failed_disk() {
    assert_eq!(judge(9205).violations, BTreeMap::new());
}

/// The original's node returns while another node's agent is silent, and could not confirm a stop.
#[test]
fn an_exclusive_original_does_not_start_beside_a_silent_replacement() {
    assert_eq!(judge(11877).violations, BTreeMap::new());
}

/// The replacement's disk fails, or its node begins to shut down, just as the original's node returns.
#[test]
fn a_replacement_that_is_being_replaced_serves_until_its_original_does() {
    for seed in [238, 2287, 3999] {
        assert_eq!(judge(seed).violations, BTreeMap::new());
    }
}

/// A node with an original and a replacement of one workload is lost just as the other node returns.
#[test]
fn a_new_pod_stands_in_for_the_original_that_needs_it() {
    for seed in [7479, 7672] {
        assert_eq!(judge(seed).violations, BTreeMap::new());
    }
}

/// A `Recreate` rollout deletes both the original on a silent node and its replacement.
#[test]
fn a_terminating_pod_on_a_silent_node_is_the_last_resort() {
    assert_eq!(judge(4653).violations, BTreeMap::new());
}

/// A Deployment with a host port is scaled up while its original waits for the replacement to stop.
#[test]
fn a_further_replica_does_not_give_way_to_a_returning_original() {
    for seed in [17223, 19766] {
        assert_eq!(judge(seed).violations, BTreeMap::new());
    }
}

#[test]
fn failover_is_no_worse_than_waiting() {
    let number = |text: &str| text.parse::<u64>().unwrap();
    let seeds = match (std::env::var(SEED), std::env::var(SEEDS)) {
        (Ok(seed), _) => number(&seed)..number(&seed) + 1,
        (_, Ok(range)) => range.split_once("..").map(|(first, end)| number(first)..number(end)).unwrap(),
        _ => 0..rounds(100, 10_000),
    };
    let played = seeds.clone().count();
    let mut applied = BTreeMap::from(Violation::ALL.map(|assertion| (assertion, 0)));
    let mut failed: BTreeMap<Violation, Vec<u64>> = BTreeMap::new();
    for seed in seeds {
        let observer = judge(seed);
        for assertion in observer.applied {
            *applied.get_mut(&assertion).unwrap() += 1;
        }
        for (violation, _) in observer.violations.into_keys() {
            failed.entry(violation).or_default().push(seed);
        }
    }
    println!("of {played} histories, the assertions applied to {applied:?}");
    assert_eq!(failed, BTreeMap::new());
    applied.retain(|_, count| played >= MIN_SAMPLE && *count * 100 < played * MIN_COVERAGE);
    assert_eq!(applied, BTreeMap::new(), "these assertions are rarely reached");
}
