//! The report for a terminal: the worst first, with one line for each cause.

use std::collections::{BTreeMap, BTreeSet};

use trellis_model::warnings::rules::{self as shared, Rule};

use crate::report::{Checked, Counts, Reason, Report, Reported, Skipped, Verdict, title};
use crate::{rules, volumes};

/// Entries in one list that needs no action, unless all are asked for.
const LIST_LIMIT: usize = 5;
/// One action settles all findings of such a rule, whatever their messages.
const ONE_CAUSE: [Rule; 7] = [
    shared::POD_NETWORK,
    shared::CNI_POLICY,
    shared::CNI_ADDRESS_POOL,
    shared::DISTRIBUTION,
    shared::HELM_CHART,
    shared::K3S_ADDRESS,
    rules::BALANCER_ADDRESS,
];

/// The findings with one cause, in the order of their objects.
type Occurrences<'a> = Vec<(&'a Checked, &'a Reported)>;

/// Why an input was skipped or cannot be read.
struct Note<'a> {
    origin: &'a str,
    message: String,
}

struct Writer {
    text: String,
    all: bool,
}

impl Writer {
    /// A line break in a name must not start a line of the report.
    fn line(&mut self, indent: usize, text: &str) {
        self.text.push_str(&"  ".repeat(indent));
        self.text.push_str(&text.replace('\n', "\\n"));
        self.text.push('\n');
    }

    fn heading(&mut self, text: &str) {
        if !self.text.is_empty() {
            self.text.push('\n');
        }
        self.line(0, text);
    }

    fn list(&mut self, indent: usize, entries: &[String]) {
        let limit = if self.all { usize::MAX } else { LIST_LIMIT };
        entries.iter().take(limit).for_each(|entry| self.line(indent, entry));
        if entries.len() > limit {
            self.line(indent, &format!("and {} more; --all lists them", entries.len() - limit));
        }
    }

    fn causes(&mut self, heading: &str, verdict: Verdict, objects: &[Checked]) {
        let mut by_rule: BTreeMap<_, BTreeMap<_, Occurrences<'_>>> = BTreeMap::new();
        let (workloads, others): (Vec<&Checked>, Vec<&Checked>) = objects.iter().partition(|one| one.workload);
        for object in workloads.into_iter().chain(others) {
            for finding in object.findings.iter().filter(|finding| finding.verdict == verdict) {
                let causes = by_rule.entry((finding.rule, finding.fix)).or_default();
                causes.entry(cause(finding)).or_default().push((object, finding));
            }
        }
        if !by_rule.is_empty() {
            self.heading(heading);
        }
        for ((_, fix), causes) in by_rule {
            let lines: Vec<String> = causes.into_values().flat_map(|found| self.describe(found)).collect();
            match verdict {
                Verdict::Unchanged => self.list(1, &lines),
                _ => lines.iter().for_each(|line| self.line(1, line)),
            }
            if !fix.is_empty() {
                self.line(2, &format!("Fix: {fix}"));
            }
        }
    }

    fn describe(&self, mut found: Occurrences<'_>) -> Vec<String> {
        let mut others = String::new();
        if !self.all {
            found.dedup_by(|a, b| std::ptr::eq(a.0, b.0));
            if found.len() > 1 {
                others = format!(" and {} more", found.len() - 1);
            }
            found.truncate(1);
        }
        let line = |(object, Reported { rule, field, message, .. }): (&Checked, &Reported)| {
            let separator = if field.is_empty() { "" } else { ": " };
            format!("{}{others}: {field}{separator}{message} [{rule}]", entry(object))
        };
        found.into_iter().map(line).collect()
    }

