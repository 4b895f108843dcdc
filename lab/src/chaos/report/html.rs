//! The report as one HTML page, without scripts or external resources.

use super::{Report, directory::GENERATOR, escape, timeline, worst_outage};
use crate::chaos::{checks::Outcome, clock::Seconds, outages::Percentiles};

const STYLE: &str = include_str!("style.css");
/// Further violations are folded away, to keep the timeline near the top.
const OPEN_VIOLATIONS: usize = 3;

pub(crate) fn render(report: &Report) -> String {
    let (name, verdict) = (escape(&report.scenario), report.verdict().word());
    let error = report.error.iter().map(|e| format!("<div class=\"violation\">Ended early: {}</div>", escape(e)));
    format!(
        r#"<!DOCTYPE html>
<html lang="en"><head><meta charset="utf-8">{GENERATOR}
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<title>{verdict}: {name}</title><style>{STYLE}</style></head><body>
<h1><span id="verdict" class="{verdict}">{verdict}</span> {name}</h1>
<p class="dim">{} Lab {}, {}.</p>
{}{}
<h2>Timeline</h2>{}
<h2>Checks</h2>{}
<h2>Figures</h2>{}
<h2>Faults</h2>{}{}
<p class="dim">Also in this directory: <a href="report.json">report.json</a>, <a href="junit.xml">junit.xml</a>,
<a href="logs/requests.csv">every request</a> and the <a href="logs/">daemons' logs</a>.</p>
</body></html>
"#,
        escape(&report.description),
        escape(&report.lab),
        report.headline(),
        error.collect::<String>(),
        violations(report),
        timeline::render(report),
        checks(report),
        figures(report),
        faults(report),
        errors(report),
    )
}

fn violations(report: &Report) -> String {
    let all = report.outcomes().flat_map(|outcome| outcome.violations.iter().map(move |v| (outcome, v)));
    let mut blocks = Vec::new();
    for (number, (outcome, violation)) in all.enumerate() {
        let at = violation.at.map(|at| format!(" <span class=\"dim\">at {at:.1} s</span>")).unwrap_or_default();
        let causes =
            violation.causes.iter().map(|c| format!("<p class=\"cause\"><b>Likely cause:</b> {}</p>", escape(c)));
        blocks.push(format!(
            "<div class=\"violation\" id=\"violation-{number}\"><b>{}</b>{at}<p>{}</p>{}</div>\n",
            escape(&outcome.name),
            escape(&violation.message),
            causes.collect::<String>()
        ));
    }
    match blocks.split_at(blocks.len().min(OPEN_VIOLATIONS)) {
        (open, []) => open.concat(),
        (open, more) => {
            format!("{}<details><summary>{} more</summary>{}</details>", open.concat(), more.len(), more.concat())
        }
    }
}

/// `rows` are HTML.
fn table(id: &str, headings: &[&str], rows: impl Iterator<Item = String>) -> String {
    let headings: String = headings.iter().map(|heading| format!("<th>{heading}</th>")).collect();
    let rows: String = rows.map(|cells| format!("<tr>{cells}</tr>\n")).collect();
    format!(
        "<div class=\"table\"><table id=\"{id}\"><thead><tr>{headings}</tr></thead><tbody>\n{rows}</tbody></table></div>"
    )
}

fn cells(texts: &[&str]) -> String {
    texts.iter().map(|text| format!("<td>{}</td>", escape(text))).collect()
}

fn seconds(value: Option<Seconds>) -> String {
    value.map_or("–".to_owned(), |value| format!("{value:.2} s"))
}

fn checks(report: &Report) -> String {
    let row = |outcome: &Outcome| {
        let status = format!("<td class=\"{:?}\">{}</td>", outcome.status, outcome.status.word());
        status + &cells(&[&outcome.name, &outcome.summary])
    };
    table("checks", &["Result", "Check", "Evidence"], report.outcomes().map(row))
}

fn figures(report: &Report) -> String {
    let row = |label: &str, figure: Percentiles, format: &dyn Fn(f64) -> String| {
        cells(&[label, &format(figure.p50), &format(figure.p99), &format(figure.max), &figure.count.to_string()])
    };
    let times = report.figures.rows().into_iter().map(|(label, figure)| row(&label, figure, &|s| seconds(Some(s))));
    let latencies = report.availability.iter().filter_map(|check| {
        Some(row(&format!("Latency of {}", check.name), check.latency?, &|s| format!("{:.1} ms", s * 1000.0)))
    });
    table("figures", &["", "Median", "p99", "Max", "Count"], times.chain(latencies))
}

fn faults(report: &Report) -> String {
    let rows = report.faults.iter().enumerate().map(|(index, fault)| {
        let hit: usize = fault.impacts.iter().map(|impact| impact.hit.len()).sum();
        let replaced: Option<Vec<Seconds>> = fault.impacts.iter().map(|impact| impact.replaced_after).collect();
        cells(&[
            &(index + 1).to_string(),
            &fault.label,
            &seconds(Some(fault.start)),
            &seconds(fault.end.map(|end| end - fault.start)),
            &hit.to_string(),
            &seconds(replaced.and_then(|all| all.into_iter().reduce(f64::max))),
            &seconds(worst_outage(&report.availability, index)),
            &seconds(fault.converged.zip(fault.end).map(|(converged, end)| converged - end)),
        ])
    });
    let headings =
        ["", "Fault", "Start", "Lasted", "Pods hit", "Replaced after", "Requests failing", "Converged after"];
    table("faults", &headings, rows)
}

fn errors(report: &Report) -> String {
    let mut rows = Vec::new();
    for check in &report.availability {
        let mut errors: Vec<_> = check.errors.iter().collect();
        errors.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        rows.extend(errors.iter().take(5).map(|(error, count)| cells(&[&check.name, error, &count.to_string()])));
    }
    if rows.is_empty() {
        return String::new();
    }
    format!("<h2>Most frequent errors</h2>{}", table("errors", &["Check", "Error", "Count"], rows.into_iter()))
}
