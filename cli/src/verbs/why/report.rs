//! The result of a diagnosis.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;
use serde_json::Value;

use super::lookup::text;
use super::pod;
use crate::session::identity;

/// The kind of a cause, for scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Reason {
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
    NoClusterDns,
    IneffectivePolicy,
    NotHeadless,
    VolumeNotMounted,
    SharedClaim,
    UpdateHeld,
    NotScaling,
    MemberUnhealthy,
}

/// How a finding relates to others, when those of many objects are folded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Role {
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
    pub namespace: String,
    pub name: String,
    /// For a Pod, that of its controller, because replicas fail alike.
    pub uid: String,
}

/// One cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub reason: Reason,
    /// The objects between the one that was asked about and the cause, each with its symptom.
    pub path: Vec<String>,
    pub cause: String,
    /// Evidence, such as log lines or each node's refusal.
    pub details: Vec<String>,
    pub fix: String,
    #[serde(skip)]
    pub role: Role,
    #[serde(skip)]
    pub origin: Origin,
}

impl Finding {
    pub fn new(reason: Reason, cause: impl Into<String>, fix: impl Into<String>) -> Self {
        let (role, origin) = Default::default();
        Self { reason, path: Vec::new(), cause: cause.into(), details: Vec::new(), fix: fix.into(), role, origin }
    }

    pub fn into_symptom(self) -> Self {
        Self { role: Role::Symptom, ..self }
    }

    pub fn with(self, details: impl IntoIterator<Item = String>) -> Self {
        Self { details: details.into_iter().collect(), ..self }
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// `deployment/web`
    pub object: String,
    /// Its state in a few words.
    pub symptom: String,
    pub findings: Vec<Finding>,
    /// What was found in order. It is empty if there are findings.
    pub checked: Vec<String>,
    /// What could not be checked.
    pub skipped: Vec<String>,
    #[serde(skip)]
    pub namespace: String,
}

impl Report {
    pub fn new(object: &Value, symptom: impl Into<String>, findings: impl IntoIterator<Item = Finding>) -> Self {
        let kind = object["kind"].as_str().unwrap_or_default().to_ascii_lowercase();
        let (namespace, name) = identity(object);
        let uid = if kind == "pod" { pod::controller_uid(object) } else { text(&object["metadata"]["uid"]) };
        let mut report = Self::named(format!("{kind}/{name}"), symptom, findings);
        report.namespace = namespace.to_owned();
        for finding in report.findings.iter_mut().filter(|finding| finding.path.is_empty()) {
            finding.origin = Origin { namespace: namespace.to_owned(), name: name.to_owned(), uid: uid.to_owned() };
        }
        report
    }

    /// A report on something that is not an object.
    pub fn named(
        object: impl Into<String>,
        symptom: impl Into<String>,
        findings: impl IntoIterator<Item = Finding>,
    ) -> Self {
        let (checked, skipped, namespace) = Default::default();
        let findings = findings.into_iter().collect();
        Self { object: object.into(), symptom: symptom.into(), findings, checked, skipped, namespace }
    }

    /// The namespaces besides its own in which causes were found, and whose logs the findings may quote.
    pub fn other_namespaces(&self) -> BTreeSet<String> {
        let origins = self.findings.iter().map(|finding| finding.origin.namespace.clone());
        origins.filter(|namespace| !namespace.is_empty() && *namespace != self.namespace).collect()
    }

    /// The findings, as seen from an object that depends on this one.
    pub fn into_causes(mut self) -> Vec<Finding> {
        for finding in &mut self.findings {
            finding.path.insert(0, format!("{}: {}", self.object, self.symptom));
        }
        self.findings
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}: {}", self.object, self.symptom)?;
        for finding in &self.findings {
            write!(f, "\n{finding}")?;
        }
        if !self.findings.is_empty() && !self.skipped.is_empty() {
            writeln!(f)?;
        }
        write_checks(f, &self.checked, &self.skipped)?;
        if self.findings.is_empty() {
            writeln!(f, "No problem found.")?;
        }
        Ok(())
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.iter().try_for_each(|step| writeln!(f, "  -> {step}"))?;
        writeln!(f, "  Cause: {}", self.cause)?;
        self.details.iter().try_for_each(|line| writeln!(f, "    | {line}"))?;
        writeln!(f, "  Fix:   {}", self.fix)
    }
}

pub fn write_checks(f: &mut fmt::Formatter<'_>, checked: &[String], skipped: &[String]) -> fmt::Result {
    for (heading, notes) in [("Checked", checked), ("Not checked", skipped)] {
        if !notes.is_empty() {
            writeln!(f, "{heading}:")?;
            notes.iter().try_for_each(|note| writeln!(f, "  - {note}"))?;
        }
    }
    Ok(())
}
