//! Selects scenarios, runs them on labs, and prints as libtest does.

use std::{
    panic::{self, AssertUnwindSafe},
    process::ExitCode,
    sync::atomic::{AtomicUsize, Ordering},
    time::Instant,
};

use trellis_proto::version::ROLLBACK_LEVEL;

use crate::{
    cluster::Cluster,
    groups::Group,
    scenarios::{self, upgrade::Release},
    workers,
};

/// How a scenario ended that did not fail.
pub enum Outcome {
    Passed,
    /// Why it could not run here.
    Skipped(String),
}

pub type Body = fn(&mut Cluster) -> Outcome;

/// A sentence about the cluster, and what shows it.
pub struct Scenario {
    pub name: &'static str,
    body: Body,
    long: bool,
    group: Option<Group>,
}

impl Scenario {
    pub const fn new(name: &'static str, body: Body) -> Self {
        Self { name, body, long: false, group: None }
    }

    /// Moves it from `make test` to `make test-long`, to keep CI short.
    pub const fn long(self) -> Self {
        Self { long: true, ..self }
    }

    /// Puts it in [`Group::Quiet`].
    pub const fn quiet(self) -> Self {
        Self { group: Some(Group::Quiet), ..self }
    }

    /// Puts it in [`Group::NoFaults`].
    pub const fn no_faults(self) -> Self {
        Self { group: Some(Group::NoFaults), ..self }
    }

    /// Keeps a long scenario in [`Group::Faults`], which runs fewer labs at once.
    pub const fn faults(self) -> Self {
        Self { group: Some(Group::Faults), ..self }
    }

    /// Puts it in [`Group::DualStack`].
    pub const fn dual_stack(self) -> Self {
        Self { group: Some(Group::DualStack), ..self }
    }

    /// Starts a lab of the kind that it needs.
    pub fn start_lab(&self) -> Result<Cluster, String> {
        if self.group() == Group::DualStack { Cluster::up_dual_stack() } else { Cluster::up() }
    }

    pub fn group(&self) -> Group {
        self.group.unwrap_or(if self.long { Group::Long } else { Group::Faults })
    }
}

pub fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.iter().any(|a| a == workers::FLAG) {
        workers::serve();
        return ExitCode::SUCCESS;
    }
    let has = |flag: &str| args.iter().any(|a| a == flag);
    let (upgrade, long, exact) = (has("--upgrade"), has("--long"), has("--exact"));
    let oldest_level = if has("--previous") { ROLLBACK_LEVEL } else { 1 };
    let upgrades = || scenarios::UPGRADE.iter().filter(|(release, _)| release.level >= oldest_level);
    let all = if upgrade { upgrades().map(|(_, scenario)| scenario).collect() } else { scenarios::all() };
    if has("--list") {
        for scenario in all.iter().filter(|scenario| scenario.long || !long) {
            println!("{}: test", scenario.name);
        }
        return ExitCode::SUCCESS;
    }
    let words = words(&args);
    let is_chosen = |scenario: &&Scenario| match words.as_slice() {
        [] => scenario.long == long,
        names if exact => names.contains(&scenario.name),
        words => words.iter().any(|word| scenario.name.contains(word)),
    };
    let chosen: Vec<&Scenario> = all.iter().copied().filter(is_chosen).collect();
    println!("\nrunning {} tests", chosen.len());
    let unknown = unknown_words(&words, &Vec::from_iter(chosen.iter().map(|scenario| scenario.name)));
    if chosen.is_empty() || !unknown.is_empty() {
        eprintln!("no scenario's name contains {}; --list names them", unknown.join(" or "));
        summary(0, 1, all.len());
        return ExitCode::FAILURE;
    }
    let begin = Instant::now();
    let progress = Progress { finished: AtomicUsize::new(0), total: chosen.len() };
    let passed = if upgrade {
        let upgrades = upgrades().filter(|(_, scenario)| is_chosen(&scenario));
        upgrades.map(|(release, scenario)| run_upgrade(*release, scenario, &progress)).sum()
    } else if let Some(jobs) = workers::jobs_for(chosen.len()) {
        workers::run(&chosen, jobs, &progress)
    } else {
        run_serially(&chosen, &progress)
    };
    eprintln!("all scenarios took {:.1} s", begin.elapsed().as_secs_f64());
    summary(passed, chosen.len() - passed, all.len() - chosen.len());
    if passed == chosen.len() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// On one lab, and then on a dual-stack lab those that need it.
