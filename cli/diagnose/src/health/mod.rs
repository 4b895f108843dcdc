//! The one list of the cluster's problems, which `cluster status`, `why -A` and the dashboard show.
//!
//! It covers the members, the nodes, their certificates, scheduled backups and a held upgrade. `sources` reads them
//! with the user's own rights, and the pure functions of `judge` decide. A source that cannot be read is in the list too.

mod judge;
mod sources;
#[cfg(test)]
mod tests;

use std::fmt;

use jiff::Timestamp;
use serde::Serialize;
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::api::StatusReply;
use trellis_proto::client::Connection;

use self::sources::Sources;
pub use self::sources::test_write;
use crate::report::{Finding, Reason, Report, write_line};

/// What an entry says about the cluster's health. The worst sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Severity {
    /// The cluster is unhealthy.
    Failure,
    /// A source could not be read, so the cluster may be unhealthy.
    NotChecked,
    /// A risk or a pending step, in a cluster that works.
    Warning,
}

/// One entry of the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterProblem {
    /// `node/NAME`, `control plane`, `nodes`, `backups` or `upgrade`.
    pub object: String,
    /// What it says about the cluster's health.
    pub severity: Severity,
    reason: Reason,
    /// One sentence. It may quote a node or a backup server.
    pub cause: String,
    /// What to do.
    pub fix: String,
}

/// Everything that is wrong with the cluster itself, as opposed to its workloads.
#[derive(Clone, Debug)]
pub struct Health {
    /// Each has a finding.
    pub(crate) reports: Vec<Report>,
    nodes: Vec<Node>,
}

impl Health {
    /// Reads the other sources and tries a write. It takes a limited time, also without a quorum.
    pub async fn check(conn: &Connection, status: &StatusReply) -> Self {
        Self::judge(status, Sources::read(conn, status).await, Timestamp::now())
    }

    /// Like [`Health::check`], for a view that stays open. A right that the user lacks is no problem of the cluster, so
    /// those sources are named separately.
    pub async fn check_permitted(conn: &Connection, status: &StatusReply) -> (Self, Vec<&'static str>) {
        let mut sources = Sources::read(conn, status).await;
        let forbidden = sources.skip_forbidden();
        (Self::judge(status, sources, Timestamp::now()), forbidden)
    }

    /// Judges only these, and asks nothing.
    pub fn of_members_and_nodes(status: &StatusReply, nodes: Vec<Node>) -> Self {
        Self::judge(status, Sources { nodes: Ok(nodes), ..Sources::nothing_wrong() }, Timestamp::now())
    }

    fn judge(status: &StatusReply, sources: Sources, now: Timestamp) -> Self {
        Self { reports: judge::all(status, &sources, now), nodes: sources.nodes.unwrap_or_default() }
    }

    /// The Nodes that were judged; none if they could not be read.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The list, with the worst first.
    pub fn problems(&self) -> Vec<ClusterProblem> {
        let mut problems = Vec::new();
        for report in &self.reports {
            problems.extend(report.findings.iter().map(|finding| ClusterProblem::new(report, finding)));
        }
        problems.sort_by_key(|problem| problem.severity);
        problems
    }
}

impl ClusterProblem {
    fn new(report: &Report, finding: &Finding) -> Self {
        let severity = match finding.reason {
            Reason::NotChecked => Severity::NotChecked,
            _ if finding.is_warning() => Severity::Warning,
            _ => Severity::Failure,
        };
        Self {
            object: report.object.clone(),
            severity,
            reason: finding.reason,
            cause: finding.cause.clone(),
            fix: finding.fix.clone(),
        }
    }
}

impl fmt::Display for ClusterProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = if self.severity == Severity::Failure { "Problem" } else { "Warning" };
        write_line(f, &format!("{label}: {}", self.cause))?;
        write_line(f, &format!("  Fix:   {}", self.fix))
    }
}
