//! The report in JUnit XML: one suite per group, and one test case per check.

use super::{Group, Report, escape};
use crate::outcome::{Outcome, Status};

pub fn render(report: &Report) -> String {
    let mut groups = report.groups();
    if let (Some(error), Some(run)) = (&report.error, groups.iter_mut().find(|group| group.id == "run")) {
        run.outcomes.push(Outcome::not_run("The test ran to its end", error));
    }
    if let Some(answer) = report.answer() {
        groups.insert(0, Group { id: "kills", title: "Kills", outcomes: answer.outcomes(), unchecked: Vec::new() });
    }
    document(report, &groups)
}

pub(super) fn document(report: &Report, groups: &[Group]) -> String {
    let suites: String = groups.iter().map(|group| suite(report, group)).collect();
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites name=\"{}\" {} time=\"{:.3}\">\n{suites}</testsuites>\n",
        escape(&report.scenario),
        counts(groups),
        report.duration
    )
}

fn counts(groups: &[Group]) -> String {
    let outcomes = || groups.iter().flat_map(|group| &group.outcomes);
    let count = |status| outcomes().filter(|outcome| outcome.status == status).count();
    let skipped: usize = groups.iter().map(|group| group.unchecked.len()).sum();
    let (tests, failures, errors) = (outcomes().count() + skipped, count(Status::Failed), count(Status::NotRun));
    format!(r#"tests="{tests}" failures="{failures}" errors="{errors}" skipped="{skipped}""#)
}

fn suite(report: &Report, group: &Group) -> String {
    let (scenario, id) = (escape(&report.scenario), group.id);
    let mut xml = format!(
        "<testsuite name=\"{scenario}: {}\" {}>\n<properties><property name=\"seed\" value=\"{}\"/></properties>\n",
        group.title,
        counts(std::slice::from_ref(group)),
        report.seed
    );
    let case = |name: &str, body: String| {
        format!("<testcase classname=\"{scenario}.{id}\" name=\"{}\">{body}</testcase>\n", escape(name))
    };
    for outcome in &group.outcomes {
        xml += &case(&outcome.name, body(report, outcome));
    }
    for what in &group.unchecked {
        let name = format!("{}: not checked", what.name);
        xml += &case(&name, format!("<skipped message=\"{}\"/>", escape(what.advice)));
    }
    if let Some(answer) = report.answer().filter(|_| id == "kills") {
        xml += &format!("<system-out>{}: {}</system-out>\n", report.verdict().word(), escape(&answer.headline));
    }
    if id == "application" {
        let notes: Vec<String> = report.notes().iter().map(|note| escape(note)).collect();
        xml += &format!("<system-out>{}</system-out>\n", notes.join("\n"));
    }
    xml + "</testsuite>\n"
}

fn body(report: &Report, outcome: &Outcome) -> String {
    let summary = escape(&outcome.summary);
    let mut output = vec![summary.clone()];
    output.extend(outcome.evidence.iter().map(|line| escape(line)));
    let output = format!("<system-out>{}</system-out>", output.join("\n"));
    let Some(first) = outcome.violations.first() else {
        return match outcome.status {
            Status::NotRun => format!("<error message=\"{summary}\"/>{output}"),
            _ => output,
        };
    };
    let mut lines = Vec::new();
    for violation in &outcome.violations {
        lines.push(escape(&violation.message));
        lines.extend(violation.causes.iter().map(|cause| format!("  Likely cause: {}", escape(cause))));
    }
    if let Some(run) = report.failed_run_of(outcome) {
        lines.extend(run.stdout.lines().chain(run.stderr.lines()).map(|line| format!("| {}", escape(line))));
    }
    format!("<failure message=\"{}\">{}</failure>{output}", escape(&first.message), lines.join("\n"))
}