fn run_serially(chosen: &[&Scenario], progress: &Progress) -> usize {
    let (dual_stack, others): (Vec<_>, Vec<_>) =
        chosen.iter().copied().partition(|scenario| scenario.group() == Group::DualStack);
    let batches = [others, dual_stack].into_iter().filter(|batch| !batch.is_empty());
    batches.map(|batch| run_on(batch[0].start_lab(), &batch, progress)).sum()
}

/// Runs a scenario on a lab of its own that starts on a release.
fn run_upgrade(release: Release, scenario: &Scenario, progress: &Progress) -> usize {
    let programs = release.programs();
    let lab = programs.as_ref().map_err(String::clone).and_then(|programs| programs.lab());
    run_on(lab, &[scenario], progress)
}

/// Runs scenarios on one lab and takes it down. Returns how many passed or were skipped.
fn run_on(lab: Result<Cluster, String>, chosen: &[&Scenario], progress: &Progress) -> usize {
    let mut lab = Lab::new(lab);
    chosen.iter().filter(|scenario| progress.track(scenario.name, || lab.run(scenario))).count()
}

/// Counts the scenarios that have ended, on all labs.
pub struct Progress {
    finished: AtomicUsize,
    total: usize,
}

impl Progress {
    pub fn track<T>(&self, scenario: &str, run: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let result = run();
        let finished = self.finished.fetch_add(1, Ordering::Relaxed) + 1;
        println!("  [{finished}/{}] {scenario} took {} s", self.total, started.elapsed().as_secs());
        result
    }
}

/// A lab that runs one scenario after another.
pub enum Lab {
    Up(Box<Cluster>),
    /// Why this machine cannot have one.
    Unsupported(String),
    Failed,
}

impl Lab {
    pub fn new(started: Result<Cluster, String>) -> Self {
        let why = match started {
            Ok(cluster) => return Self::Up(Box::new(cluster)),
            Err(why) => why,
        };
        if let Some(why) = why.strip_prefix("SKIPPED: ") {
            return Self::Unsupported(why.to_owned());
        }
        eprintln!("the lab did not come up: {why}");
        Self::Failed
    }

    /// Prints the result, and returns whether the scenario passed or was skipped.
    pub fn run(&mut self, scenario: &Scenario) -> bool {
        let started = Instant::now();
        let outcome = match self {
            Self::Up(cluster) => panic::catch_unwind(AssertUnwindSafe(|| (scenario.body)(cluster))).ok(),
            Self::Unsupported(why) => Some(Outcome::Skipped(why.clone())),
            Self::Failed => None,
        };
        if let Some(Outcome::Skipped(why)) = &outcome {
            eprintln!("SKIPPED: e2e {}: {why}", scenario.name);
        }
        if let Self::Up(cluster) = self {
            if outcome.is_none() {
                cluster.tell_what_is();
            }
            cluster.tidy();
        }
        let result = if outcome.is_some() { "ok" } else { "FAILED" };
        println!("test {} ... {result} <{:.3}s>", scenario.name, started.elapsed().as_secs_f64());
        outcome.is_some()
    }
}

/// The words that names are looked for. Flags are libtest's and mean nothing here, nor do their values.
fn words(args: &[String]) -> Vec<&str> {
    const WITH_VALUE: [&str; 7] =
        ["--test-threads", "--format", "--color", "--logfile", "--skip", "--shuffle-seed", "-Z"];
    let mut found = Vec::new();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        if WITH_VALUE.contains(&arg.as_str()) {
            args.next();
        } else if !arg.starts_with('-') {
            found.push(arg.as_str());
        }
    }
    found
}

/// The words that are in no name. A suite fails on them, so that a renamed or misspelt scenario does not count as passed.
pub fn unknown_words<'a>(words: &'a [impl AsRef<str>], names: &[&str]) -> Vec<&'a str> {
    words.iter().map(AsRef::as_ref).filter(|word| !names.iter().any(|name| name.contains(word))).collect()
}

pub fn summary(passed: usize, failed: usize, filtered: usize) {
    let word = if failed == 0 { "ok" } else { "FAILED" };
    println!(
        "\ntest result: {word}. {passed} passed; {failed} failed; 0 ignored; 0 measured; {filtered} filtered out\n"
    );
}
