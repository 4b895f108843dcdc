//! Generated runs. The judge here knows only what the generator has put into a run, and reads only the printed answer.
#![allow(clippy::unwrap_used)]

use std::ops::Range;

use super::{
    Fate, Rules, Store,
    tests::{data_result, impact_on, named, requests, volume},
};
use crate::{
    Seconds,
    check::CheckKind,
    dependencies::Dependencies,
    outages::tests::{check, kill, nodes, samples},
    preset::PresetKind,
    record::{FaultRecord, Proof},
    run::{CheckRecord, Run},
};

const SEEDS: u64 = 500;
/// Each lasts 10 s.
const KILLS: [(&str, Seconds); 2] = [("n1", 10.0), ("n2", 50.0)];
const WORKLOADS: [&str; 3] = ["web", "db", "cache"];
const CHECKS: [&str; 4] = ["http://web/", "tcp://db:5432", "writes to preset", "writes to commands"];

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) as usize % limit
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn choose<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())].clone()
    }
}

#[derive(Clone, Debug)]
enum Harm {
    /// The seconds count from the kill.
    Failure {
        check: &'static str,
        during: Range<Seconds>,
    },
    LostValues,
    /// The cache has no volume, and its only Pod is replaced.
    Wipe(PresetKind),
}

#[derive(Clone, Debug)]
struct Plan {
    checks: Vec<&'static str>,
    /// For each kill.
    hits: Vec<Vec<(&'static str, Fate)>>,
    lost_quorum: bool,
    /// With the index of its kill.
    harms: Vec<(usize, Harm)>,
    rules: Rules,
    limit: u64,
}

impl Plan {
    fn generate(random: &mut Random) -> Self {
        let mut checks: Vec<&str> = CHECKS.into_iter().filter(|_| !random.one_in(3)).collect();
        if checks.is_empty() {
            checks.push(CHECKS[0]);
        }
        let fates =
            [Fate::Reduced, Fate::Replaced, Fate::Replaced, Fate::Starting, Fate::Awaited, Fate::Unnoticed, volume()];
        let mut hits = vec![Vec::new(); KILLS.len()];
        for workload in ["web", "db"] {
            if let Some(hit) = hits.get_mut(random.below(KILLS.len() + 1)) {
                hit.push((workload, random.choose(&fates)));
            }
        }
        hits[0].push(("cache", Fate::Replaced));
        let has_stated_limit = random.one_in(3);
        let rules = Rules {
            accepted: WORKLOADS.into_iter().filter(|_| random.one_in(4)).map(named).collect(),
            has_stated_limit,
            fixed_limit: has_stated_limit || random.one_in(5),
            patience: 90.0,
            reaction: 5.0,
            ..Rules::default()
        };
        let limit = if has_stated_limit { random.choose(&[1, 8, 600]) } else { 2 };
        let mut plan = Self { checks, hits, lost_quorum: random.one_in(8), harms: Vec::new(), rules, limit };
        for _ in 0..random.below(3) {
            plan.add_harm(random);
        }
        plan
    }

    fn add_harm(&mut self, random: &mut Random) {
        let kill = random.below(KILLS.len());
        let has_wipe = self.harms.iter().any(|(_, harm)| matches!(harm, Harm::Wipe(_)));
        let harm = match random.below(10) {
            0 if self.checks.iter().any(|name| name.starts_with("writes")) => (kill, Harm::LostValues),
            1 if !has_wipe => (0, Harm::Wipe(random.choose(&[PresetKind::Redis, PresetKind::Postgres]))),
            _ => {
                let from = random.choose(&[0.0, 0.0, 0.0, 3.0, 9.5, 11.0, 25.0]);
                let length = random.choose(&[0.25, 1.5, 6.0, 12.0, 12.0]);
                (kill, Harm::Failure { check: random.choose(&self.checks), during: from..from + length })
            }
        };
        self.harms.push(harm);
    }

    fn record(&self, name: &'static str) -> CheckRecord {
        let fails = |index: usize| {
            self.harms.iter().any(|(kill, harm)| {
                let at = index as f64 / 10.0 - KILLS[*kill].1;
                matches!(harm, Harm::Failure { check, during } if *check == name && during.contains(&at))
            })
        };
        let dependencies = if name.contains("db") || name.contains("preset") {
            Dependencies { direct: [named("db")].into(), indirect: [].into() }
        } else {
            Dependencies { direct: [named("web")].into(), indirect: [named("db"), named("cache")].into() }
        };
        let mut spec = check();
        name.clone_into(&mut spec.name);
        if name.starts_with("tcp:") {
            spec.kind = CheckKind::Connection;
        }
        spec.max_outage = std::time::Duration::from_secs(self.limit);
        CheckRecord {
            spec,
            dependencies,
            samples: samples(fails),
            unrecovered: None,
            one_time: None,
            notes: Vec::new(),
        }
    }

