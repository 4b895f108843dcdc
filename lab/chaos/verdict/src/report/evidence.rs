//! The page's sections with the diagnoses, the output of commands, the Events and the Pods' logs.

use super::{
    Report, escape,
    html::{cells, table},
};
use crate::{Seconds, record::ContainerLog};

/// The page shows this many lines of each log. The rest is in the log's file.
const EXCERPT_LINES: usize = 60;
const LINES_BEFORE_VIOLATION: usize = 15;
/// A longer list of Events is folded away.
const OPEN_EVENTS: usize = 25;

pub(super) fn render(report: &Report) -> String {
    [diagnoses(report), outputs(report), events(report), logs(report)].concat()
}

fn preformatted(lines: impl Iterator<Item = impl AsRef<str>>) -> String {
    format!("<pre>{}</pre>", lines.map(|line| escape(line.as_ref())).collect::<Vec<_>>().join("\n"))
}

fn diagnoses(report: &Report) -> String {
    let html: String = report.diagnoses.iter().map(|found| preformatted(found.text.lines())).collect();
    if html.is_empty() { html } else { format!("<h2>Why workloads are not Ready</h2>{html}") }
}

fn outputs(report: &Report) -> String {
    let mut html = String::new();
    for run in &report.outputs {
        let open = if run.error.is_some() { " open" } else { "" };
        let (check, result) = (escape(&run.check), escape(run.error.as_deref().unwrap_or("succeeded")));
        html +=
            &format!("<details class=\"output\"{open}><summary><b>{check}</b> at {:.1} s: {result}</summary>", run.at);
        for stream in [&run.stdout, &run.stderr].into_iter().filter(|stream| !stream.is_empty()) {
            html += &preformatted(stream.lines());
        }
        html += "</details>\n";
    }
    if html.is_empty() { html } else { format!("<h2>Output of commands</h2>{html}") }
}

fn events(report: &Report) -> String {
    if report.events.is_empty() {
        return String::new();
    }
    let rows = report.events.iter().map(|event| {
        let kind = if event.warning { "<td class=\"NotRun\">Warning</td>" } else { "<td>Normal</td>" };
        let repeats = if event.count > 1 { format!(" ({} times)", event.count) } else { String::new() };
        let message = format!("{}{repeats}", event.message);
        cells(&[&format!("{:.0} s", event.at)]) + kind + &cells(&[&event.object, &event.reason, &message])
    });
    let table = table("events", &["Time", "Type", "Object", "Reason", "Message"], rows);
    let (count, warnings) = (report.events.len(), report.events.iter().filter(|event| event.warning).count());
    let open = if count <= OPEN_EVENTS { " open" } else { "" };
    format!("<h2>Events</h2><details{open}><summary>Events: {count}, warnings: {warnings}</summary>{table}</details>")
}

fn logs(report: &Report) -> String {
    let violations = report.outcomes().flat_map(|outcome| &outcome.violations);
    let focus = violations.filter_map(|violation| violation.at).reduce(f64::min);
    let mut html = String::new();
    for log in &report.pod_logs {
        let deleted = if log.deleted { ", deleted during the test" } else { "" };
        let title = escape(&format!("{}/{}", log.namespace, log.pod));
        let detail =
            escape(&format!("container {} on {}{deleted}; lines: {}", log.container, log.node, log.lines.len()));
        let lines = excerpt(log, focus).iter().map(|(at, line)| format!("{at:>8.2} s  {line}"));
        html += &format!(
            "<details class=\"log\"><summary><b>{title}</b> <span class=\"dim\">{detail}</span> \
             <a href=\"{}\">whole log</a></summary>{}</details>\n",
            escape(&log.file),
            preformatted(lines)
        );
    }
    if html.is_empty() {
        return html;
    }
    let shown = if focus.is_some() { "around the first violation" } else { "at the end" };
    format!("<h2>Logs of the application's Pods</h2><p class=\"dim\">Up to {EXCERPT_LINES} lines {shown}.</p>{html}")
}

fn excerpt(log: &ContainerLog, focus: Option<Seconds>) -> &[(Seconds, String)] {
    let position = focus.map_or(log.lines.len(), |focus| log.lines.partition_point(|(at, _)| *at < focus));
    let end = (position.saturating_sub(LINES_BEFORE_VIOLATION) + EXCERPT_LINES).min(log.lines.len());
    &log.lines[end.saturating_sub(EXCERPT_LINES)..end]
}
