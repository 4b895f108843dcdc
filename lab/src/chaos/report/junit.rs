//! The report in JUnit XML: one test case per check.

use super::{Report, escape};
use crate::chaos::checks::{Outcome, Status};

pub(crate) fn render(report: &Report) -> String {
    let name = escape(&report.scenario);
    let count = |status| report.outcomes().filter(|outcome| outcome.status == status).count();
    let early = usize::from(report.error.is_some());
    let (tests, failures, errors) =
        (report.outcomes().count() + early, count(Status::Failed), count(Status::NotRun) + early);
    let mut xml = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>\n\
         <testsuite name=\"{name}\" tests=\"{tests}\" failures=\"{failures}\" errors=\"{errors}\" time=\"{:.3}\">\n\
         <properties><property name=\"seed\" value=\"{}\"/></properties>\n",
        report.duration, report.seed
    );
    let ended = report.error.as_ref().map(|error| Outcome::not_run("The test ran to its end", error));
    for (group, outcomes) in
        [("application", &report.application[..]), ("cluster", &report.cluster), ("run", ended.as_slice())]
    {
        for outcome in outcomes {
            let case = escape(&outcome.name);
            xml += &format!("<testcase classname=\"{name}.{group}\" name=\"{case}\">{}</testcase>\n", body(outcome));
        }
    }
    xml + "</testsuite>\n</testsuites>\n"
}

fn body(outcome: &Outcome) -> String {
    let summary = escape(&outcome.summary);
    let Some(first) = outcome.violations.first() else {
        return match outcome.status {
            Status::NotRun => format!("<error message=\"{summary}\"/>"),
            _ => format!("<system-out>{summary}</system-out>"),
        };
    };
    let mut lines = Vec::new();
    for violation in &outcome.violations {
        lines.push(escape(&violation.message));
        lines.extend(violation.causes.iter().map(|cause| format!("  Likely cause: {}", escape(cause))));
    }
    format!("<failure message=\"{}\">{}</failure>", escape(&first.message), lines.join("\n"))
}
