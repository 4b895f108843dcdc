//! Scheduled backups with real restic, but without a cluster.
#![allow(clippy::unwrap_used)]

mod checker;
mod member;
mod released;
mod sequence;
mod site;

use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::thread;

use trellis_test_support::restic;

use self::sequence::{Sequence, Tally};
use self::site::{Place, Servers};

const PASSPHRASE: &str = "fixture passphrase";
/// One for each place.
const DEFAULT_SEEDS: RangeInclusive<u64> = 1..=3;
/// A sequence mostly waits, because restic sleeps after it takes a lock.
const THREADS: usize = 6;

/// `make test-restic` sets `TRELLIS_RESTIC_SEEDS` to `FIRST-LAST`, or to one seed.
fn seeds() -> RangeInclusive<u64> {
    let Ok(text) = std::env::var("TRELLIS_RESTIC_SEEDS") else { return DEFAULT_SEEDS };
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    first.parse().unwrap()..=last.parse().unwrap()
}

#[test]
fn seeded_sequences_keep_the_promises() {
    let programs = [restic::system(), restic::current()];
    let servers = Servers::default();
    let remaining = Mutex::new(seeds());
    let tally = Tally::default();
    let failed = Mutex::new(Vec::new());
    let run = |seed: u64| {
        let Some(bin) = &programs[seed as usize % 2] else {
            return eprintln!("SKIPPED: sequence {seed}: {}", restic::NOT_INSTALLED);
        };
        let place = [Place::Path, Place::S3, Place::AppendOnly][seed as usize % 3];
        match servers.create_site(place, seed) {
            Ok(site) => Sequence::new(seed, &site, bin, &tally).run(),
            Err(why) => eprintln!("SKIPPED: sequence {seed}: {why}"),
        }
    };
    let next_seed = || remaining.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    if catch_unwind(AssertUnwindSafe(|| run(seed))).is_err() {
                        failed.lock().unwrap().push(seed);
                    }
                }
            });
        }
    });
    eprintln!("{tally}");
    assert_eq!(failed.into_inner().unwrap(), [0_u64; 0], "these seeds failed");
}
