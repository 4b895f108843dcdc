//! The report as JSON and CSV.

use std::io::{self, Write};

use serde::Serialize;

use super::{Report, Verdict, kills::Answer, printable};
use crate::record::Sample;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Document<'a> {
    version: u32,
    verdict: Verdict,
    /// `checked` or `not checked`.
    application_data: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    survival: Option<Answer<'a>>,
    notes: Vec<String>,
    #[serde(flatten)]
    report: &'a Report,
}

pub fn json(report: &Report) -> String {
    let application_data = if report.data.is_empty() { "not checked" } else { "checked" };
    let (verdict, survival, notes) = (report.verdict(), report.answer(), report.notes());
    let document = Document { version: 1, verdict, application_data, survival, notes, report };
    serde_json::to_string_pretty(&document).unwrap_or_default()
}

/// A CSV field. The apostrophe keeps a spreadsheet from evaluating the text.
fn quote(text: &str) -> String {
    let guard = if text.starts_with(['=', '+', '-', '@']) { "'" } else { "" };
    format!("\"{guard}{}\"", printable(text).replace('"', "\"\""))
}

pub fn writes(report: &Report, csv: &mut impl Write) -> io::Result<()> {
    writeln!(csv, "check,node,seconds,value,fate")?;
    for data in &report.data {
        let name = quote(&data.name);
        for write in &data.writes {
            let fate = format!("{:?}", write.fate).to_lowercase();
            // The node of a history file can be any text.
            let is_plain =
                !write.node.starts_with('-') && write.node.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
            let node = if is_plain { write.node.clone() } else { quote(&write.node) };
            writeln!(csv, "{name},{node},{:.3},{},{fate}", write.at, quote(&write.value))?;
        }
    }
    Ok(())
}

const REQUEST_COLUMNS: &str = "check,node,start_seconds,latency_seconds,error";

fn request_row(report: &Report, check: &str, sample: &Sample) -> String {
    let node = sample.node.map_or("", |index| &report.nodes[index]);
    let error = sample.error.as_deref().map(quote).unwrap_or_default();
    format!("{},{node},{:.3},{:.4},{error}", quote(check), sample.start, sample.latency)
}

pub fn requests(report: &Report) -> String {
    let mut csv = format!("{REQUEST_COLUMNS}\n");
    for check in &report.availability {
        csv.extend(check.samples.iter().map(|sample| request_row(report, &check.name, sample) + "\n"));
    }
    csv
}

pub fn excused(report: &Report) -> String {
    let mut csv = format!("{REQUEST_COLUMNS},excuse\n");
    for check in &report.availability {
        for (excuse, sample) in &check.excused_samples {
            csv += &format!("{},{}\n", request_row(report, &check.name, sample), serde_json::json!(excuse));
        }
    }
    csv
}
