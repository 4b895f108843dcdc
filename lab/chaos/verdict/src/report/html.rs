//! The report as one HTML page, without scripts or external resources.

use super::{
    Group, Report, SeedResult, Verdict, cycle, dependencies, escape, evidence, kills::Answer, timeline, worst_outage,
};
use crate::{Seconds, outages::Percentiles, outcome::Outcome, record::Proof};

/// Tells a report's page from any other `index.html`.
pub const GENERATOR: &str = r#"<meta name="generator" content="trellis-lab chaos">"#;
const STYLE: &str = include_str!("style.css");
/// Further violations are folded away, to keep the timeline near the top.
const OPEN_VIOLATIONS: usize = 3;
const OPEN_EVIDENCE_LINES: usize = 10;
const MAX_NAMED_PODS: usize = 6;
const FILES: &str = r#"<p class="dim">Also in this directory: <a href="report.json">report.json</a>,
<a href="junit.xml">junit.xml</a>, <a href="scenario.toml">the scenario</a>, <a href="logs/requests.csv">every request</a> that counts,
<a href="logs/excused.csv">the excused ones</a>,
<a href="logs/writes.csv">every write</a> and the <a href="logs/">daemons' logs</a>.</p>"#;
const JUDGED_FILES: &str = r#"<p class="dim">Also in this directory: <a href="report.json">report.json</a>,
<a href="junit.xml">junit.xml</a> and <a href="logs/writes.csv">every write</a>.</p>"#;

pub fn render(report: &Report) -> String {
    let error = report.error.iter().map(|e| format!("<div class=\"violation\">Ended early: {}</div>", escape(e)));
    let notes: String =
        report.notes().iter().map(|note| format!("<div class=\"note\">{}</div>", escape(note))).collect();
    if let Some(file) = &report.history_file {
        return render_judged(report, file, &notes);
    }
    let caveats: String = report.caveats().iter().map(|caveat| format!("; <b>{caveat}</b>")).collect();
    let (description, lab, headline) = (escape(&report.description), escape(&report.lab), report.headline());
    let answer = report.answer();
    let body = [
        answer.as_ref().map(Answer::html).unwrap_or_default(),
        format!("<p class=\"dim\">{description} Lab {lab}, {headline}{caveats}.</p>"),
        error.collect(),
        violations(report),
        notes,
        format!("<h2>Timeline</h2>{}", timeline::render(report)),
        report.groups().iter().map(group).collect(),
        dependencies::render(report),
        format!("<h2>Figures</h2>{}", figures(report)),
        format!("<h2>Faults</h2>{}", faults(report)),
        format!("<h2>Proof of each fault</h2>{}", proofs(report)),
        errors(report),
        evidence::render(report),
        FILES.to_owned(),
    ];
    let title = answer.as_ref().map_or(&report.scenario, |answer| &answer.headline);
    page(title, report.verdict(), &body.join("\n"))
}

/// The page of `chaos judge`. `notes` are HTML.
fn render_judged(report: &Report, file: &str, notes: &str) -> String {
    let body = [
        format!("<p class=\"dim\">{}: {}.</p>", escape(file), escape(&report.headline())),
        violations(report),
        notes.to_owned(),
        format!("<h2>Timeline</h2>{}", timeline::render(report)),
        report.groups().iter().map(group).collect(),
        JUDGED_FILES.to_owned(),
    ];
    page(&report.scenario, report.verdict(), &body.join("\n"))
}

/// The page of `--seeds`, which links to each run's.
pub fn render_seeds(scenario: &str, verdict: Verdict, tally: &str, results: &[SeedResult]) -> String {
    let row = |result: &SeedResult| {
        let seed = match &result.subdirectory {
            Some(directory) => format!("<a href=\"{}/index.html\">{}</a>", escape(directory), result.seed),
            None => result.seed.to_string(),
        };
        format!("<td>{seed}</td>{}", cells(&[&result.line]))
    };
    let seeds = table("seeds", &["Seed", "Result"], results.iter().map(row));
    page(scenario, verdict, &format!("<p class=\"dim\">{}.</p>{seeds}", escape(tally)))
}

pub(super) fn page(scenario: &str, verdict: Verdict, body: &str) -> String {
    let (name, verdict) = (escape(scenario), verdict.word());
    format!(
        r#"<!DOCTYPE html>
<html lang="en"><head><meta charset="utf-8">{GENERATOR}
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<title>{verdict}: {name}</title><style>{STYLE}</style></head><body>
<h1><span id="verdict" class="{verdict}">{verdict}</span> {name}</h1>
{body}
</body></html>
"#
    )
}

