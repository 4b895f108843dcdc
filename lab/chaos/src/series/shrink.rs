//! `chaos shrink`: finds the fewest faults of a failed run with which it fails in the same way.

use std::{fmt::Write, path::PathBuf};

use super::{
    EarlierRun, Venue,
    minimize::{Minimum, Trial, minimize},
};
use crate::{
    Error, Options, Report, Result, Verdict,
    checks::Status,
    interrupt,
    output::{
        console::say,
        recording::{self, Failure, Targeting},
        report_directory::write_file,
    },
    report::printable,
    scenario::document::Document,
};

/// The search gives up when this many runs in a row could not finish.
const MAX_UNFINISHED: u32 = 3;
/// Starts a file that `shrink` may replace.
const HEADER: &str = "# Written by `trellis-lab chaos shrink`";
pub(super) const EXPLORE_HEADER: &str = "# Written by `trellis-lab chaos explore`";

/// The options of `chaos shrink`.
#[derive(Clone, Debug)]
pub struct Shrink {
    /// The failed check to preserve. The default is the first.
    pub check: Option<String>,
    /// The limit for the search.
    pub max_runs: u32,
    /// How often a set of faults runs before it counts as passing.
    pub attempts: u32,
    /// How often the result runs, to measure how often it fails.
    pub confirmations: u32,
    /// The scenario file to write.
    pub output: PathBuf,
    /// Each run has a report in a subdirectory of this.
    pub reports: PathBuf,
}

/// What `chaos shrink` found.
pub struct Shrunk {
    /// Whether any of its runs failed in the same way.
    pub reproduced: bool,
    /// For a terminal.
    pub summary: String,
}

struct Search<'a> {
    venue: &'a Venue<'a>,
    earlier: &'a EarlierRun,
    settings: &'a Shrink,
    failure: &'a Failure,
    targeting: Targeting,
    runs: u32,
    unfinished_in_a_row: u32,
    /// The directory of the latest report with the failure.
    last_failure: Option<PathBuf>,
}

impl Shrink {
    /// Writes the smallest scenario found, also when the search is interrupted.
    pub fn run(&self, venue: &Venue<'_>, earlier: &EarlierRun) -> Result<Shrunk> {
        let failure = self.failure_of(earlier)?;
        // A failure of the application follows its Pods, which another run may place on other nodes.
        let targeting = if failure.cluster { Targeting::ByNode } else { Targeting::ByRole };
        earlier.scenario(venue.topology(), targeting)?;
        self.check_output()?;
        interrupt::watch()?;
        let count = earlier.recording.faults.len();
        say(&format!("shrinking {}, keeping \"{}: {}\"", faults(count), failure.check, failure.kind));
        let mut search = Search {
            venue,
            earlier,
            settings: self,
            failure,
            targeting,
            runs: 0,
            unfinished_in_a_row: 0,
            last_failure: None,
        };
        let minimum = minimize(count, &failure.suspects, |subset| search.test(subset));
        let search_runs = search.runs;
        let mut confirmations = Vec::new();
        while confirmations.len() < self.confirmations as usize && search.may_continue() {
            confirmations.push(search.run(&minimum.faults));
        }
        let Some(report) = &search.last_failure else {
            let why = if search.may_continue() {
                "did not occur again"
            } else {
                "had not occurred again when the search ended"
            };
            let line = format!("NOT REPRODUCED: \"{}: {}\" {why}; runs: {}", failure.check, failure.kind, search.runs);
            return Ok(Shrunk { reproduced: false, summary: printable(&line) + "\n" });
        };
        let mut lines = describe(&minimum, count, search_runs, failure, &confirmations);
        let comments: String = lines.iter().map(|line| format!("# {}\n", printable(line))).collect();
        let document = search.document(&minimum.faults);
        write_file(&self.output, format!("{HEADER}.\n{comments}{}", document.to_toml()))?;
        for index in &minimum.faults {
            lines.push(format!("  fault {}: {}", index + 1, earlier.recording.faults[*index].label));
        }
        let is_context = matches!(venue, Venue::Existing(lab) if lab.remote().is_some());
        let needs_flag = !is_context && earlier.timing != Default::default();
        let timing = if needs_flag { " (run it with --timing kubernetes)" } else { "" };
        lines.push(format!("Scenario: {}{timing}", self.output.display()));
        lines.push(format!("Report: {}", report.join("index.html").display()));
        let summary = lines.iter().fold(String::new(), |mut text, line| {
            let _ = writeln!(text, "{}", printable(line));
            text
        });
        Ok(Shrunk { reproduced: true, summary })
    }

