//! Figures: their medians and spread, the table and the JSON.

pub(crate) mod output;
pub(crate) mod provenance;

use std::fmt::Write;

use serde::Serialize;

use self::provenance::Provenance;
use crate::{Error, Result};

/// What a figure should be.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Aim {
    /// It has no target.
    None,
    /// The value itself, at most.
    AtMost(f64),
    /// The value itself, at least.
    AtLeast(f64),
    /// The ratio to the peer, at least.
    RatioAtLeast(f64),
    /// The ratio to the peer, at most.
    RatioAtMost(f64),
}

/// One line of the report.
#[derive(Clone, Debug)]
pub struct Figure {
    /// Set by [`Report::add`].
    group: &'static str,
    name: String,
    unit: &'static str,
    values: Vec<f64>,
    peer: Option<(String, Vec<f64>)>,
    aim: Aim,
    /// Which of the values is told: the middle one unless said otherwise.
    share: f64,
    /// The ratio is the median of each round's, not that of the two medians.
    paired: bool,
}

impl Figure {
    /// A figure held against a fixed limit.
    #[must_use]
    pub fn limit(name: impl Into<String>, unit: &'static str, values: Vec<f64>, aim: Aim) -> Self {
        Self { group: "", name: name.into(), unit, values, peer: None, aim, share: MEDIAN, paired: false }
    }

    /// A figure without a target.
    #[must_use]
    pub fn plain(name: impl Into<String>, unit: &'static str, values: Vec<f64>) -> Self {
        Self::limit(name, unit, values, Aim::None)
    }

    /// A figure held against a peer's, taken in turn with it.
    #[must_use]
    pub fn beside(
        name: impl Into<String>,
        unit: &'static str,
        values: Vec<f64>,
        peer: impl Into<String>,
        peer_values: Vec<f64>,
        aim: Aim,
    ) -> Self {
        Self { peer: Some((peer.into(), peer_values)), ..Self::limit(name, unit, values, aim) }
    }

    /// Tells the value below which `share` of the runs lie (0.99; 1 is the largest) instead of the
    /// median, of the peer's as well. The spread stays that of all runs.
    #[must_use]
    pub fn at(mut self, share: f64) -> Self {
        self.share = share;
        self
    }

    /// Each value was taken right beside the peer's of the same round: the ratio is then the median of the rounds'
    /// ratios, from which the machine's changing speed cancels out.
    #[must_use]
    pub(crate) fn paired(mut self) -> Self {
        self.paired = true;
        self
    }

    fn row(&self) -> Row {
        let value = percentile(&self.values, self.share);
        let peer_value = self.peer.as_ref().map(|(_, v)| percentile(v, self.share));
        let ratio = peer_value.filter(|p| *p > 0.0).map(|p| match &self.peer {
            Some((_, theirs)) if self.paired => {
                percentile(&self.values.iter().zip(theirs).map(|(a, b)| a / b).collect::<Vec<_>>(), MEDIAN)
            }
            _ => value / p,
        });
        let (aim, met) = match self.aim {
            Aim::None => ("-".to_owned(), None),
            Aim::AtMost(x) => (format!("<= {}", plain(x)), Some(value <= x)),
            Aim::AtLeast(x) => (format!(">= {}", plain(x)), Some(value >= x)),
            Aim::RatioAtLeast(x) => (format!("ratio >= {}", plain(x)), ratio.map(|r| r >= x)),
            Aim::RatioAtMost(x) => (format!("ratio <= {}", plain(x)), ratio.map(|r| r <= x)),
        };
        Row {
            group: self.group,
            name: self.name.clone(),
            value,
            unit: self.unit,
            spread: Spread::of(&self.values),
            peer: self.peer.as_ref().map(|(name, _)| name.clone()),
            peer_value,
            peer_spread: self.peer.as_ref().map(|(_, v)| Spread::of(v)),
            ratio,
            paired: self.paired,
            aim,
            met,
        }
    }
}

const MEDIAN: f64 = 0.5;

/// How far the runs lie apart.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct Spread {
    runs: usize,
    min: f64,
    p25: f64,
    median: f64,
    p75: f64,
    max: f64,
}

impl Spread {
    fn of(values: &[f64]) -> Self {
        let at = |share| percentile(values, share);
        Self { runs: values.len(), min: at(0.0), p25: at(0.25), median: at(MEDIAN), p75: at(0.75), max: at(1.0) }
    }

