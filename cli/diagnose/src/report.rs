//! The result of a diagnosis.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::{Resource, Typed};

pub(crate) use crate::code::Code;
use crate::object::{items, text};
use crate::text::is_unprintable;

/// The kind of a cause, for scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum Reason {
    Unschedulable,
    SchedulingGated,
    ImagePull,
    MissingObject,
    MissingKey,
    CannotStart,
    Crash,
    OutOfMemory,
    ProbeFailing,
    Evicted,
    Starting,
    Terminating,
    Quota,
    PodsRefused,
    WebhookDenied,
    WebhookFailing,
    PolicyDenied,
    Suspended,
    JobFailed,
    NoMatchingPods,
    WrongTargetPort,
    BlockedByPolicy,
    NoLoadBalancer,
    UnboundClaim,
    VolumeLost,
    VolumeMoving,
    WaitingForDriver,
    DeviceUnavailable,
    WaitingForAttachment,
    NodeLost,
    NodeUnhealthy,
    Cordoned,
    CertificateExpired,
    CertificateExpiring,
    InitNotFinished,
    SidecarRunning,
    NotListening,
    SelectorTooWide,
    WrongPort,
    BrokenAlias,
    NoLocalEndpoint,
    MissingAddressFamily,
    NoClusterDns,
    IneffectivePolicy,
    NotHeadless,
    VolumeNotMounted,
    SharedClaim,
    UpdateHeld,
    NotScaling,
    MemberUnhealthy,
    MemberDiskFull,
    BackupFailed,
    BackupOverdue,
    BackupOnDataDisk,
    UpgradeHeld,
    UpgradeReadyToFinalize,
    NotChecked,
    Forbidden,
    NoIngressController,
    DisruptionBlocked,
    Misconfigured,
    StaleConfig,
    UnresolvedName,
    PodNetworkBroken,
    NoGatewayController,
    NotAccepted,
    ReferenceNotPermitted,
    NoRoute,
    InvalidCertificate,
    RequestFailed,
}

/// How well the evidence supports a cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum Certainty {
    Observed,
    /// The evidence fits, but allows another explanation.
    Likely,
    /// Only the symptom is known, so there is no fix.
    Unknown,
}

/// How a finding relates to others, when those of many objects are folded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Role {
    #[default]
    Cause,
    /// It follows from the other findings of its report.
    Symptom,
    /// It follows from the state of this node.
    OnDownNode(String),
}

/// The object in which a cause was found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub(crate) name: String,
    /// For a Pod, that of its controller, because replicas fail alike.
    pub(crate) uid: String,
}

/// One cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub(crate) reason: Reason,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) code: Option<Code>,
    pub(crate) certainty: Certainty,
    /// The container has been ready since, for too long to be in a crash loop.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) past: bool,
    /// A mistake in something that works, as far as was observed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) latent: bool,
    /// The objects between the one that was asked about and the cause, each with its symptom.
    pub path: Vec<String>,
    /// One sentence. It may quote what users and workloads wrote.
    pub cause: String,
    /// What was observed, such as log lines or each node's refusal.
    pub details: Vec<String>,
    /// How the Pod template differs from the last healthy revision, or else the previous one. The first line says which.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
    /// Empty if the cause is unknown.
    pub fix: String,
    #[serde(skip)]
    pub(crate) role: Role,
    /// The last object of the path.
    #[serde(skip)]
    pub origin: Origin,
}

impl Finding {
    pub(crate) fn new(reason: Reason, cause: impl Into<String>, fix: impl Into<String>) -> Self {
        let (code, path, details, changes, role, origin) = Default::default();
        let (cause, fix, certainty) = (cause.into(), fix.into(), Certainty::Observed);
        Self { reason, code, certainty, past: false, latent: false, path, cause, details, changes, fix, role, origin }
    }

    pub(crate) fn unknown(reason: Reason, symptom: impl Into<String>) -> Self {
        Self { certainty: Certainty::Unknown, ..Self::new(reason, symptom, "") }
    }

    pub(crate) fn likely(self) -> Self {
        Self { certainty: if self.is_unknown() { Certainty::Unknown } else { Certainty::Likely }, ..self }
    }

