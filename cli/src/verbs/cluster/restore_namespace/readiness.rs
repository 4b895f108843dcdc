//! Waits until the restored application is back.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trellis_proto::api::namespace_problem::Cause;
use trellis_proto::api::namespace_restore_operations_client::NamespaceRestoreOperationsClient;
use trellis_proto::api::{NamespaceProblem, VerifyNamespaceRequest};

use super::stability::{Observer, Verdict};
use crate::error::CliError;
use crate::session::{Query, Session};
use crate::verbs::cluster::left_out::bullets;

const POLL_PERIOD: Duration = Duration::from_millis(500);
/// Controllers need a moment to create Pods and remove finalizers, whatever the flags say.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// For Pods that are starting; zero if they are not awaited.
    pub ready: Duration,
    /// For anything that has failed.
    pub failure: Duration,
    pub ignore_unschedulable: bool,
}

impl Limits {
    /// `None` for a problem that is not awaited.
    fn timeout(&self, problem: &NamespaceProblem) -> Option<Duration> {
        match problem.cause() {
            Cause::Starting => Some(self.ready).filter(|timeout| !timeout.is_zero()),
            Cause::Unschedulable if self.ignore_unschedulable => None,
            Cause::Unschedulable | Cause::Failing | Cause::Unspecified => Some(self.failure.max(MIN_TIMEOUT)),
        }
    }
}

/// The problems that are awaited.
async fn verify(
    session: &Session,
    request: &VerifyNamespaceRequest,
    limits: Limits,
) -> Result<Vec<NamespaceProblem>, CliError> {
    let call = |chan| async move { NamespaceRestoreOperationsClient::new(chan).verify(request.clone()).await };
    let mut problems = session.conn()?.call(call).await?.into_inner().problems;
    problems.retain(|problem| limits.timeout(problem).is_some());
    Ok(problems)
}

async fn check(
    session: &Session,
    request: &VerifyNamespaceRequest,
    limits: Limits,
    observer: &mut Observer,
    elapsed: Duration,
) -> Result<Verdict, CliError> {
    let mut problems = verify(session, request, limits).await?;
    if problems.is_empty() && !limits.ready.is_zero() {
        let query = Query::in_namespace(&request.namespace);
        let (pods, sets) = (session.list_typed(&query).await?, session.list_typed(&query).await?);
        match observer.observe(&request.expected, &pods, &sets, elapsed) {
            // The observer ignores a Pod that has failed or gone since the first call.
            Verdict::Stable => problems = verify(session, request, limits).await?,
            verdict => return Ok(verdict),
        }
    }
    if problems.is_empty() {
        return Ok(Verdict::Stable);
    }
    let is_of_workload = |problem: &NamespaceProblem| {
        request.expected.iter().any(|one| one.ready_pods > 0 && one.kind == problem.kind && one.name == problem.name)
    };
    if problems.iter().any(is_of_workload) {
        observer.reset();
    }
    Ok(Verdict::Down(problems))
}

pub(super) async fn wait(session: &Session, request: &VerifyNamespaceRequest, limits: Limits) -> Result<(), CliError> {
    let (started, mut announced) = (Instant::now(), false);
    let (mut observer, mut answered) = (Observer::default(), started);
    let problems = loop {
        let verdict = match check(session, request, limits, &mut observer, started.elapsed()).await {
            Ok(verdict) => verdict,
            Err(why) if answered.elapsed() >= limits.failure => {
                return Err(CliError::Local(format!("the Namespace is restored, but cannot be checked: {why}")));
            }
            Err(_) => {
                sleep(POLL_PERIOD).await;
                continue;
            }
        };
        answered = Instant::now();
        let is_overdue = |problem: &NamespaceProblem| limits.timeout(problem) <= Some(started.elapsed());
        match verdict {
            Verdict::Stable => return Ok(()),
            Verdict::Down(problems) if problems.iter().any(is_overdue) => break problems,
            Verdict::Down(_) | Verdict::Undecided => {}
        }
        if !std::mem::replace(&mut announced, true) {
            eprintln!("Waiting for the application to come back.");
        }
        sleep(POLL_PERIOD).await;
    };
    let line =
        |problem: &NamespaceProblem| format!("{}/{} {}", problem.kind.to_lowercase(), problem.name, problem.message);
    let (namespace, lines) = (&request.namespace, bullets(problems.iter().map(line)));
    Err(CliError::Local(format!(
        "Namespace {namespace} is restored, but its application is not back:\n{lines}See `trellis why -n {namespace}`. The \
         restore need not be repeated."
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_never_hide_a_failure() {
        let limits = Limits { ready: Duration::ZERO, failure: Duration::ZERO, ignore_unschedulable: true };
        let timeout = |cause: Cause| limits.timeout(&NamespaceProblem { cause: cause.into(), ..Default::default() });
        assert_eq!(
            [Cause::Starting, Cause::Unschedulable, Cause::Failing].map(timeout),
            [None, None, Some(MIN_TIMEOUT)]
        );
    }
}
