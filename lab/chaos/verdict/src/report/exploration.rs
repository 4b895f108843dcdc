//! The result of `chaos explore`: the schedules that ran, and those that did not.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use serde::Serialize;

use super::{
    Coverage, Edge, Group, Report, Verdict, calls, escape,
    html::{self, cells, table},
    junit, kills, printable,
};
use crate::{
    Seconds,
    objects::Workload,
    outcome::{Outcome, Status, Violation},
    record::Timing,
    recording::Recording,
    weakness::Weakness,
};

/// The reason for an omission that a larger budget would avoid.
pub const ENDED_FIRST: &str = "the search ended first";

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Exploration {
    pub scenario: String,
    pub seed: u64,
    pub timing: Timing,
    /// Of the search, without shrinking.
    pub duration: Seconds,
    /// Why the search ended early.
    pub error: Option<String>,
    pub runs: Vec<ExploredRun>,
    /// The names of the checks. This and the next three are filled in only with `resilience`.
    pub checks: Vec<String>,
    pub calls: Vec<Edge>,
    /// The workloads of which the checks see only a health endpoint or a port.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub health_only: BTreeSet<Workload>,
    pub findings: Vec<ExploredFinding>,
    /// What the objects show without a fault, and what only one run showed.
    pub risks: Vec<String>,
    pub not_covered: Vec<Omission>,
    pub never_tried: Vec<UntriedKind>,
    /// The file that was written for a failure.
    pub failing_scenario: Option<String>,
    /// That of the failed run, for `replay` and `shrink`.
    pub recording: Recording,
}

#[derive(Serialize)]
pub struct ExploredRun {
    schedule: String,
    /// That of its own report.
    pub directory: String,
    verdict: Verdict,
    faults: Vec<String>,
    detail: String,
    notes: Vec<String>,
}

/// A weakness, or a violation that none explains.
#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ExploredFinding {
    weakness: Option<Weakness>,
    workload: Option<Workload>,
    title: String,
    what_broke: String,
    pub cause: String,
    fix: Option<String>,
    /// The directory of the first run that showed it.
    run: String,
    #[serde(skip)]
    inferred_from: BTreeSet<Workload>,
}

impl ExploredFinding {
    /// Whether this was measured in a workload whose hanging check is the only evidence for `other`.
    fn explains(&self, other: &Self) -> bool {
        let hung = |workload: &Workload| other.inferred_from.contains(workload);
        if !self.inferred_from.is_empty() || !self.workload.iter().any(hung) {
            return false;
        }
        match self.weakness {
            Some(Weakness::UnboundedRetries) => true,
            Some(Weakness::NoTimeout) => other.weakness == self.weakness && !other.workload.iter().any(hung),
            _ => false,
        }
    }

    fn parts(&self) -> impl Iterator<Item = (&str, &str)> {
        let known = [("What broke", self.what_broke.as_str()), ("Likely cause", self.cause.as_str())];
        known.into_iter().chain(self.fix.as_deref().map(|fix| ("Fix", fix)))
    }

    fn html(&self) -> String {
        let mut html = format!("<h3><a href=\"{}/index.html\">{}</a></h3>", escape(&self.run), escape(&self.title));
        html.extend(self.parts().map(|(label, text)| format!("<p><b>{label}:</b> {}</p>", escape(text))));
        html
    }
}

/// A kind of fault that no run injected.
#[derive(Serialize)]
pub struct UntriedKind {
    pub kind: String,
    pub reason: String,
}

#[derive(Clone, Serialize)]
pub struct Omission {
    pub schedule: String,
    pub reason: String,
}

impl ExploredRun {
    pub fn of(schedule: String, directory: String, report: &Report) -> Self {
        let verdict = report.verdict();
        let status = match verdict {
            Verdict::Passed => Status::Passed,
            Verdict::Failed => Status::Failed,
            Verdict::Incomplete => Status::NotRun,
        };
        let failures = |outcome: &Outcome| {
            report.availability.iter().find(|check| check.name == outcome.name).map(|check| check.failures)
        };
        // Data checks stay first.
        let rank = |outcome: &&Outcome| Reverse(failures(outcome).filter(|_| report.data.is_empty()));
        let decisive = report.outcomes().filter(|outcome| outcome.status == status).min_by_key(rank);
        let summary = decisive.map(|outcome| format!("{}: {}", outcome.name, outcome.summary));
        let summary = report.findings.first().map(|finding| finding.cause.clone()).or(summary);
        let mut detail = report.error.clone().or(summary).unwrap_or_default();
        detail.extend(report.caveats().iter().map(|caveat| format!("; {caveat}")));
        let faults = report.faults.iter().map(|fault| fault.label.clone()).collect();
        Self { schedule, directory, verdict, faults, detail, notes: report.notes() }
    }