    pub(crate) fn latent_if(self, latent: bool) -> Self {
        Self { latent, ..self }
    }

    /// Whether it ends by itself.
    pub fn is_transient(&self) -> bool {
        matches!(self.reason, Reason::Starting | Reason::Terminating)
    }

    pub(crate) fn is_warning(&self) -> bool {
        self.past || self.latent
    }

    pub(crate) fn code(self, code: Code) -> Self {
        Self { code: Some(code), ..self }
    }

    pub(crate) fn is_unknown(&self) -> bool {
        self.certainty == Certainty::Unknown
    }

    pub(crate) fn into_symptom(self) -> Self {
        Self { role: Role::Symptom, ..self }
    }

    /// Other findings of the report are the better explanation, so this one gives up its own advice.
    pub(crate) fn explain_by_others(&mut self) {
        (self.role, self.certainty, self.code) = (Role::Symptom, Certainty::Observed, None);
        "this may follow from the cause above; fix that first".clone_into(&mut self.fix);
    }

    /// Adds evidence that it does not have yet.
    pub(crate) fn with(mut self, details: impl IntoIterator<Item = String>) -> Self {
        for detail in details {
            if !self.details.contains(&detail) {
                self.details.push(detail);
            }
        }
        self
    }
}

/// The diagnosis of one object.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// `deployment/web`
    pub object: String,
    /// Its state in a few words.
    pub symptom: String,
    /// Causes come before the symptoms that they explain.
    pub findings: Vec<Finding>,
    /// Risks for an object that works now. They are not problems, and do not change the exit code.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// What was found in order. It is empty if there are findings.
    pub checked: Vec<String>,
    /// What could not be checked.
    pub skipped: Vec<String>,
    #[serde(skip)]
    pub(crate) namespace: String,
}

impl Report {
    pub(crate) fn new<T: Typed>(
        object: &T,
        symptom: impl Into<String>,
        findings: impl IntoIterator<Item = Finding>,
    ) -> Self {
        Self::about(T::RESOURCE, object.meta(), symptom.into(), findings.into_iter().collect())
    }

    pub(crate) fn about(kind: Resource, meta: &ObjectMeta, symptom: String, findings: Vec<Finding>) -> Self {
        Self::about_kind(kind.name(), meta, symptom, findings)
    }

    /// Also for a custom kind.
    pub(crate) fn about_kind(kind: &str, meta: &ObjectMeta, symptom: String, findings: Vec<Finding>) -> Self {
        let (namespace, name) = (text(&meta.namespace), text(&meta.name));
        let controller =
            items(&meta.owner_references).find(|owner| kind == Resource::Pod.name() && owner.controller == Some(true));
        let uid = controller.map_or(text(&meta.uid), |owner| &owner.uid);
        let kind = kind.to_ascii_lowercase();
        let mut report = Self::named(format!("{kind}/{name}"), symptom, findings);
        report.namespace = namespace.to_owned();
        for finding in report.findings.iter_mut().filter(|finding| finding.path.is_empty()) {
            finding.origin = Origin { namespace: namespace.to_owned(), name: name.to_owned(), uid: uid.to_owned() };
        }
        report
    }

    /// A report on something that is not an object.
    pub(crate) fn named(
        object: impl Into<String>,
        symptom: impl Into<String>,
        findings: impl IntoIterator<Item = Finding>,
    ) -> Self {
        let (warnings, checked, skipped, namespace) = Default::default();
        let findings = findings.into_iter().collect();
        Self { object: object.into(), symptom: symptom.into(), findings, warnings, checked, skipped, namespace }
    }

    /// Whether it has neither a finding nor a warning.
    pub fn is_clean(&self) -> bool {
        self.findings.is_empty() && self.warnings.is_empty()
    }

    /// The namespaces besides its own in which causes were found, and whose logs the findings may quote.
    pub fn other_namespaces(&self) -> BTreeSet<String> {
        let origins = self.findings.iter().map(|finding| finding.origin.namespace.clone());
        origins.filter(|namespace| !namespace.is_empty() && *namespace != self.namespace).collect()
    }

