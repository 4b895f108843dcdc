//! Keeps a Pod's volumes at [the kubelet's paths](crate::volume::kubelet). A failure never stops the Pod.

use std::time::Duration;

use tokio::task::{JoinError, spawn_blocking};
use trellis_model::storage::claims_of;
use trellis_proto::patience::stretched;
use trellis_sandbox::SandboxError;

use super::{Step, volumes::places};
use crate::pod::backoff::Backoff;
use crate::volume::kubelet::Exposure;
use crate::volume::persistent::MountError;

/// How long a Pod's start waits for the name of a PersistentVolume.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);
const REFRESH_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum ExposeError {
    #[error("the control plane is unreachable")]
    Offline,
    #[error(transparent)]
    Claim(#[from] MountError),
    #[error(transparent)]
    Kernel(#[from] SandboxError),
    #[error(transparent)]
    ShuttingDown(#[from] JoinError),
}

/// Exposes the prepared volumes before the Pod starts, and returns whether that is complete.
pub(super) async fn begin(step: &Step) -> bool {
    step.ctx.kubelet.register(step.uid());
    // A node that boots without the control plane does not wait for it.
    let has_connected = step.ctx.heartbeat.status().borrow().renewal.is_some();
    attempt(step, if has_connected { LOOKUP_TIMEOUT } else { Duration::ZERO }).await
}

async fn attempt(step: &Step, lookup_timeout: Duration) -> bool {
    let Err(error) = expose_all(step, stretched(lookup_timeout)).await else { return true };
    let message = format!("Cannot expose the Pod's volumes in the kubelet directory: {error}");
    match error {
        ExposeError::Kernel(_) => step.note(true, "FailedExposeVolume", message, None),
        _ => tracing::debug!(pod = step.uid(), "{message}"),
    }
    false
}

/// Retries an incomplete [`begin`], and then follows the imports and restores of the Pod's claims.
pub(super) async fn maintain(step: &Step, mut is_complete: bool) {
    let mut backoff = Backoff::step();
    while !is_complete {
        tokio::time::sleep(backoff.advance()).await;
        is_complete = attempt(step, RETRY_LOOKUP_TIMEOUT).await;
    }
    if claims_of(&step.pod).next().is_none() {
        return;
    }
    loop {
        trellis_proto::thread::tick(REFRESH_PERIOD).await;
        if step.ctx.kubelet.is_stale(step.uid()) {
            let _admitted = step.ctx.registry.transfers.admit(&step.pod).await;
            let step = step.clone();
            drop(spawn_blocking(move || step.ctx.kubelet.refresh(step.uid())).await);
        }
    }
}

async fn expose_all(step: &Step, lookup_timeout: Duration) -> Result<(), ExposeError> {
    let (ctx, places) = (&step.ctx, places(step));
    let volumes = step.pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    let mut exposures: Vec<Exposure> = volumes.iter().filter_map(|volume| Exposure::of_own(volume, &places)).collect();
    let mut outcome = Ok(());
    for volume in volumes {
        let lookup = Exposure::of_claim(&ctx.conn, &ctx.data_dir, &step.pod, volume, &places.disk);
        match tokio::time::timeout(lookup_timeout, lookup).await {
            Ok(Ok(exposure)) => exposures.extend(exposure),
            Ok(Err(error)) => outcome = Err(error.into()),
            Err(_) => outcome = Err(ExposeError::Offline),
        }
    }
    let _admitted = ctx.registry.transfers.admit(&step.pod).await;
    let step = step.clone();
    spawn_blocking(move || step.ctx.kubelet.expose(step.uid(), exposures)).await??;
    outcome
}