    /// What the command would print.
    fn summary(&self) -> String {
        let mut run = Run { duration: 100.0, nodes: nodes(), survival: Some(self.rules.clone()), ..Run::default() };
        run.workloads = self.hits.iter().flatten().map(|(workload, _)| named(workload)).collect();
        for ((node, start), hits) in KILLS.into_iter().zip(&self.hits) {
            run.faults.push(FaultRecord {
                nodes: vec![node.to_owned()],
                impaired: vec![node.to_owned()],
                start,
                undo_started: Some(start + 10.0),
                end: Some(start + 10.0),
                converged: Some(start + 15.0),
                lost_quorum: self.lost_quorum,
                effect: Proof::Proven(String::new()),
                undone: Proof::Proven(String::new()),
                impacts: hits.iter().map(|(workload, fate)| impact_on(workload, fate.clone())).collect(),
                ..kill()
            });
        }
        let mut losses = Vec::new();
        for (kill, harm) in &self.harms {
            match harm {
                Harm::LostValues => losses.push(KILLS[*kill].1 + 12.0),
                Harm::Wipe(kind) => run.stores.push((named("cache"), Store { kind: *kind, has_empty_dir: false })),
                Harm::Failure { .. } => {}
            }
        }
        let mut data = Vec::new();
        for name in &self.checks {
            if let Some(data_check) = name.strip_prefix("writes to ") {
                run.data_requests.push(requests(data_check, self.record(name)));
                data.push(data_result(data_check, std::mem::take(&mut losses)));
            } else {
                run.checks.push(self.record(name));
            }
        }
        run.judge(data).summary()
    }
}

/// The node's line, with the line that continues it.
fn line_of(summary: &str, node: &str) -> String {
    let mut lines = summary.lines().skip_while(|line| !line.starts_with(&format!("  {node}  ")));
    let first = lines.next().unwrap();
    lines.take_while(|line| line.starts_with("    ")).fold(first.to_owned(), |all, line| all + line)
}

fn verdict_of(summary: &str) -> &str {
    summary.trim_start().split(':').next().unwrap()
}

#[test]
fn every_failure_and_loss_is_in_the_line_of_its_kill() {
    let mut seen = [0; 6];
    for seed in 0..SEEDS {
        let plan = Plan::generate(&mut Random(seed));
        let summary = plan.summary();
        let context = format!("seed {seed}: {plan:?}\n{summary}");
        let has_passed = verdict_of(&summary) == "PASSED";
        for (index, (node, _)) in KILLS.into_iter().enumerate() {
            let line = line_of(&summary, node);
            let harms = Vec::from_iter(plan.harms.iter().filter(|(kill, _)| *kill == index));
            let hits = &plan.hits[index];
            let is_up = |(_, fate): &(&str, Fate)| matches!(fate, Fate::Reduced | Fate::Replaced | Fate::Unnoticed);
            let is_unharmed = harms.is_empty() && hits.iter().all(is_up) && !plan.lost_quorum;
            if is_unharmed || !harms.is_empty() {
                assert_eq!(line.contains("not affected"), is_unharmed, "{context}");
            }
            seen[0] += usize::from(is_unharmed);
            if plan.rules.accepted.is_empty() && (!hits.iter().all(is_up) || (plan.lost_quorum && !hits.is_empty())) {
                assert!(!has_passed, "{context}");
                seen[5] += 1;
            }
            for (_, harm) in harms {
                match harm {
                    Harm::Failure { check, during } => {
                        assert!(line.contains(&format!("{check} for ")), "{context}");
                        seen[1] += 1;
                        let lasts_until_return = during.start < 9.0 && during.end > 10.0;
                        if lasts_until_return && plan.rules.accepted.is_empty() {
                            assert!(!has_passed, "{context}");
                            seen[2] += 1;
                        }
                    }
                    Harm::LostValues => {
                        assert!(line.contains("changed afterwards") && line.contains(" lost "), "{context}");
                        assert_eq!(verdict_of(&summary), "FAILED", "{context}");
                        seen[3] += 1;
                    }
                    Harm::Wipe(_) => {
                        assert!(line.contains("cache: it has no persistent volume, so its data is gone"), "{context}");
                        let may_pass = plan.rules.accepted.contains(&named("cache"));
                        assert!(may_pass || !has_passed, "{context}");
                        seen[4] += 1;
                    }
                }
            }
        }
    }
    assert!(seen.iter().all(|count| *count >= 10), "{seen:?}");
}

#[test]
fn a_further_failure_or_loss_never_improves_the_verdict() {
    let mut failed = 0;
    for seed in 0..SEEDS {
        let random = &mut Random(seed);
        let mut plan = Plan::generate(random);
        let before = plan.summary();
        plan.add_harm(random);
        let after = plan.summary();
        let is_no_better = match (verdict_of(&before), verdict_of(&after)) {
            ("PASSED", _) | (_, "FAILED") | ("INCOMPLETE", "INCOMPLETE") => true,
            // A slow failover that lasts until the node returns may then only have lacked time.
            ("FAILED", "INCOMPLETE") => before.contains("fails over too slowly") && after.contains("too short to tell"),
            _ => false,
        };
        assert!(is_no_better, "seed {seed}: {plan:?}\n{before}\n{after}");
        failed += usize::from(verdict_of(&before) != "PASSED");
    }
    assert!(failed >= 50, "{failed}");
}