    fn failure_of<'a>(&self, earlier: &'a EarlierRun) -> Result<&'a Failure> {
        let invalid = |why: String| Error::Format { what: earlier.path.display().to_string(), why };
        let failures = &earlier.recording.failures;
        if earlier.verdict != Verdict::Failed || failures.is_empty() {
            return Err(invalid(format!(
                "only a failed run can be shrunk, and this one is {}",
                earlier.verdict.word()
            )));
        }
        let wanted = |failure: &&Failure| self.check.as_ref().is_none_or(|check| *check == failure.check);
        failures.iter().find(wanted).ok_or_else(|| {
            let mut names: Vec<&str> = failures.iter().map(|failure| failure.check.as_str()).collect();
            names.dedup();
            invalid(format!("--check must name one of the failed checks: {names:?}"))
        })
    }

    /// Finds out before the search, which takes minutes, that its result can be written.
    pub(super) fn check_output(&self) -> Result<()> {
        let invalid = |why: &str| Error::Format { what: self.output.display().to_string(), why: why.to_owned() };
        if self.output.parent().is_some_and(|parent| !parent.as_os_str().is_empty() && !parent.is_dir()) {
            return Err(invalid("its directory does not exist"));
        }
        let has_header =
            |old: Vec<u8>| [HEADER, EXPLORE_HEADER].iter().any(|header| old.starts_with(header.as_bytes()));
        let is_own = || self.output.is_file() && std::fs::read(&self.output).is_ok_and(has_header);
        if self.output.exists() && !is_own() {
            return Err(invalid("it exists, and shrink did not write it; choose another --output"));
        }
        Ok(())
    }
}

impl Search<'_> {
    fn may_continue(&self) -> bool {
        !interrupt::received() && self.unfinished_in_a_row < MAX_UNFINISHED
    }

    /// `None` ends the search.
    fn test(&mut self, subset: &[usize]) -> Option<Trial> {
        let mut result = Trial::Unfinished;
        for _ in 0..self.settings.attempts {
            if !self.may_continue() || self.runs >= self.settings.max_runs {
                return None;
            }
            match self.run(subset) {
                Trial::Fails => return Some(Trial::Fails),
                Trial::Passes => result = Trial::Passes,
                Trial::Unfinished => {}
            }
        }
        Some(result)
    }

    fn run(&mut self, subset: &[usize]) -> Trial {
        self.runs += 1;
        let numbers: Vec<String> = subset.iter().map(|index| (index + 1).to_string()).collect();
        say(&format!("run {}: {} ({})", self.runs, faults(subset.len()), numbers.join(", ")));
        let directory = self.settings.reports.join(format!("run-{}", self.runs));
        let (trial, detail) = match self.report_of(subset, directory.clone()) {
            Ok(report) => (judge(&report, self.failure), report.error.clone()),
            Err(error) => (Trial::Unfinished, Some(error.to_string())),
        };
        let result = match trial {
            Trial::Fails => "fails in the same way".to_owned(),
            Trial::Passes => "does not fail in that way".to_owned(),
            Trial::Unfinished => format!("did not finish: {}", detail.as_deref().unwrap_or("the check has no result")),
        };
        say(&format!("run {}: {result}", self.runs));
        self.unfinished_in_a_row = if trial == Trial::Unfinished { self.unfinished_in_a_row + 1 } else { 0 };
        if trial == Trial::Fails {
            self.last_failure = Some(directory);
        }
        trial
    }

    fn report_of(&self, subset: &[usize], directory: PathBuf) -> Result<Report> {
        let scenario = self.earlier.scenario_of(subset, self.venue.topology(), self.targeting)?;
        let options: Options = self.earlier.options(directory)?;
        self.venue.run(&scenario, &options)
    }

    fn document(&self, subset: &[usize]) -> Document {
        let mut document = recording::document(&self.earlier.recording, subset, self.targeting);
        // TOML has no larger integers.
        if let Ok(seed) = i64::try_from(self.earlier.seed) {
            document.set("seed", seed);
        }
        document
    }
}