    fn outcome(&self) -> Outcome {
        let (name, detail) = (format!("{}: {}", self.directory, self.schedule), self.detail.clone());
        match self.verdict {
            Verdict::Passed => Outcome::new(&name, detail, Vec::new()),
            Verdict::Failed => Outcome::new(&name, detail.clone(), vec![Violation::new(detail)]),
            Verdict::Incomplete => Outcome::not_run(&name, detail),
        }
    }
}

impl Exploration {
    /// A workload's weakness is listed once, however many runs show it.
    pub fn add_findings(&mut self, run: &str, report: &Report) {
        for finding in &report.findings {
            let title = format!("{} in {}", finding.weakness, finding.workload);
            if finding.inferred_from.is_empty() {
                self.findings.retain(|old| old.inferred_from.is_empty() || old.cause != finding.cause);
            }
            let is_per_dependency = finding.weakness != Weakness::LivenessChecksDependency;
            if !self.findings.iter().any(|old| old.title == title && (!is_per_dependency || old.cause == finding.cause))
            {
                let super::Finding { weakness, workload, what_broke, cause, fix, inferred_from, .. } = finding.clone();
                let (weakness, workload, fix, run) = (Some(weakness), Some(workload), Some(fix), run.to_owned());
                self.findings.push(ExploredFinding {
                    weakness,
                    workload,
                    title,
                    what_broke,
                    cause,
                    fix,
                    run,
                    inferred_from,
                });
            }
        }
        let all = self.findings.clone();
        self.findings.retain(|finding| !all.iter().any(|other| other.explains(finding)));
        let outages = report.application.iter().chain(&report.cluster).filter(|_| report.findings.is_empty());
        let first_outage = outages.filter(|outcome| outcome.status == Status::Failed).take(1);
        for outcome in report.data.iter().map(|data| &data.outcome).chain(first_outage) {
            self.findings.extend(outcome.violations.first().map(|violation| ExploredFinding {
                title: format!("check {} failed", outcome.name),
                what_broke: violation.message.clone(),
                cause: violation.causes.first().cloned().unwrap_or_else(|| "Unknown; see the run's logs.".to_owned()),
                run: run.to_owned(),
                ..ExploredFinding::default()
            }));
        }
    }

    /// A line for each run. The findings come last, where a terminal shows them.
    fn checklist_lines(&self) -> Vec<String> {
        let mut lines = vec!["Checks".to_owned()];
        lines.extend(self.checks.iter().map(|name| format!("        {name}")));
        lines.extend([String::new(), "Covered".to_owned()]);
        for outcome in self.runs.iter().map(ExploredRun::outcome) {
            lines.push(format!("{:<8}{}", outcome.status.word(), outcome.name));
            if outcome.status == Status::NotRun {
                lines.push(format!("          {}", outcome.summary));
            }
        }
        lines.extend([String::new(), "Not covered".to_owned()]);
        lines.extend(self.not_covered.iter().map(|left| format!("{:<8}{} ({})", "-", left.schedule, left.reason)));
        if !self.calls.is_empty() {
            lines.extend([String::new(), "Calls".to_owned()]);
            lines.extend(self.calls.iter().map(Edge::line));
        }
        lines.push(String::new());
        lines.extend(self.risks.iter().map(|risk| format!("Note: {risk}")));
        for (finding, number) in self.findings.iter().zip(1..) {
            lines.extend([String::new(), format!("Finding {number}: {} ({})", finding.title, finding.run)]);
            lines.extend(finding.parts().map(|(label, text)| format!("  {label}: {text}")));
        }
        lines.push(String::new());
        lines.dedup();
        lines
    }