    /// Leaves only the names of the fields that changed, for a reader who is not to see variables or annotations.
    pub fn hide_changed_values(&mut self) {
        for change in self.findings.iter_mut().flat_map(|finding| &mut finding.changes) {
            change.truncate(change.find(": ").unwrap_or(change.len()));
        }
    }

    /// The findings, as seen from an object that depends on this one.
    pub(crate) fn into_causes(mut self) -> Vec<Finding> {
        for finding in &mut self.findings {
            finding.path.insert(0, format!("{}: {}", self.object, self.symptom));
        }
        self.findings
    }
}

pub(crate) const NO_PROBLEM: &str = "No problem found";
pub(crate) const NO_FAILURE: &str = "No current failure found";

/// Whether the printed form of a [`Report`] or a [`Survey`](crate::Survey) has more than warnings.
pub fn shows_failure(printed: &str) -> bool {
    let conclusion = printed.lines().next_back().unwrap_or(NO_PROBLEM);
    !conclusion.starts_with(NO_PROBLEM) && !conclusion.starts_with(NO_FAILURE)
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_line(f, &format!("{}: {}", self.object, self.symptom))?;
        for finding in &self.findings {
            write!(f, "\n{finding}")?;
        }
        if !self.findings.is_empty() && !self.skipped.is_empty() {
            writeln!(f)?;
        }
        write_checks(f, &self.checked, &self.skipped)?;
        self.warnings.iter().try_for_each(|warning| write_line(f, &format!("Warning: {warning}")))?;
        if self.is_clean() {
            writeln!(f, "{NO_PROBLEM}.")?;
        } else if self.findings.iter().all(Finding::is_warning) {
            writeln!(f, "{NO_FAILURE}.")?;
        }
        Ok(())
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.iter().try_for_each(|step| write_line(f, &format!("  -> {step}")))?;
        let label = match (self.past, self.certainty) {
            (true, _) => "Warning (past)",
            _ if self.latent => "Warning",
            (false, Certainty::Likely) => "Cause (likely)",
            (false, _) => "Cause",
        };
        write_line(f, &format!("  {label}: {}", self.cause))?;
        self.details.iter().try_for_each(|line| write_line(f, &format!("    | {line}")))?;
        if let [heading, changes @ ..] = &self.changes[..] {
            write_line(f, &format!("  {heading}:"))?;
            changes.iter().try_for_each(|line| write_line(f, &format!("    | {line}")))?;
        }
        match self.certainty {
            Certainty::Unknown => writeln!(f, "  Fix:   none; the underlying cause is unknown"),
            _ if self.past => write_line(f, &format!("  Fix:   none now. If it happens again, {}", self.fix)),
            _ => write_line(f, &format!("  Fix:   {}", self.fix)),
        }
    }
}

/// Any field may quote a Pod or a manifest. Its further lines are marked as evidence, so none passes for a verdict.
pub(crate) fn write_line(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    for (index, line) in text.lines().enumerate() {
        if index > 0 {
            f.write_str("    | ")?;
        }
        for c in line.chars() {
            match u8::try_from(c) {
                _ if c == '\t' || !is_unprintable(c) => write!(f, "{c}")?,
                Ok(byte) if byte.is_ascii() => write!(f, "^{}", char::from(byte ^ 0x40))?,
                _ => write!(f, "{}", c.escape_default())?,
            }
        }
        writeln!(f)?;
    }
    Ok(())
}

pub(crate) fn write_checks(f: &mut fmt::Formatter<'_>, checked: &[String], skipped: &[String]) -> fmt::Result {
    for (heading, notes) in [("Checked", checked), ("Not checked", skipped)] {
        if !notes.is_empty() {
            writeln!(f, "{heading}:")?;
            notes.iter().try_for_each(|note| write_line(f, &format!("  - {note}")))?;
        }
    }
    Ok(())
}

/// Keeps the first of the findings that have the same cause in the same object.
pub(crate) fn distinct(mut findings: Vec<Finding>) -> Vec<Finding> {
    let mut seen = BTreeSet::new();
    findings.retain(|finding| seen.insert((finding.origin.uid.clone(), finding.cause.clone())));
    findings
}