    /// `min … max`, or a dash for a single value: that has no spread.
    fn shown(&self) -> String {
        if self.runs > 1 { format!("{} … {}", short(self.min), short(self.max)) } else { "-".to_owned() }
    }
}

#[derive(Serialize)]
struct Row {
    group: &'static str,
    name: String,
    value: f64,
    unit: &'static str,
    spread: Spread,
    peer: Option<String>,
    peer_value: Option<f64>,
    peer_spread: Option<Spread>,
    ratio: Option<f64>,
    paired: bool,
    aim: String,
    met: Option<bool>,
}

#[derive(Clone, Debug, Serialize)]
struct Missing {
    group: &'static str,
    name: String,
    why: String,
    peer_timed_out: bool,
}

/// All figures of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    run: Option<Provenance>,
    /// The group that is being measured.
    group: &'static str,
    figures: Vec<Figure>,
    missing: Vec<Missing>,
    /// The names in `missing` that fail the command.
    failures: Vec<String>,
}

impl Report {
    pub(crate) fn new(run: Provenance) -> Self {
        Self { run: Some(run), ..Self::default() }
    }

    pub(crate) fn begin_group(&mut self, group: &'static str) {
        self.group = group;
    }

    /// Records that every selected group has had its turn.
    pub(crate) fn finish(&mut self) {
        if let Some(run) = &mut self.run {
            run.finished = true;
        }
    }

    /// One more figure.
    pub fn add(&mut self, figure: Figure) {
        if !figure.values.is_empty() {
            self.figures.push(Figure { group: self.group, ..figure });
        }
    }

    /// A group that gave no figures, and why.
    pub fn missing(&mut self, name: &str, why: &str) {
        self.missing.push(Missing { group: self.group, name: name.into(), why: why.into(), peer_timed_out: false });
    }

    /// A measurement ended with an error. Only a missing prerequisite, such as a peer's program, is tolerated.
    pub(crate) fn failed(&mut self, name: &str, error: &Error) {
        self.missing(name, &error.to_string());
        if !matches!(error, Error::Lacking { .. }) {
            self.failures.push(name.to_owned());
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.figures.is_empty()
    }

    /// The result of the command.
    pub(crate) fn outcome(&self) -> Result<()> {
        let why = match &self.failures[..] {
            [] if self.is_empty() => "nothing was measured".to_owned(),
            [] => return Ok(()),
            names => format!("these measurements failed: {}", names.join("; ")),
        };
        Err(Error::Format { what: "the benchmark".to_owned(), why })
    }

    /// A peer was too slow to give a figure. That is a result, so the run is still complete.
    pub(crate) fn peer_timed_out(&mut self, name: &str, why: &str) {
        self.missing.push(Missing { group: self.group, name: name.into(), why: why.into(), peer_timed_out: true });
    }

    /// The JSON document.
    pub fn json(&self) -> Result<String> {
        let rows: Vec<Row> = self.figures.iter().map(Figure::row).collect();
        serde_json::to_string_pretty(&serde_json::json!({ "run": self.run, "results": rows, "missing": self.missing }))
            .map_err(|e| Error::format("the report", e))
    }

    /// The table of the group that is being measured.
    pub(crate) fn group_table(&self) -> String {
        let mut own = self.clone();
        own.figures.retain(|figure| figure.group == self.group);
        own.missing.retain(|missing| missing.group == self.group);
        own.table()
    }

    /// The table for a person.
    #[must_use]
    pub fn table(&self) -> String {
        let head =
            ["FIGURE", "VALUE", "SPREAD", "PEER", "ITS SPREAD", "RATIO", "AIM", "MET"].map(str::to_owned).to_vec();
        let mut rows = vec![head];
        for figure in &self.figures {
            let row = figure.row();
            let peer = match (&row.peer, row.peer_value) {
                (Some(name), Some(value)) => format!("{} {} ({name})", short(value), row.unit),
                _ => "-".to_owned(),
            };
            rows.push(vec![
                row.name,
                format!("{} {}", short(row.value), row.unit),
                row.spread.shown(),
                peer,
                row.peer_spread.map_or_else(|| "-".to_owned(), |s| s.shown()),
                row.ratio.map_or_else(|| "-".to_owned(), |r| format!("{r:.2}{}", if row.paired { "*" } else { "" })),
                row.aim,
                row.met.map_or("-", |m| if m { "yes" } else { "NO" }).to_owned(),
            ]);
        }
        let mut text = columns(&rows);
        if self.figures.iter().any(|figure| figure.paired) {
            text.push_str("* the median of each round's ratio\n");
        }
        for Missing { name, why, .. } in &self.missing {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "not measured: {name}: {why}");
        }
        text
    }
}