    /// A run without a verdict may hide a failure, so it keeps the search from passing.
    pub fn verdict(&self) -> Verdict {
        if self.count(Verdict::Failed) > 0 {
            Verdict::Failed
        } else if self.error.is_some()
            || self.runs.is_empty()
            || self.untested().next().is_some()
            || self.count(Verdict::Incomplete) > 0
        {
            Verdict::Incomplete
        } else {
            Verdict::Passed
        }
    }

    fn untested(&self) -> impl Iterator<Item = &Edge> {
        self.calls.iter().filter(|edge| edge.status == Coverage::NotTested)
    }

    fn count(&self, verdict: Verdict) -> usize {
        self.runs.iter().filter(|run| run.verdict == verdict).count()
    }

    fn headline(&self) -> String {
        let Self { seed, duration, .. } = self;
        let (passed, runs, omitted) = (self.count(Verdict::Passed), self.runs.len(), self.not_covered.len());
        let mut line =
            format!("seed {seed}, {passed} of {runs} schedules passed in {duration:.0} s, {omitted} not covered");
        if let Some(names) = kills::list(self.health_only.iter().map(Workload::to_string)) {
            line += &format!("; {}", kills::health_only(names));
        }
        match self.calls.iter().filter(|edge| matches!(edge.status, Coverage::NotTested | Coverage::Accepted)).count() {
            0 => line,
            count => format!("{line}; calls or workloads not tested: {count}"),
        }
    }

    fn remarks(&self) -> impl Iterator<Item = String> {
        let error = self.error.iter().map(|error| format!("Ended early: {error}"));
        error.chain(self.failing_scenario.iter().map(|path| format!("Scenario: {path}")))
    }

    /// The notes of all runs, each once, after the first run that had it.
    fn notes(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let all = self.runs.iter().flat_map(|run| run.notes.iter().map(move |note| (&run.directory, note)));
        all.filter(|(_, note)| seen.insert(*note)).map(|(run, note)| format!("{run}: {note}")).collect()
    }

    /// Lists of kinds, each with their reason.
    fn untried_by_reason(&self) -> Vec<(String, &str)> {
        let mut groups: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for UntriedKind { kind, reason } in &self.never_tried {
            groups.entry(reason).or_default().push(kind);
        }
        groups.into_iter().map(|(reason, kinds)| (kinds.join(", "), reason)).collect()
    }

    fn search_lines(&self) -> Vec<String> {
        let mut lines = vec!["Covered".to_owned()];
        for run in &self.runs {
            let outcome = run.outcome();
            lines.push(format!("{:<8}{}", outcome.status.word(), outcome.name));
            lines.extend([&run.faults.join("; "), &run.detail].map(|line| format!("          {line}")));
        }
        if self.verdict() != Verdict::Failed && !self.not_covered.is_empty() {
            lines.extend([String::new(), "Not covered".to_owned()]);
            let (later, unsuitable): (Vec<_>, Vec<_>) =
                self.not_covered.iter().partition(|left| left.reason == ENDED_FIRST);
            lines.extend(unsuitable.iter().map(|left| format!("{:<8}{} ({})", "-", left.schedule, left.reason)));
            if !later.is_empty() {
                lines.push(format!(
                    "{:<8}further schedules, which the report lists: {} ({ENDED_FIRST})",
                    "-",
                    later.len()
                ));
            }
        }
        if !self.never_tried.is_empty() {
            lines.extend([String::new(), "Kinds of fault never tried".to_owned()]);
            lines.extend(self.untried_by_reason().iter().map(|(kinds, why)| format!("{:<8}{kinds} ({why})", "-")));
        }
        lines.push(String::new());
        lines.extend(self.notes().iter().map(|note| format!("Note: {note}")));
        lines
    }

    pub fn summary(&self) -> String {
        let mut lines = if self.checks.is_empty() { self.search_lines() } else { self.checklist_lines() };
        lines.extend(self.remarks());
        lines.push(format!("{}: {}, {}", self.verdict().word(), self.scenario, self.headline()));
        lines.iter().map(|line| printable(line) + "\n").collect()
    }