    /// One line for each message, with the first origin that has it.
    fn folded(&self, notes: &[Note<'_>]) -> Vec<String> {
        let mut groups: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
        let keys =
            notes.iter().map(|note| (&note.message, (self.all || note.message.is_empty()).then_some(note.origin)));
        for (key, note) in keys.clone().zip(notes) {
            groups.entry(key).or_default().insert(note.origin);
        }
        let lines = keys.zip(notes).filter_map(|(key, Note { origin, message })| match groups.remove(&key)?.len() {
            _ if message.is_empty() => Some((*origin).to_owned()),
            1 => Some(format!("{origin}: {message}")),
            count => Some(format!("{origin} and {} more: {message}", count - 1)),
        });
        lines.collect()
    }

    fn skipped(&mut self, heading: &str, by_reason: &BTreeMap<Reason, Vec<Note<'_>>>) {
        if !by_reason.is_empty() {
            self.heading(heading);
        }
        for (reason, entries) in by_reason {
            self.line(1, explanation(*reason));
            self.list(2, &self.folded(entries));
        }
    }
}

/// The field and message that tell a finding's cause from the others of its rule.
fn cause(finding: &Reported) -> (&str, &str) {
    let is_among = |rules: &[Rule]| rules.iter().any(|rule| rule.name == finding.rule);
    if is_among(&ONE_CAUSE) {
        return ("", "");
    }
    let is_about_field = is_among(&[rules::INVALID, rules::UNKNOWN_FIELD, shared::WARNING]);
    (if is_about_field { finding.field.as_str() } else { "" }, volumes::root_cause(&finding.message))
}

fn entry(object: &Checked) -> String {
    format!("{} ({})", title(&object.kind, &object.namespace, &object.name), object.origin)
}

fn explanation(reason: Reason) -> &'static str {
    match reason {
        Reason::Chart => "Helm charts",
        Reason::Templated => "Templates; check their output",
        Reason::Encrypted => "Encrypted",
        Reason::Kustomization => "Kustomizations and folders that were not built, or only in part",
        Reason::Patch => "Patches that were not applied, and the objects that they may change",
        Reason::Special => "Links to folders, broken links and special files",
        Reason::Forbidden => "Objects that depend on what you may not list; ask an administrator to check them",
        Reason::Generated => "Created by a workload in the input, or by the old cluster itself",
        Reason::NotKubernetes => "Not Kubernetes objects",
        Reason::OtherFile => "Neither YAML nor JSON",
    }
}

fn counts(counts: &Counts) -> String {
    format!("{} run unchanged, {} need a step, {} cannot run", counts.unchanged, counts.needs_step, counts.cannot_run)
}

impl Report {
    /// The report as text, with long lists shortened unless `all` is set. Control characters are not escaped.
    pub fn text(&self, all: bool) -> String {
        let mut out = Writer { text: String::new(), all };
        let (mut gaps, mut irrelevant) = (BTreeMap::<Reason, Vec<Note<'_>>>::new(), BTreeMap::new());
        for Skipped { origin, reason, detail, cause } in &self.skipped {
            let parts = [detail].into_iter().chain(cause).map(String::as_str).filter(|part| !part.is_empty());
            let list = if reason.is_gap() { &mut gaps } else { &mut irrelevant };
            list.entry(*reason).or_default().push(Note { origin, message: parts.collect::<Vec<_>>().join(": ") });
        }
        if !self.errors.is_empty() {
            out.heading("Cannot be read");
        }
        let errors = self.errors.iter().map(|error| Note { origin: &error.origin, message: error.message.clone() });
        out.folded(&Vec::from_iter(errors)).iter().for_each(|line| out.line(1, line));
        out.causes("Cannot run", Verdict::CannotRun, &self.objects);
        out.causes("Needs a step", Verdict::NeedsStep, &self.objects);
        out.skipped("Not checked", &gaps);
        out.causes("Notes", Verdict::Unchanged, &self.objects);
        let unchanged = self.objects.iter().filter(|one| one.workload && one.verdict == Verdict::Unchanged);
        let unchanged: Vec<String> = unchanged.map(entry).collect();
        if !unchanged.is_empty() {
            out.heading("Runs unchanged");
            out.list(1, &unchanged);
        }
        out.skipped("Skipped", &irrelevant);

        out.heading(if self.cluster { "Checked against the cluster" } else { "Checked without a cluster" });
        out.line(1, &format!("Workloads:      {}", counts(&self.summary.workloads)));
        out.line(1, &format!("Other objects:  {}", counts(&self.summary.other_objects)));
        let charts = gaps.get(&Reason::Chart).map_or(0, Vec::len);
        let (others, errors) = (self.summary.not_checked - charts, self.summary.errors);
        out.line(1, &format!("Not checked:    {charts} charts, {others} other files or objects, {errors} unreadable"));
        out.text
    }
}
