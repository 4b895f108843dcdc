//! Sends a backup's objects to the NamespaceRestoreOperations service.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Code;
use trellis_proto::api::namespace_restore_operations_client::NamespaceRestoreOperationsClient;
use trellis_proto::api::namespace_restore_options::Step;
use trellis_proto::api::{
    ExpectedObject, NamespaceRestoreOptions, NamespaceRestorePlan, RenewNamespaceRestoreRequest,
    RunNamespaceRestoreReply, RunNamespaceRestoreRequest,
};
use trellis_proto::client::Chan;
use trellis_proto::status::{retryable, throttled};

use crate::error::CliError;
use crate::session::Session;
use crate::verbs::cluster::left_out::bullets;
use crate::verbs::cluster::location::LocationExt as _;
use crate::verbs::cluster::restore_volumes::Archives;
use crate::verbs::volume::progress::Progress;
use crate::verbs::volume::send_archive;

const MAX_PLAN_BYTES: usize = 64 << 20;
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// From the first failure; long enough for an election.
const RETRY_FOR: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The leader resumes the controllers after 30 seconds without a renewal.
const RENEW_PERIOD: Duration = Duration::from_secs(5);

/// The result of a step.
pub(super) struct Outcome {
    pub plan: NamespaceRestorePlan,
    pub expected: Vec<ExpectedObject>,
}

pub(super) struct Client<'a> {
    pub session: &'a Session,
    pub archives: &'a Archives<'a>,
    pub options: NamespaceRestoreOptions,
    pub copy_name: Option<&'a str>,
}

impl Client<'_> {
    /// Fails if the step is blocked.
    pub(crate) async fn take(&self, step: Step) -> Result<Outcome, CliError> {
        let outcome = self.call(step).await?;
        if outcome.plan.blockers.is_empty() {
            return Ok(outcome);
        }
        Err(CliError::Local(format!("the restore cannot continue:\n{}", bullets(outcome.plan.blockers).trim_end())))
    }

    pub(crate) async fn call(&self, step: Step) -> Result<Outcome, CliError> {
        let (connection, mut first_failure) = (self.session.conn()?.for_bulk(), None);
        loop {
            let attempt = tokio::time::timeout(STEP_TIMEOUT, self.attempt(connection.chan(), step)).await;
            let status = match attempt.map_err(|_| CliError::Timeout("waiting for the control plane".to_owned()))? {
                Err(CliError::Server(status)) => status,
                result => return result,
            };
            let is_transient = retryable(&status) || throttled(&status) || status.code() == Code::DeadlineExceeded;
            if !is_transient || first_failure.get_or_insert_with(Instant::now).elapsed() > RETRY_FOR {
                return Err(CliError::Server(status));
            }
            connection.next_endpoint();
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn attempt(&self, channel: Chan, step: Step) -> Result<Outcome, CliError> {
        let Archives { source, reader, .. } = self.archives;
        let snapshot = reader.snapshot_data(source.reader()).map_err(source.location().about())?;
        let options = NamespaceRestoreOptions { step: step.into(), ..self.options.clone() };
        let copy_name = self.copy_name.unwrap_or_default().to_owned();
        let first = RunNamespaceRestoreRequest { options: Some(options), copy_name, ..Default::default() };
        let chunk = |data: Vec<u8>| RunNamespaceRestoreRequest { snapshot: data.into(), ..Default::default() };
        let mut client = NamespaceRestoreOperationsClient::new(channel).max_decoding_message_size(MAX_PLAN_BYTES);
        let call = |messages| async move { client.run(messages).await };
        let progress = Progress::new("objects", 0);
        let reply = send_archive(first, chunk, snapshot, &progress, call).await;
        progress.clear();
        let RunNamespaceRestoreReply { plan, expected } = reply?;
        Ok(Outcome { plan: plan.unwrap_or_default(), expected })
    }
}

/// Keeps the Namespace's controllers paused. If that fails for too long, the next step says so.
pub(super) async fn keep_renewing<T>(session: &Session, namespace: &str) -> T {
    let request = &RenewNamespaceRestoreRequest { namespace: namespace.to_owned() };
    loop {
        if let Ok(connection) = session.conn() {
            let call = |chan| async move { NamespaceRestoreOperationsClient::new(chan).renew(request.clone()).await };
            let _ = connection.call_within(RENEW_PERIOD, call).await;
        }
        tokio::time::sleep(RENEW_PERIOD).await;
    }
}