fn violations(report: &Report) -> String {
    let mut all = Vec::new();
    // The outcomes of the data checks come first.
    for (position, outcome) in report.outcomes().enumerate() {
        let cycles = report.data.get(position).map_or(&[][..], |data| &data.cycles);
        for (index, violation) in outcome.violations.iter().enumerate() {
            let drawing = cycles.iter().find(|cycle| cycle.violation == index).map(cycle::render);
            all.push((outcome, violation, drawing.unwrap_or_default()));
        }
    }
    let mut blocks = Vec::new();
    for (number, (outcome, violation, drawing)) in all.into_iter().enumerate() {
        let at = violation.at.map(|at| format!(" <span class=\"dim\">at {at:.1} s</span>")).unwrap_or_default();
        let causes =
            violation.causes.iter().map(|c| format!("<p class=\"cause\"><b>Likely cause:</b> {}</p>", escape(c)));
        blocks.push(format!(
            "<div class=\"violation\" id=\"violation-{number}\"><b>{}</b>{at}<p>{}</p>{drawing}{}</div>\n",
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
pub(super) fn table(id: &str, headings: &[&str], rows: impl Iterator<Item = String>) -> String {
    let headings: String = headings.iter().map(|heading| format!("<th>{heading}</th>")).collect();
    let rows: String = rows.map(|cells| format!("<tr>{cells}</tr>\n")).collect();
    format!(
        "<div class=\"table\"><table id=\"{id}\"><thead><tr>{headings}</tr></thead><tbody>\n{rows}</tbody></table></div>"
    )
}

pub(super) fn cells(texts: &[&str]) -> String {
    texts.iter().map(|text| format!("<td>{}</td>", escape(text))).collect()
}

fn seconds(value: Option<Seconds>) -> String {
    value.map_or("–".to_owned(), |value| format!("{value:.2} s"))
}

fn evidence_of(outcome: &Outcome) -> String {
    let lines: Vec<String> = outcome.evidence.iter().map(|line| escape(line)).collect();
    let paragraph = format!("<p class=\"dim\">{}</p>", lines.join("<br>"));
    match lines.len() {
        0 => String::new(),
        1..=OPEN_EVIDENCE_LINES => paragraph,
        count => format!("<details><summary>{count} lines of evidence</summary>{paragraph}</details>"),
    }
}

fn group(group: &Group) -> String {
    let row = |outcome: &Outcome| {
        let status = format!("<td class=\"{:?}\">{}</td>", outcome.status, outcome.status.word());
        format!("{status}{}<td>{}{}</td>", cells(&[&outcome.name]), escape(&outcome.summary), evidence_of(outcome))
    };
    let unchecked = group.unchecked.iter().map(|what| {
        "<td class=\"Unchecked\">–</td>".to_owned() + &cells(&[&format!("{}: not checked", what.name), what.advice])
    });
    let rows = group.outcomes.iter().map(row).chain(unchecked);
    format!("<h2>{}</h2>{}", group.title, table(group.id, &["Result", "Check", "Evidence"], rows))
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
        let touched = match fault.application_pods.as_deref() {
            None => "unknown".to_owned(),
            Some([]) => "none".to_owned(),
            Some(pods) if pods.len() > MAX_NAMED_PODS => format!("{} Pods", pods.len()),
            Some(pods) => pods.join(", "),
        };
        let replaced: Option<Vec<Seconds>> = fault.impacts.iter().map(|impact| impact.replaced_after).collect();
        cells(&[
            &(index + 1).to_string(),
            &fault.label,
            &seconds(Some(fault.start)),
            &seconds(fault.lasted()),
            &touched,
            &seconds(replaced.and_then(|all| all.into_iter().reduce(f64::max))),
            &seconds(worst_outage(&report.availability, index)),
            &seconds(fault.converged.zip(fault.end).map(|(converged, end)| converged - end)),
        ])
    });
    let headings =
        ["", "Fault", "Start", "Lasted", "Application's Pods", "Replaced after", "Requests failing", "Converged after"];
    table("faults", &headings, rows)
}

fn proofs(report: &Report) -> String {
    let cell = |proof: &Proof| {
        let class = if matches!(proof, Proof::Proven(_)) { "" } else { " class=\"warn\"" };
        format!("<td{class}>{}</td>", escape(proof.text()))
    };
    let rows = report.faults.iter().enumerate().map(|(index, fault)| {
        cells(&[&(index + 1).to_string(), &fault.label]) + &cell(&fault.effect) + &cell(&fault.undone)
    });
    table("proofs", &["", "Fault", "It took effect", "It was undone"], rows)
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
