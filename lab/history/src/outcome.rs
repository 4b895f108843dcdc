//! The result of a check.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Seconds;

/// A report lists this many violations of one check, and counts the rest.
const MAX_VIOLATIONS: usize = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Status {
    Passed,
    Failed,
    /// There was no evidence. This never counts as passed.
    NotRun,
}

impl Status {
    pub fn word(self) -> &'static str {
        match self {
            Self::Passed => "pass",
            Self::Failed => "FAIL",
            Self::NotRun => "not run",
        }
    }
}

/// A field of a scenario that sets a limit or a guarantee.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    AllowDirtyReads,
    Consistency,
    ConvergeWithin,
    Isolation,
    LatencyP99,
    MaxOutage,
    MaxStaleness,
    MinSuccess,
    Order,
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Violation {
    pub at: Option<Seconds>,
    pub until: Option<Seconds>,
    pub message: String,
    /// Most likely first.
    pub causes: Vec<String>,
    /// The limit that was not met.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<Limit>,
    /// The index of the fault to which it is attributed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<usize>,
}

impl Violation {
    pub fn new(message: String) -> Self {
        Self { at: None, until: None, message, causes: Vec::new(), limit: None, fault: None }
    }

    pub fn at(at: Seconds, message: String) -> Self {
        Self { at: Some(at), ..Self::new(message) }
    }
}

/// The result of one check or expectation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outcome {
    pub name: String,
    pub status: Status,
    /// What was examined.
    pub summary: String,
    pub violations: Vec<Violation>,
    /// What the status rests on, such as a line for each fault. A terminal shows the first and last lines of many.
    pub evidence: Vec<String>,
    /// Findings that do not change the status. They appear among the report's notes.
    pub notes: Vec<String>,
}

impl Outcome {
    pub fn new(name: &str, mut summary: String, mut violations: Vec<Violation>) -> Self {
        if violations.len() > MAX_VIOLATIONS {
            summary += &format!("; the first {MAX_VIOLATIONS} of {} violations are listed", violations.len());
            violations.truncate(MAX_VIOLATIONS);
        }
        let status = if violations.is_empty() { Status::Passed } else { Status::Failed };
        Self { name: name.to_owned(), status, summary, violations, evidence: Vec::new(), notes: Vec::new() }
    }

    pub fn not_run(name: &str, why: impl Into<String>) -> Self {
        Self { status: Status::NotRun, ..Self::new(name, why.into(), Vec::new()) }
    }

    /// For tests.
    #[track_caller]
    pub fn assert_passes(&self) {
        assert_eq!(self.status, Status::Passed, "{self:?}");
    }

    /// For tests.
    #[track_caller]
    pub fn assert_fails(&self, message: &str) {
        assert!(self.violations.iter().any(|violation| violation.message.contains(message)), "{message}: {self:?}");
    }
}
