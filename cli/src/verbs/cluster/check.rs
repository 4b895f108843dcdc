//! The CLI's view of the cluster's problems, and `cluster status --check`, which makes an exit code of them.

use std::time::Duration;

use trellis_diagnose::health::{self, ClusterProblem, Health, Severity};
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_model::node_loss;

use crate::error::CliError;
use crate::output;
use crate::session::Session;

/// The member gives the write 5 s.
const TEST_WRITE_TIMEOUT: Duration = Duration::from_secs(8);

/// Fails only if no member answers.
pub(crate) async fn health(session: &Session) -> Result<Health, CliError> {
    let status = super::members::ask(session).await?;
    Ok(Health::check(session.conn()?, &status).await)
}

/// Succeeds if there are only warnings.
pub(super) fn verdict(problems: &[ClusterProblem]) -> Result<(), CliError> {
    let conclusion = match problems.iter().map(|problem| problem.severity).min() {
        Some(Severity::Failure) => "the cluster is unhealthy",
        Some(Severity::NotChecked) => "the cluster's health is not known",
        Some(Severity::Warning) | None => return Ok(()),
    };
    let serious = problems.iter().filter(|problem| problem.severity != Severity::Warning);
    let causes: Vec<String> = serious.map(|problem| output::escaped(&problem.cause)).collect();
    Err(CliError::Local(format!("{conclusion}:\n  {}", causes.join("\n  "))))
}

/// The nodes whose Pods are not failed over, and why.
pub(super) struct FailoverPause {
    pub nodes: Vec<String>,
    pub reason: String,
}

pub(super) fn failover_pause(nodes: &[Node]) -> Option<FailoverPause> {
    let paused =
        nodes.iter().filter_map(|node| Some((node.metadata.name.clone()?, node_loss::failover_pause(&node.metadata)?)));
    let (nodes, reasons): (Vec<_>, Vec<_>) = paused.unzip();
    Some(FailoverPause { nodes, reason: reasons.first()?.escape_debug().to_string() })
}

/// Why writes do not commit, or may stop doing so. It asks one member, once.
pub(crate) async fn write_problems(session: &Session) -> Vec<String> {
    let Ok(conn) = session.conn() else { return Vec::new() };
    let answer = tokio::time::timeout(TEST_WRITE_TIMEOUT, health::test_write(conn.chan())).await;
    answer.ok().and_then(Result::ok).unwrap_or_default()
}
