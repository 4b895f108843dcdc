//! `chaos explore`: tries fault schedules on an application until one fails, and shrinks that one.
//!
//! Each schedule is an ordinary run. It is planned after that run's set-up, when the Pods' nodes and roles are known.

mod aim;
mod checklist;
mod file_guard;
mod pace;
mod planner;
mod strategy;
mod survey;
#[cfg(test)]
mod tests;
mod tour;

use std::{
    collections::BTreeSet,
    io::Write,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use trellis_model::k8s_openapi::api::core::v1::Pod;

use self::{
    planner::{Planner, Schedule},
    survey::Component,
};
use super::{EarlierRun, Shrink, Venue, shrink};
use crate::{
    Options, Report, Result, Verdict,
    cluster::Client,
    environment::redaction::Shareable,
    interrupt,
    objects::Workload,
    output::{
        console::say,
        report_directory::{ReportDirectory, write_file},
    },
    record::FaultKind,
    report::{
        exploration::{Exploration, ExploredRun},
        printable,
    },
    runner::{self, Deployed},
    scenario::Scenario,
};

const SHRINK_RUNS: u32 = 6;
const SHRINK_CONFIRMATIONS: u32 = 1;
/// In the directory of each run.
const SCHEDULE_FILE: &str = "scenario.toml";

/// The options of `chaos explore`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Explore {
    /// No run starts that is unlikely to end within this. Shrinking is not part of it.
    pub budget: Duration,
    /// The scenario file to write for a failure.
    pub output: PathBuf,
    /// Whether faults may destroy the data of one replica.
    pub destructive: bool,
    /// Whether to shrink a failure.
    pub shrink: bool,
    /// How often each schedule runs.
    pub seeds: u32,
    /// Whether to search on after a failure. The first failure is the one that is written and shrunk.
    pub keep_going: bool,
    /// What to roll out to the containers that run another version of it.
    pub rollout_image: Option<String>,
    /// The workloads, or `CALLER:CALLEE` pairs, that may stay untested.
    pub accept_untested: Vec<String>,
}

struct Search<'a> {
    venue: &'a Venue<'a>,
    base: &'a Scenario,
    options: &'a Options,
    planner: Planner<'a>,
    /// That of the latest run.
    schedule: Option<Schedule>,
    /// The kinds of fault that were injected.
    tried: BTreeSet<FaultKind>,
    first_failure: Option<FailedRun>,
    /// The workloads that must not lose a file, because they were there before the search. Only the first run
    /// looks for such files: later ones are the test's.
    protected: BTreeSet<Workload>,
    result: Exploration,
}

struct FailedRun {
    schedule: Schedule,
    report: Report,
    directory: PathBuf,
}

impl Explore {
    /// Runs each schedule once, destroys no data, and shrinks.
    #[must_use]
    pub fn new(budget: Duration, output: PathBuf) -> Self {
        Self {
            budget,
            output,
            destructive: false,
            shrink: true,
            seeds: 1,
            keep_going: false,
            rollout_image: None,
            accept_untested: Vec::new(),
        }
    }

    fn shrinker(&self, options: &Options) -> Shrink {
        Shrink {
            check: None,
            max_runs: SHRINK_RUNS,
            attempts: 1,
            confirmations: SHRINK_CONFIRMATIONS,
            output: self.output.clone(),
            reports: options.report.join("shrink"),
        }
    }

    fn prepare(&self, base: &Scenario, options: &Options) -> Result<(ReportDirectory, Exploration)> {
        let directory = ReportDirectory::create(&options.report)?;
        self.shrinker(options).check_output()?;
        // An earlier result must not be taken for this one.
        let _ = std::fs::remove_file(&self.output);
        interrupt::watch()?;
        let seed = options.seed.or(base.seed).unwrap_or_else(|| rand::random::<u32>().into());
        Ok((
            directory,
            Exploration { scenario: base.name.clone(), seed, timing: options.timing, ..Exploration::default() },
        ))
    }

