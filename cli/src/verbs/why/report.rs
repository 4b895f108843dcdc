//! The result of a diagnosis.

use std::fmt;

use serde::Serialize;
use serde_json::Value;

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
}

impl Finding {
    pub fn new(reason: Reason, cause: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { reason, path: Vec::new(), cause: cause.into(), details: Vec::new(), fix: fix.into() }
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
}

impl Report {
    pub fn new(object: &Value, symptom: impl Into<String>, findings: impl IntoIterator<Item = Finding>) -> Self {
        let kind = object["kind"].as_str().unwrap_or_default().to_ascii_lowercase();
        let findings = findings.into_iter().collect();
        Self { object: format!("{kind}/{}", identity(object).1), symptom: symptom.into(), findings }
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
        if self.findings.is_empty() {
            return writeln!(f, "No problem found.");
        }
        for finding in &self.findings {
            writeln!(f)?;
            finding.path.iter().try_for_each(|step| writeln!(f, "  -> {step}"))?;
            writeln!(f, "  Cause: {}", finding.cause)?;
            finding.details.iter().try_for_each(|line| writeln!(f, "    | {line}"))?;
            writeln!(f, "  Fix:   {}", finding.fix)?;
        }
        Ok(())
    }
}
