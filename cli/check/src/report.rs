//! The result of a check. Its serialized form is the output of `-o json`.

use serde::Serialize;
use trellis_model::message::shorten;
use trellis_model::warnings::rules::{Finding, Impact};

/// For one object. Each line of the report repeats its name.
const MAX_FINDINGS: usize = 200;

/// Whether an object runs on Trellis, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// Nothing was found, or only notes.
    Unchanged,
    /// It runs once the manifest or the cluster has been changed.
    NeedsStep,
    /// Trellis lacks what it needs, or refuses it.
    CannotRun,
}

impl Verdict {
    fn of(impact: Impact) -> Self {
        match impact {
            Impact::Note => Self::Unchanged,
            Impact::Step => Self::NeedsStep,
            _ => Self::CannotRun,
        }
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Reported {
    /// The object's verdict if this were its only finding.
    pub verdict: Verdict,
    pub rule: &'static str,
    pub field: String,
    pub message: String,
    pub fix: &'static str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Checked {
    pub api_version: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub origin: String,
    pub workload: bool,
    pub verdict: Verdict,
    /// The worst first.
    pub findings: Vec<Reported>,
}

impl Checked {
    pub(crate) fn of_chart(origin: &str, name: &str, findings: Vec<Finding>) -> Self {
        let reported = |Finding { rule, field, message, .. }| Reported {
            verdict: Verdict::of(rule.impact),
            rule: rule.name,
            field: shorten(field),
            message: shorten(message),
            fix: rule.fix,
        };
        let mut findings: Vec<Reported> = findings.into_iter().map(reported).collect();
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
        findings.dedup();
        if let hidden @ 1.. = findings.len().saturating_sub(MAX_FINDINGS) {
            findings.truncate(MAX_FINDINGS);
            findings[MAX_FINDINGS - 1].message += &format!(" ({hidden} more findings are not shown)");
        }
        Self {
            api_version: String::new(),
            kind: "Chart".to_owned(),
            namespace: String::new(),
            name: shorten(name),
            origin: shorten(origin),
            workload: true,
            verdict: findings.first().map_or(Verdict::Unchanged, |finding| finding.verdict),
            findings,
        }
    }
}

/// `Deployment shop/web`.
pub(crate) fn title(kind: &str, namespace: &str, name: &str) -> String {
    if namespace.is_empty() { format!("{kind} {name}") } else { format!("{kind} {namespace}/{name}") }
}

/// Why something was not checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Reason {
    Chart,
    Templated,
    Encrypted,
    Kustomization,
    Patch,
    Special,
    Forbidden,
    Generated,
    NotKubernetes,
    OtherFile,
}

impl Reason {
    /// Whether what is skipped for it may hold objects to apply.
    pub(crate) fn is_gap(self) -> bool {
        !matches!(self, Self::Generated | Self::NotKubernetes | Self::OtherFile)
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Skipped {
    pub origin: String,
    pub reason: Reason,
    pub detail: String,
    /// Why a chart was not rendered, or only in part.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

impl Skipped {
    pub fn new(origin: &str, reason: Reason, detail: String) -> Self {
        Self { origin: origin.to_owned(), reason, detail, cause: None }
    }
}

/// A file or document that may be a manifest, and cannot be read.
#[derive(Debug, Serialize)]
pub(crate) struct Unreadable {
    pub origin: String,
    pub message: String,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Counts {
    pub unchanged: usize,
    pub needs_step: usize,
    pub cannot_run: usize,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Summary {
    pub workloads: Counts,
    pub other_objects: Counts,
    pub skipped: usize,
    /// Those of `skipped` that may hold objects to apply.
    pub not_checked: usize,
    pub errors: usize,
}

/// A verdict for each object, and everything that was not checked.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Whether a running cluster was consulted.
    pub(crate) cluster: bool,
    pub(crate) objects: Vec<Checked>,
    pub(crate) skipped: Vec<Skipped>,
    pub(crate) errors: Vec<Unreadable>,
    pub(crate) summary: Summary,
}

impl Report {
    pub(crate) fn new(
        cluster: bool,
        objects: Vec<Checked>,
        mut skipped: Vec<Skipped>,
        mut errors: Vec<Unreadable>,
    ) -> Self {
        let reasons =
            skipped.iter_mut().flat_map(|one| [&mut one.origin, &mut one.detail].into_iter().chain(&mut one.cause));
        for text in errors.iter_mut().flat_map(|one| [&mut one.origin, &mut one.message]).chain(reasons) {
            *text = shorten(&text);
        }
        let not_checked = skipped.iter().filter(|one| one.reason.is_gap()).count();
        let mut summary = Summary { skipped: skipped.len(), not_checked, errors: errors.len(), ..Summary::default() };
        for object in &objects {
            let counts = if object.workload { &mut summary.workloads } else { &mut summary.other_objects };
            match object.verdict {
                Verdict::Unchanged => counts.unchanged += 1,
                Verdict::NeedsStep => counts.needs_step += 1,
                Verdict::CannotRun => counts.cannot_run += 1,
            }
        }
        Self { cluster, objects, skipped, errors, summary }
    }

    /// The worst verdict; an unreadable manifest cannot run. `None` if nothing was checked.
    pub fn verdict(&self) -> Option<Verdict> {
        let unreadable = self.errors.first().map(|_| Verdict::CannotRun);
        self.objects.iter().map(|object| object.verdict).chain(unreadable).max()
    }

    /// Whether something was skipped that may hold objects to apply.
    pub fn has_gaps(&self) -> bool {
        self.summary.not_checked > 0
    }
}
