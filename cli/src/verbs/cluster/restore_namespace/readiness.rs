//! Waits until the restored application is back.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trellis_proto::api::namespace_problem::Cause;
use trellis_proto::api::namespace_restore_operations_client::NamespaceRestoreOperationsClient;
use trellis_proto::api::{NamespaceProblem, VerifyNamespaceRequest};

use crate::error::CliError;
use crate::session::Session;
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

pub(super) async fn wait(session: &Session, request: &VerifyNamespaceRequest, limits: Limits) -> Result<(), CliError> {
    let (started, mut announced) = (Instant::now(), false);
    let problems = loop {
        let call = |chan| async move { NamespaceRestoreOperationsClient::new(chan).verify(request.clone()).await };
        let mut problems = match session.conn()?.call(call).await {
            Ok(reply) => reply.into_inner().problems,
            Err(status) if started.elapsed() >= limits.failure => {
                let why = status.message();
                return Err(CliError::Local(format!("the Namespace is restored, but cannot be checked: {why}")));
            }
            Err(_) => {
                sleep(POLL_PERIOD).await;
                continue;
            }
        };
        problems.retain(|problem| limits.timeout(problem).is_some());
        match problems.iter().filter_map(|problem| limits.timeout(problem)).min() {
            None => return Ok(()),
            Some(timeout) if started.elapsed() >= timeout => break problems,
            Some(_) => {}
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
