//! Failover is never worse than waiting: seeded histories of faults, played with Trellis' timing and with Kubernetes'.

mod checks;
mod history;
mod machine;
mod run;

use std::time::Duration;

use self::checks::Violation;
use self::history::{App, FENCE, History};
use self::run::Run;
use super::rounds;

/// Plays this one history, and prints what happens.
const SEED: &str = "TRELLIS_TEST_SEED";
/// Plays the histories `FIRST..END`.
const SEEDS: &str = "TRELLIS_TEST_SEEDS";
/// The settings of `--timing kubernetes`.
const KUBERNETES: [(&str, &str); 5] = [
    ("node-monitor-grace-period", "50s"),
    ("node-failover-delay", "1h"),
    ("node-not-ready-grace", "5s"),
    ("node-flap-backoff", "0s"),
    ("reset-lost-connections", "false"),
];
/// The detection of a death, and the hold after a mass failure.
const FAILOVER: Duration = Duration::from_secs(7);

fn is_sound(seed: u64) -> bool {
    let history = History::generate(seed);
    let mut trellis = Run::play(&history, &[]);
    let mut kubernetes = None;
    for (app, downtime) in &trellis.downtime {
        let failover = FAILOVER + history.start_delay + if *app == App::Fenced { FENCE } else { Duration::ZERO };
        // Within its allowance, a workload passes whatever the replay would show.
        let Some(excess) = downtime.comparable.checked_sub(failover * history.faults) else { continue };
        let replay = kubernetes.get_or_insert_with(|| Run::play(&history, &KUBERNETES));
        let waiting = replay.downtime[app].total + replay.shutdown_waits;
        if excess > waiting {
            trellis.violations.insert((Violation::WorseThanWaiting, *app), downtime.comparable - waiting);
        }
    }
    for (at, state) in trellis.trace.iter().chain(kubernetes.iter().flat_map(|replay| &replay.trace)) {
        println!("{at:>8.1?} {state}");
    }
    if !trellis.violations.is_empty() {
        println!("{SEED}={seed}: {:?} in {history:?}", trellis.violations);
    }
    trellis.violations.is_empty()
}

#[test]
fn failover_is_never_worse_than_waiting() {
    let number = |text: &str| text.parse::<u64>().unwrap();
    let seeds = match (std::env::var(SEED), std::env::var(SEEDS)) {
        (Ok(seed), _) => number(&seed)..number(&seed) + 1,
        (_, Ok(range)) => range.split_once("..").map(|(first, end)| number(first)..number(end)).unwrap(),
        _ => 0..rounds(100, 10_000),
    };
    let failed: Vec<u64> = seeds.filter(|seed| !is_sound(*seed)).collect();
    assert_eq!(failed, [0_u64; 0]);
}

#[test]
fn late_taints_and_chains_of_replacements_do_no_harm() {
    for seed in [6388, 7297, 7799, 7934, 9391, 9657] {
        assert!(is_sound(seed), "{SEED}={seed}");
    }
}
