//! Keeps a shutdown's report that a Pod has stopped true for as long as it stands, so that the control plane can remove
//! the Pod without this node. A file records the report before it is sent, and the Pod gets no new sandbox until the
//! report is withdrawn. The withdrawal and the removal are both conditional writes, so only one of them succeeds.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use trellis_client::{PostParams, node::objects, object::Named};
use trellis_model::evacuation::{STOPPED_BY_SHUTDOWN, is_stopped, must_withdraw_stop};
use trellis_proto::patience::stretched;

use super::steps::Step;
use crate::api::ApiError;
use crate::state::persist::PodDir;

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(super) enum WithdrawalError {
    #[error("a shutdown has stopped the Pod, and it has been deleted since")]
    Deleted,
    #[error("a shutdown has stopped the Pod, which may run elsewhere by now, and the control plane is unreachable")]
    Unreachable,
    #[error("a shutdown has stopped the Pod, which may run elsewhere by now: {0}")]
    Api(#[from] ApiError),
}

fn file(dir: &PodDir) -> PathBuf {
    dir.path().join("stop-reported")
}

/// Must succeed before the stop of a Pod with [`must_withdraw_stop`] is reported. Waits for the disk.
pub(crate) fn record(dir: &PodDir) -> io::Result<()> {
    trellis_atomic_file::write(&file(dir), b"", 0o600)
}

/// Succeeds if the Pod may start.
pub(super) async fn withdraw(step: &Step) -> Result<(), WithdrawalError> {
    let is_reported = || is_stopped(&step.pod) || file(&step.dir).try_exists().unwrap_or(true);
    if !must_withdraw_stop(&step.pod.metadata) || !is_reported() {
        return Ok(());
    }
    tokio::time::timeout(stretched(TIMEOUT), overwrite(step)).await.map_err(|_| WithdrawalError::Unreachable)??;
    // A file that stays costs one more read.
    drop(tokio::fs::remove_file(file(&step.dir)).await);
    Ok(())
}

async fn overwrite(step: &Step) -> Result<(), WithdrawalError> {
    let pods = objects::<Pod>(&step.ctx.conn, step.namespace());
    loop {
        let mut pod = pods.get(step.pod.name()).await?;
        if pod.metadata.uid != step.pod.metadata.uid || pod.metadata.deletion_timestamp.is_some() {
            return Err(WithdrawalError::Deleted);
        }
        if !is_stopped(&pod) {
            return Ok(());
        }
        let containers = pod.status.iter_mut().flat_map(|status| status.container_statuses.iter_mut().flatten());
        let reasons = containers.filter_map(|container| container.state.as_mut()?.waiting.as_mut()?.reason.as_mut());
        for reason in reasons.filter(|reason| *reason == STOPPED_BY_SHUTDOWN) {
            "ContainerCreating".clone_into(reason);
        }
        match pods.replace_status(pod.name(), &PostParams::default(), &pod).await {
            Err(ApiError::Conflict(_)) => {}
            written => return Ok(written.map(drop)?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// See `tests/fixtures/README.md`.
    #[test]
    fn a_released_record_is_found() {
        let released = trellis_test_support::files::fixture("level-7/pod-records");
        let record = file(&PodDir::new(&released, "uid"));
        assert!(record.file_name().is_some_and(|name| released.join(name).exists()));
    }
}
