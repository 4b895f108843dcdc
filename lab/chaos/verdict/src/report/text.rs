//! The report's summary for a terminal.

use std::fmt::Write;

use super::{Report, dependencies, printable};
use crate::{
    outages::Percentiles,
    outcome::{Limit, Outcome, Status, Violation},
};

/// The summary shows this many violations of each check.
const MAX_VIOLATIONS: usize = 5;
/// And this many lines of each stream of a failed command.
const MAX_OUTPUT_LINES: usize = 5;
/// And this many lines from each end of its evidence.
const EVIDENCE_LINES: usize = 4;

impl Report {
    /// The results for a terminal.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut lines = vec![String::new()];
        lines.extend(self.answer().iter().flat_map(|answer| answer.lines(self.verdict())));
        // The lines of the kills should stay on the screen.
        let is_brief = !self.kills.is_empty();
        for mut group in self.groups() {
            if is_brief && group.id != "application" {
                group.outcomes.retain(|outcome| outcome.status != Status::Passed);
                if group.outcomes.is_empty() {
                    continue;
                }
            }
            lines.extend([String::new(), group.title.to_owned()]);
            for outcome in &group.outcomes {
                self.describe(outcome, &mut lines);
            }
            lines.extend(group.unchecked.iter().map(|what| format!("{:<8}{}: not checked", "-", what.name)));
        }
        lines.extend(dependencies::lines(self));
        lines.push(String::new());
        for (label, Percentiles { count, p50, p99, max }) in self.figures.rows().into_iter().filter(|_| !is_brief) {
            lines.push(format!("{label:<39} median {p50:.2} s, p99 {p99:.2} s, max {max:.2} s (n = {count})"));
        }
        lines.push(String::new());
        lines.extend(self.notes().iter().map(|note| format!("Note: {note}")));
        lines.push(String::new());
        lines.extend(self.error.iter().flat_map(|error| error.lines().map(str::to_owned)));
        lines.push(self.verdict_line());
        lines.dedup_by(|a, b| a.is_empty() && b.is_empty());
        lines.iter().fold(String::new(), |mut text, line| {
            let _ = writeln!(text, "{}", printable(line));
            text
        })
    }

    /// The last line of the summary, which also says what a pass leaves open.
    #[must_use]
    pub fn verdict_line(&self) -> String {
        let mut line = format!("{}: {}, {}", self.verdict().word(), self.scenario, self.headline());
        line.extend(self.answer().map(|answer| format!("; {}", answer.headline)));
        printable(&self.caveats().iter().fold(line, |line, caveat| format!("{line}; {caveat}")))
    }

    fn describe(&self, outcome: &Outcome, lines: &mut Vec<String>) {
        lines.push(format!("{:<8}{}: {}", outcome.status.word(), outcome.name, outcome.summary));
        let is_unexplained =
            |violation: &&Violation| self.kills.is_empty() || violation.limit != Some(Limit::MaxOutage);
        for violation in outcome.violations.iter().filter(is_unexplained).take(MAX_VIOLATIONS) {
            lines.push(format!("          {}", violation.message));
            lines.extend(violation.causes.iter().map(|cause| format!("            Likely cause: {cause}")));
        }
        if let Some(run) = self.failed_run_of(outcome) {
            for stream in [&run.stdout, &run.stderr] {
                let skipped = stream.lines().count().saturating_sub(MAX_OUTPUT_LINES);
                lines.extend(stream.lines().skip(skipped).map(|line| format!("          | {line}")));
            }
        }
        if self.kills.is_empty() {
            lines.extend(shorten(&outcome.evidence).iter().map(|line| format!("          {line}")));
        }
    }
}

fn shorten(evidence: &[String]) -> Vec<String> {
    let omitted = evidence.len().saturating_sub(2 * EVIDENCE_LINES);
    if omitted <= 1 {
        return evidence.to_vec();
    }
    let gap = [format!("... {omitted} more lines are in the report")];
    [&evidence[..EVIDENCE_LINES], &gap[..], &evidence[EVIDENCE_LINES + omitted..]].concat()
}