fn judge(report: &Report, failure: &Failure) -> Trial {
    if report.error.is_some() || !report.has_result(&failure.check) {
        Trial::Unfinished
    } else if report.recording.failures.iter().any(|found| found.is_same_as(failure)) {
        Trial::Fails
    } else if report.run.iter().any(|outcome| outcome.status == Status::NotRun) {
        // Faults that were not seen to take effect are not shown to be harmless.
        Trial::Unfinished
    } else {
        Trial::Passes
    }
}

fn faults(count: usize) -> String {
    if count == 1 { "1 fault".to_owned() } else { format!("{count} faults") }
}

/// The rate counts only the runs after the search, which stops at a failure and would inflate it.
fn describe(minimum: &Minimum, count: usize, runs: u32, failure: &Failure, confirmations: &[Trial]) -> Vec<String> {
    let number = |wanted: Trial| confirmations.iter().filter(|trial| **trial == wanted).count();
    let (failed, unfinished) = (number(Trial::Fails), number(Trial::Unfinished));
    let mut lines = vec![format!("Reduced {} to {}; runs in the search: {runs}.", faults(count), minimum.faults.len())];
    let (check, kind, finished) = (&failure.check, &failure.kind, confirmations.len() - unfinished);
    lines.push(format!("It failed with \"{check}: {kind}\" in {failed} of {finished} further runs."));
    if unfinished > 0 {
        lines.push(format!("Further runs that did not finish: {unfinished}."));
    }
    if !minimum.is_minimal {
        lines.push("The search was cut short, or a run did not finish, so fewer faults may be enough.".to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use trellis_lab_history::outcome::Limit;

    use super::*;
    use crate::checks::{Outcome, Violation};

    fn report(outcome: Outcome) -> Report {
        let mut report = Report { application: vec![outcome], ..Report::default() };
        report.recording.failures = report.failures();
        report
    }

    fn exceeding(name: &str, limit: Limit) -> Report {
        report(Outcome::new(
            name,
            String::new(),
            vec![Violation { limit: Some(limit), ..Violation::new(String::new()) }],
        ))
    }

    #[test]
    fn only_the_same_failure_of_a_finished_run_counts() {
        let original = exceeding("web", Limit::MaxOutage);
        let judge = |report: Report| judge(&report, &original.recording.failures[0]);
        assert_eq!(judge(original.clone()), Trial::Fails);
        assert_eq!(judge(exceeding("web", Limit::LatencyP99)), Trial::Passes);
        assert_eq!(judge(report(Outcome::new("web", String::new(), Vec::new()))), Trial::Passes);
        assert_eq!(judge(report(Outcome::not_run("web", "no request"))), Trial::Unfinished);
        let run = vec![Outcome::not_run("faults", "no proof")];
        assert_eq!(judge(Report { run, ..exceeding("web", Limit::LatencyP99) }), Trial::Unfinished);
        assert_eq!(judge(Report { error: Some("interrupted".to_owned()), ..original.clone() }), Trial::Unfinished);
    }

    #[test]
    fn the_rate_leaves_out_unfinished_runs() {
        let failure = &exceeding("web", Limit::MaxOutage).recording.failures[0];
        let minimum = Minimum { faults: vec![3], is_minimal: true };
        let lines = describe(&minimum, 10, 4, failure, &[Trial::Fails, Trial::Unfinished, Trial::Passes]);
        assert_eq!(lines[1], "It failed with \"web: max_outage not met\" in 1 of 2 further runs.");
    }
}