fn columns(rows: &[Vec<String>]) -> String {
    let count = rows.first().map_or(0, Vec::len);
    let widths: Vec<usize> = (0..count).map(|c| rows.iter().map(|r| r[c].chars().count()).max().unwrap_or(0)).collect();
    let mut text = String::new();
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        text.push_str(cells.collect::<Vec<_>>().join("   ").trim_end());
        text.push('\n');
    }
    text
}

/// An aim as a person would write it: three decimals at most.
fn plain(value: f64) -> String {
    let text = format!("{value:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn short(value: f64) -> String {
    match value.abs() {
        v if v >= 100.0 || v == 0.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// The value below which `share` of the values lie; 0 for none.
pub(super) fn percentile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let at = (sorted.len() as f64 * share) as usize;
    sorted.get(at.min(sorted.len().saturating_sub(1))).copied().unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_and_the_ratio_decide() {
        let figure =
            Figure::beside("w", "/s", vec![1.0, 9.0, 5.0], "etcd", vec![2.0, 2.5, 100.0], Aim::RatioAtLeast(2.0));
        let row = figure.row();
        assert_eq!((row.value, row.peer_value, row.ratio), (5.0, Some(2.5), Some(2.0)));
        assert_eq!((row.met, row.spread.min, row.spread.max), (Some(true), 1.0, 9.0));
        let figure = Figure::limit("t", "s", vec![11.0], Aim::AtMost(10.0));
        assert_eq!(figure.row().met, Some(false));
    }

    #[test]
    fn another_than_the_median_is_told_with_the_spread_of_all() {
        let figure = Figure::limit("max", "s", vec![1.0, 2.0, 3.0, 9.0], Aim::AtMost(5.0)).at(1.0);
        let row = figure.row();
        assert_eq!((row.value, row.spread.median, row.met), (9.0, 3.0, Some(false)));
    }

    #[test]
    fn table_and_json_show_both_spreads() {
        let mut report = Report::default();
        let aim = Aim::RatioAtMost(1.0 / 0.95);
        report.add(Figure::beside("trip", "µs", vec![1.0, 2.0, 3.0], "plain", vec![2.0, 4.0, 8.0], aim));
        report.missing("pod-start beside podman", "podman is not installed");
        let table = report.table();
        for part in ["1.00 … 3.00", "2.00 … 8.00", "ratio <= 1.053", "yes", "podman is not installed"] {
            assert!(table.contains(part), "{part} in {table}");
        }
        let json: serde_json::Value = serde_json::from_str(&report.json().expect("json")).expect("json");
        let row = &json["results"][0];
        assert_eq!(
            (&row["ratio"], &row["spread"]["p75"], &row["peer_spread"]["max"]),
            (&0.5.into(), &3.0.into(), &8.0.into())
        );
    }

    #[test]
    fn a_run_fails_without_figures_or_with_a_failed_measurement() {
        let mut report = Report::default();
        assert!(report.outcome().is_err());
        report.add(Figure::limit("a missed target", "s", vec![11.0], Aim::AtMost(10.0)));
        report.peer_timed_out("scale", "the deadline passed");
        report.failed("writes", &Error::Lacking { what: "no etcd".into(), how: "install it".into() });
        assert!(report.outcome().is_ok());
        report.failed("dns", &Error::Format { what: "a query".into(), why: "no answer".into() });
        assert!(report.outcome().is_err_and(|error| error.to_string().ends_with("failed: dns")));
    }

    #[test]
    fn percentiles_of_few_values() {
        assert_eq!(percentile(&[], 0.99), 0.0);
        assert_eq!(percentile(&[3.0], 0.99), 3.0);
        let hundred: Vec<f64> = (0..100).map(f64::from).collect();
        assert_eq!(percentile(&hundred, 0.99), 99.0);
    }

    #[test]
    fn a_change_of_the_machines_speed_does_not_move_a_paired_ratio() {
        // Half as fast as the peer; the machine speeds up in the midst of the second round.
        let figure =
            Figure::beside("x", "/s", vec![1.0, 2.0, 2.0], "peer", vec![2.0, 2.0, 4.0], Aim::RatioAtLeast(1.0));
        assert_eq!(figure.row().ratio, Some(1.0));
        assert_eq!(figure.paired().row().ratio, Some(0.5));
    }
}
