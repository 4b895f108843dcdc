//! The report's timeline: one SVG with a lane each for faults, the leader, every node's Pods, every data check's
//! writes and reads, every check's requests and latency, and violations.

use super::{Report, escape};
use crate::{
    Seconds,
    outages::{Availability, Percentiles},
    record::Sample,
};

const MIN_WIDTH: f64 = 1026.0;
const MAX_WIDTH: f64 = 30_000.0;
/// A long test scrolls sideways at this scale.
const PIXELS_PER_SECOND: f64 = 8.0;
const BUCKET_PIXELS: f64 = 4.0;
pub(super) const BAR_HEIGHT: f64 = 18.0;
pub(super) const PADDING: f64 = 5.0;
const CHARACTER_WIDTH: f64 = 6.6;

pub(super) struct Canvas {
    pub width: f64,
    pub duration: Seconds,
    /// The top of the current lane's content.
    top: f64,
    bottom: f64,
    labels: String,
    shapes: String,
}

pub fn render(report: &Report) -> String {
    let duration = report.duration.max(1.0);
    // A history has no Pods whose names need the room.
    let max_width = if report.history_file.is_some() { MIN_WIDTH } else { MAX_WIDTH };
    let width = (duration * PIXELS_PER_SECOND).clamp(MIN_WIDTH, max_width).round();
    let mut canvas = Canvas { width, duration, top: 0.0, bottom: 0.0, labels: String::new(), shapes: String::new() };
    canvas.axis();
    canvas.faults(report);
    if report.history_file.is_none() {
        canvas.lane("Trellis' leader", "", BAR_HEIGHT);
        for leader in &report.leaders {
            let title = format!("{}, term {}", leader.node, leader.term);
            canvas.bar("leader", (leader.from, leader.until), 0.0, &leader.node, &title);
        }
        report.nodes.iter().for_each(|node| canvas.node(report, node));
    }
    for data in &report.data {
        canvas.writes(data, &report.nodes);
        canvas.reads(data, &report.nodes);
    }
    report.availability.iter().for_each(|check| canvas.check(check));
    canvas.violations(report);

    let height = canvas.bottom;
    let band = |(from, until): (Seconds, Seconds)| {
        let (x, width) = canvas.span((from, until));
        format!(r#"<rect class="band" x="{x:.1}" y="0" width="{width:.1}" height="{height}"/>"#)
    };
    let bands: String = report.faults.iter().map(|f| band((f.start, f.end.unwrap_or(duration)))).collect();
    let legend = [
        ("ok", "Ready, succeeded"),
        ("NotReady", "Pod not Ready, stale read that the check allows"),
        ("NodeLost", "Pod lost or terminating, write or read not acknowledged"),
        ("down", "Node not Ready"),
        ("bad", "Failed request, lost write, anomalous read"),
    ];
    let legend_of_history = [
        ("ok", "Succeeded"),
        ("NotReady", "Stale read that the check allows"),
        ("NodeLost", "Not acknowledged"),
        ("bad", "Lost write, anomalous read"),
    ];
    let legend = if report.history_file.is_some() { &legend_of_history[..] } else { &legend[..] };
    let swatch = |(class, text): &(&str, &str)| {
        format!(r#"<svg width="10" height="10"><rect class="{class}" width="10" height="10"/></svg>{text}"#)
    };
    format!(
        "<div id=\"timeline\"><div id=\"labels\">{}</div><div id=\"lanes\" tabindex=\"0\">\
         <svg width=\"{width}\" height=\"{height}\" role=\"img\" aria-label=\"Timeline of the test\">{bands}\n{}</svg>\
         </div></div><p class=\"legend dim\">Point at a bar for details.{}</p>",
        canvas.labels,
        canvas.shapes,
        legend.iter().map(swatch).collect::<String>()
    )
}

impl Canvas {
    fn x(&self, at: Seconds) -> f64 {
        (at / self.duration).clamp(0.0, 1.0) * self.width
    }

    /// The left edge and the width, which is large enough to be seen.
    fn span(&self, (from, until): (Seconds, Seconds)) -> (f64, f64) {
        (self.x(from).min(self.width - 2.0), (self.x(until) - self.x(from)).max(2.0))
    }

    pub(crate) fn lane(&mut self, label: &str, note: &str, content_height: f64) {
        let (height, width, label) = (content_height + 2.0 * PADDING, self.width, escape(label));
        (self.top, self.bottom) = (self.bottom + PADDING, self.bottom + height);
        self.labels += &format!(
            r#"<div style="height:{height}px" title="{label}"><b>{label}</b><span class="dim">{note}</span></div>"#
        );
        self.shapes += &format!("<path class=\"rule\" d=\"M0 {}h{width}\"/>\n", self.bottom - 0.5);
    }

    /// `offset` is from the top of the lane's content.
    pub(crate) fn rect(&mut self, class: &str, time: (Seconds, Seconds), offset: f64, height: f64, title: &str) {
        let ((x, width), y, title) = (self.span(time), self.top + offset, escape(title));
        self.shapes += &format!(
            r#"<rect class="{class}" x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}"><title>{title}</title></rect>"#
        );
    }

    fn bar(&mut self, class: &str, time: (Seconds, Seconds), offset: f64, text: &str, title: &str) {
        self.rect(class, time, offset, BAR_HEIGHT, &format!("{title} ({:.1} s to {:.1} s)", time.0, time.1));
        let shorter = [text, text.split(" (").next().unwrap_or(text), text.split(' ').next().unwrap_or(text)];
        self.caption(time, offset, &shorter);
    }

    /// Writes the first of the texts that fits into a bar.
    pub(crate) fn caption(&mut self, time: (Seconds, Seconds), offset: f64, texts: &[&str]) {
        let (x, width) = self.span(time);
        let fits = ((width - 4.0) / CHARACTER_WIDTH) as usize;
        if let Some(text) = texts.iter().find(|text| text.chars().count() <= fits) {
            let y = self.top + offset + 13.0;
            self.shapes += &format!("<text class=\"inside\" x=\"{:.1}\" y=\"{y}\">{}</text>\n", x + 3.0, escape(text));
        }
    }

    fn axis(&mut self) {
        self.lane("Seconds", "", 14.0);
        let long_steps =
            std::iter::successors(Some(1000.0), |step: &f64| Some(step * 10.0).filter(|step| step.is_finite()));
        let mut steps = [1.0, 2.0, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0].into_iter().chain(long_steps);
        let step = steps.find(|step| self.x(*step) >= 60.0).unwrap_or(self.duration);
        for tick in 0..(self.duration.floor() / step).ceil() as u32 {
            let second = f64::from(tick) * step;
            let x = self.x(second);
            self.shapes +=
                &format!(r#"<path class="rule" d="M{x:.1} 0v100000"/><text x="{:.1}" y="16">{second}</text>"#, x + 3.0);
        }
    }

    fn faults(&mut self, report: &Report) {
        // Overlapping faults go into further rows.
        let mut row_ends: Vec<Seconds> = Vec::new();
        let mut placed = Vec::new();
        for fault in &report.faults {
            let end = fault.end.unwrap_or(self.duration);
            let row = row_ends.iter().position(|taken| *taken <= fault.start).unwrap_or(row_ends.len());
            row_ends.resize(row_ends.len().max(row + 1), 0.0);
            row_ends[row] = end;
            placed.push((fault, end, row as f64 * (BAR_HEIGHT + 2.0)));
        }
        self.lane("Faults", "", row_ends.len().max(1) as f64 * (BAR_HEIGHT + 2.0) - 2.0);
        for (fault, end, offset) in placed {
            self.bar("fault", (fault.start, end), offset, &fault.label, &fault.label);
        }
    }

    fn check(&mut self, check: &Availability) {
        const HEIGHT: f64 = 40.0;
        // A bucket is wide enough for a few requests.
        let spacing = self.duration / check.requests.max(1) as f64;
        let length = (BUCKET_PIXELS * self.duration / self.width).max(3.0 * spacing);
        let bucket = |sample: &Sample| (sample.start / length).floor();
        let buckets: Vec<&[Sample]> = check.samples.chunk_by(|a, b| bucket(a) == bucket(b)).collect();
        let failed = |samples: &[Sample]| samples.iter().filter(|sample| sample.error.is_some()).count();
        self.lane(
            check.name.trim_start_matches("http://"),
            &format!("{:.2}% succeeded", check.success_percent()),
            HEIGHT,
        );
        let both_clean =
            |a: &&[Sample], b: &&[Sample]| failed(a) + failed(b) == 0 && bucket(&b[0]) - bucket(&a[0]) < 1.5;
        for run in buckets.chunk_by(both_clean) {
            let time = (bucket(&run[0][0]) * length, (bucket(&run[run.len() - 1][0]) + 1.0) * length);
            let (count, failures) = (run.iter().map(|samples| samples.len()).sum::<usize>(), failed(run[0]));
            let error = run[0].iter().find_map(|sample| sample.error.as_deref()).unwrap_or("no errors");
            let title = format!("{failures} of {count} requests failed from {:.1} s: {error}", time.0);
            let red = HEIGHT * failures as f64 / count as f64;
            if failures > 0 {
                self.rect("bad", time, 0.0, red, &title);
            }
            if failures < count {
                self.rect("ok", time, red, HEIGHT - red, &title);
            }
        }

        let slowest =
            |samples: &[Sample]| samples.iter().filter(|s| s.error.is_none()).map(|s| s.latency).reduce(f64::max);
        let top = check.latency.map_or(0.0, |Percentiles { max, .. }| max).max(0.001);
        self.lane("Latency", &format!("slowest, 0 to {:.0} ms", top * 1000.0), HEIGHT);
        let (mut path, mut connected) = (String::new(), false);
        for samples in buckets {
            let point = slowest(samples).map(|s| (self.x(samples[0].start), self.top + HEIGHT * (1.0 - s / top)));
            if let Some((x, y)) = point {
                path += &format!("{}{x:.1} {y:.1}h0", if connected { 'L' } else { 'M' });
            }
            connected = point.is_some();
        }
        self.shapes += &format!("<path class=\"latency\" d=\"{path}\"/>\n");
    }

    fn violations(&mut self, report: &Report) {
        self.lane("Violations", "", BAR_HEIGHT);
        let all = report.outcomes().flat_map(|outcome| outcome.violations.iter().map(move |v| (outcome, v)));
        for (number, (outcome, violation)) in all.enumerate() {
            let at = violation.at.unwrap_or(self.duration);
            self.shapes += &format!("<a href=\"#violation-{number}\">");
            self.bar("mark", (at, violation.until.unwrap_or(at)), 0.0, &outcome.name, &violation.message);
            self.shapes += "</a>\n";
        }
    }
}