    /// `base` comes from [`Scenario::load_without_faults`]. Each run has a report in `run-N`.
    pub fn run(&self, venue: &Venue<'_>, base: &Scenario, options: &Options, out: &mut dyn Write) -> Result<Verdict> {
        if base.resilience {
            if !base.faults.is_empty() {
                say("explore chooses its own faults; `chaos run` injects those of the scenario");
            }
            return self.tour(venue, base, None, options, out);
        }
        let (directory, result) = self.prepare(base, options)?;
        let planner = Planner::new(base, venue.topology(), result.seed, self);
        let (schedule, tried, first_failure) = Default::default();
        let protected = match venue {
            Venue::Existing(lab) if !self.destructive => {
                Client::open(*lab)?.list::<Pod>("", "")?.iter().map(Workload::of).collect()
            }
            _ => BTreeSet::new(),
        };
        let mut search = Search { venue, base, options, planner, schedule, tried, first_failure, protected, result };
        search.run(self)?;
        let (not_covered, never_tried) = (search.planner.omissions(), search.planner.untried(&search.tried));
        let mut result = Exploration { not_covered, never_tried, ..search.result };
        if let Some(FailedRun { schedule, report, .. }) = &search.first_failure {
            write_schedule(&self.output, schedule, report.seed)?;
            result.failing_scenario = Some(self.output.display().to_string());
            result.recording = report.recording.clone();
            let _ = writeln!(out, "{}", report.summary());
        }
        directory.write_exploration(&result)?;
        if let Some(failure) = search.first_failure.filter(|_| self.shrink) {
            // The failure stands, whatever becomes of shrinking it.
            let earlier = EarlierRun::load(&failure.directory);
            let _ = match earlier.and_then(|earlier| self.shrinker(options).run(venue, &earlier)) {
                Ok(shrunk) => writeln!(out, "{}", shrunk.summary),
                Err(error) => writeln!(out, "Cannot shrink the failure: {}\n", printable(&error.to_string())),
            };
        }
        let _ = writeln!(out, "{}Report: {}", result.summary(), options.report.join("index.html").display());
        Ok(result.verdict())
    }
}

impl Search<'_> {
    fn run(&mut self, settings: &Explore) -> Result<()> {
        let (start, mut shortest) = (Instant::now(), Duration::MAX);
        loop {
            let began = Instant::now();
            if self.result.runs.len().is_multiple_of(settings.seeds.max(1) as usize) {
                self.schedule = None;
            }
            let finished = self.run_once();
            self.result.duration = start.elapsed().as_secs_f64();
            match finished {
                Ok(()) if self.first_failure.is_some() && !settings.keep_going => return Ok(()),
                Ok(()) => shortest = shortest.min(began.elapsed()),
                Err(error) if self.result.runs.is_empty() => return Err(error),
                // It failed before its first fault, and so would the next run.
                Err(error) => {
                    self.result.error = Some(error.to_string());
                    return Ok(());
                }
            }
            self.result.error = interrupt::check().err().map(|error| error.to_string());
            if self.result.error.is_some() || start.elapsed() + shortest > settings.budget {
                return Ok(());
            }
        }
    }

    fn run_once(&mut self) -> Result<()> {
        let number = self.result.runs.len() + 1;
        let (directory, seed) = (format!("run-{number}"), self.result.seed.wrapping_add(number as u64 - 1));
        let options =
            Options { seed: Some(seed), report: self.options.report.join(&directory), ..self.options.clone() };
        let mut name = String::new();
        let report = self.venue.with_lab(&options, |lab, options| {
            runner::run_planned(lab, self.base, options, |Deployed { objects, application, checked, accepts }| {
                if number == 1 {
                    file_guard::refuse_losses(lab, objects, &self.protected)?;
                }
                let schedule = match &self.schedule {
                    Some(repeated) => repeated.clone(),
                    None => {
                        let mut components = Component::all(objects, application, checked);
                        for component in &mut components {
                            component.protect_empty_dirs(objects, &self.protected);
                        }
                        let planned = self.planner.next(&components, accepts);
                        // An interrupt makes the lab refuse every schedule.
                        interrupt::check().and(planned)?
                    }
                };
                say(&format!("schedule {number}: {}", schedule.name));
                write_schedule(&options.report.join(SCHEDULE_FILE), &schedule, seed)?;
                name.clone_from(&schedule.name);
                Ok(Some(self.schedule.insert(schedule).scenario.clone()))
            })
        })?;
        say(&format!("schedule {number}: {}", report.verdict_line()));
        self.result.runs.push(ExploredRun::of(name, directory, &report));
        self.tried.extend(report.faults.iter().filter(|fault| fault.effect.holds()).map(|fault| fault.kind));
        if report.verdict() == Verdict::Failed && self.first_failure.is_none() {
            let failed = |schedule| FailedRun { schedule, report, directory: options.report };
            self.first_failure = self.schedule.clone().map(failed);
        }
        Ok(())
    }
}

fn write_schedule(path: &Path, schedule: &Schedule, seed: u64) -> Result<()> {
    let mut document = Shareable::of(&schedule.scenario.document).document;
    // TOML has no larger integers.
    if let Ok(seed) = i64::try_from(seed) {
        document.set("seed", seed);
    }
    write_file(path, format!("{}.\n# {}\n{}", shrink::EXPLORE_HEADER, printable(&schedule.name), document.to_toml()))
}
