//! Which dependency's failure broke which check, and how its callers reacted.

use super::{
    Report, escape,
    html::{cells, table},
};
use crate::record::{CallerRecord, CheckImpact, DependencyRecord, FaultRecord};

const TITLE: &str = "Dependencies";
/// The summary for a terminal shows this many faults.
const MAX_FAULTS: usize = 20;

impl Report {
    /// Call it when the violations name their faults.
    pub(crate) fn link_dependencies(&mut self) {
        for index in 0..self.faults.len() {
            if let Some(dependency) = self.faults[index].dependency.take() {
                self.faults[index].dependency = Some(DependencyRecord { checks: self.broken_by(index), ..dependency });
            }
        }
    }

    /// A failure during overlapping faults counts for each of them.
    fn broken_by(&self, index: usize) -> Vec<CheckImpact> {
        let span = self.faults[index].span();
        let mut broken = Vec::new();
        for outcome in self.data.iter().map(|data| &data.outcome).chain(&self.application) {
            let mut impact = CheckImpact { name: outcome.name.clone(), ..CheckImpact::default() };
            if let Some(measured) = self.availability.iter().find(|measured| measured.name == outcome.name) {
                let own = measured.outages.iter().filter(|outage| outage.fault == Some(index));
                let time = span.start..own.map(|outage| outage.until).fold(span.end, f64::max);
                for sample in measured.samples.iter().filter(|sample| time.contains(&sample.start)) {
                    impact.requests += 1;
                    impact.failed += usize::from(sample.error.is_some());
                }
            }
            impact.violated = outcome.violations.iter().any(|violation| {
                let overlaps =
                    violation.at.zip(violation.until).is_none_or(|(at, until)| at < span.end && until > span.start);
                violation.fault == Some(index) || (impact.failed > 0 && overlaps)
            });
            if impact.violated || impact.failed > 0 {
                broken.push(impact);
            }
        }
        broken
    }
}

fn failures(report: &Report) -> Vec<(&FaultRecord, &DependencyRecord)> {
    let effective = report.faults.iter().filter(|fault| fault.effect.holds());
    effective.filter_map(|fault| Some((fault, fault.dependency.as_ref()?))).collect()
}

fn checks(dependency: &DependencyRecord) -> Vec<String> {
    if dependency.untested {
        return vec!["Affected no request".to_owned()];
    }
    if dependency.checks.is_empty() {
        return vec!["Broke no check".to_owned()];
    }
    dependency.checks.iter().map(CheckImpact::to_string).collect()
}

fn callers(dependency: &DependencyRecord) -> Vec<String> {
    dependency.callers.iter().map(CallerRecord::to_string).collect()
}

pub(super) fn lines(report: &Report) -> Vec<String> {
    let failures = failures(report);
    if failures.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![String::new(), TITLE.to_owned()];
    for (fault, dependency) in failures.iter().take(MAX_FAULTS) {
        lines.push(format!("        {}", fault.label));
        lines.extend([checks(dependency), callers(dependency)].concat().iter().map(|line| format!("          {line}")));
    }
    if failures.len() > MAX_FAULTS {
        lines.push(format!("        ... {} more are in the report", failures.len() - MAX_FAULTS));
    }
    lines
}

pub(super) fn render(report: &Report) -> String {
    let failures = failures(report);
    if failures.is_empty() {
        return String::new();
    }
    let cell = |lines: Vec<String>, warns: bool| {
        let lines: Vec<String> = lines.iter().map(|line| escape(line)).collect();
        format!("<td{}>{}</td>", if warns { " class=\"warn\"" } else { "" }, lines.join("<br>"))
    };
    let rows = failures.iter().map(|(fault, dependency)| {
        cells(&[&dependency.name, &fault.label])
            + &cell(checks(dependency), dependency.checks.iter().any(|check| check.violated))
            + &cell(callers(dependency), dependency.callers.iter().any(|caller| caller.retry_storm))
    });
    format!("<h2>{TITLE}</h2>{}", table("dependencies", &["Dependency", "Fault", "Checks", "Callers"], rows))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Counts,
        objects::Workload,
        outages::Availability,
        outcome::Outcome,
        record::{Proof, Sample},
    };

    #[test]
    fn each_dependency_lists_its_own_failures_and_retries() {
        let counts = |sent| Counts { sent, received: 10, ..Counts::default() };
        let fault = |label: &str, start: f64, sent| {
            let web = CallerRecord::new(Some(Workload::new("Deployment", "shop", "web")), counts(sent), counts(20));
            FaultRecord {
                label: label.to_owned(),
                start,
                end: Some(start + 4.0),
                effect: Proof::Proven(String::new()),
                dependency: Some(DependencyRecord { callers: vec![web], ..DependencyRecord::default() }),
                ..FaultRecord::default()
            }
        };
        let sample =
            |second: u8| Sample { start: second.into(), error: (second < 3).then(String::new), ..Sample::default() };
        let mut measured = Availability::default();
        (measured.name, measured.samples) = ("<buy>".to_owned(), (0..20).map(sample).collect());
        let mut report = Report {
            faults: vec![fault("payments", 0.0, 200), fault("ads", 10.0, 60)],
            application: vec![Outcome::new("<buy>", String::new(), Vec::new())],
            availability: vec![measured],
            ..Report::default()
        };
        report.link_dependencies();
        let expected = [
            "payments",
            "Broke <buy>: 3 of 4 requests failed, within its limits",
            "Deployment shop/web sent 200 requests and received 10: 20.00 for each, usually 2.00 (retry storm)",
            "ads",
            "Broke no check",
            "Deployment shop/web sent 60 requests and received 10: 6.00 for each, usually 2.00",
        ];
        assert_eq!(Vec::from_iter(lines(&report)[2..].iter().map(|line| line.trim())), expected);
        assert!(render(&report).contains("Broke &lt;buy&gt;: 3 of 4"));
    }
}