    pub fn html(&self) -> String {
        let run = |run: &ExploredRun| {
            let (status, directory) = (run.outcome().status, escape(&run.directory));
            let link = format!("<td><a href=\"{directory}/index.html\">{}</a></td>", escape(&run.schedule));
            format!(
                "<td class=\"{status:?}\">{}</td>{link}{}",
                status.word(),
                cells(&[&run.faults.join("; "), &run.detail])
            )
        };
        let omissions = self.not_covered.iter().map(|left| cells(&[&left.schedule, &left.reason]));
        let mut body = format!("<p class=\"dim\">{}.</p>", self.headline());
        if !self.findings.is_empty() {
            body += "<h2>Findings</h2>";
            body.extend(self.findings.iter().map(ExploredFinding::html));
        }
        body.extend(
            self.remarks()
                .chain(self.risks.clone())
                .chain(self.notes())
                .map(|note| format!("<div class=\"note\">{}</div>", escape(&note))),
        );
        body += &calls::render(&self.calls);
        body += "<h2>Covered</h2>";
        body += &table("runs", &["Result", "Schedule", "Faults", "Evidence"], self.runs.iter().map(run));
        if self.checks.is_empty() {
            body += "<h2>Kinds of fault never tried</h2>";
            let untried = self.untried_by_reason().into_iter().map(|(kinds, reason)| cells(&[&kinds, reason]));
            body += &table("untried", &["Kinds", "Reason"], untried);
        } else {
            body += "<h2>Checks</h2>";
            body += &table("checks", &["Check"], self.checks.iter().map(|name| cells(&[name])));
        }
        body += "<h2>Not covered</h2>";
        body += &table("omissions", &["Schedule", "Reason"], omissions);
        html::page(&self.scenario, self.verdict(), &body)
    }

    pub fn json(&self) -> String {
        let mut document = serde_json::json!(self);
        document["version"] = 1.into();
        document["verdict"] = serde_json::json!(self.verdict());
        format!("{document:#}")
    }

    pub fn junit(&self) -> String {
        let mut outcomes: Vec<Outcome> = self.runs.iter().map(ExploredRun::outcome).collect();
        outcomes.extend(self.error.iter().map(|error| Outcome::not_run("The search ran to its end", error)));
        outcomes.extend(self.untested().map(|edge| Outcome::not_run(&edge.name(), edge.line())));
        let header =
            Report { scenario: self.scenario.clone(), seed: self.seed, duration: self.duration, ..Report::default() };
        junit::document(&header, &[Group { id: "explore", title: "Schedules", outcomes, unchecked: Vec::new() }])
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    fn exploration(verdicts: &[Verdict]) -> Exploration {
        let text = || "<script>\u{1b}".to_owned();
        let run = |&verdict| ExploredRun {
            schedule: text(),
            directory: text(),
            verdict,
            faults: vec![text()],
            detail: text(),
            notes: vec![text(), "second: a dirty read".to_owned()],
        };
        Exploration { scenario: text(), runs: verdicts.iter().map(run).collect(), ..Exploration::default() }
    }

    #[test]
    fn the_overview_has_each_note_once_and_the_untried_kinds_also_after_a_failure() {
        let untried = |kind: &str| UntriedKind { kind: kind.to_owned(), reason: "no time".to_owned() };
        let never_tried = vec![untried("drain"), untried("wipe")];
        let overview = Exploration { never_tried, ..exploration(&[Passed, Failed]) };
        for text in [overview.summary(), overview.html()] {
            assert_eq!(text.matches("second: a dirty read").count(), 1, "{text}");
            assert!(text.contains("drain, wipe") && text.contains("no time"), "{text}");
        }
    }

    #[test]
    fn a_search_passes_only_if_every_run_did() {
        assert_eq!(exploration(&[Passed, Passed]).verdict(), Passed);
        assert_eq!(exploration(&[Passed, Incomplete]).verdict(), Incomplete);
        assert_eq!(
            Exploration { error: Some("interrupted".to_owned()), ..exploration(&[Passed]) }.verdict(),
            Incomplete
        );
        let failed = exploration(&[Incomplete, Failed]);
        assert_eq!(failed.verdict(), Failed);
        assert!(failed.junit().contains(r#"tests="2" failures="1" errors="1""#));
        assert!(!(failed.html() + &failed.junit()).contains("<script>") && !failed.summary().contains('\u{1b}'));
    }
}
