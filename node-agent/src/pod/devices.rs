//! Connects the device manager to the control plane and to a Pod's steps.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use trellis_client::node::objects;
use trellis_devices::{Claim, DeviceError, requested_resources};
use trellis_model::devices;

use crate::api::ApiError;
use crate::context::Context;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Allocates the devices of a new Pod. Waits for the control plane if the decision depends on it.
pub(crate) async fn admit(ctx: &Context, pod: &Pod) -> Result<(), DeviceError> {
    loop {
        match allocate(ctx, pod, false).await {
            Ok(()) => return Ok(()),
            Err(AllocationError::Device(error)) => return Err(error),
            Err(error) => tracing::warn!(%error, "cannot admit a Pod with extended resources; will retry"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum AllocationError {
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error("cannot find out which resources are devices: {0}")]
    Node(#[from] ApiError),
}

/// Does nothing if this agent has already allocated the Pod's devices. After a reboot, it asks the plugins again.
pub(crate) async fn allocate(ctx: &Context, pod: &Pod, nvidia_handler: bool) -> Result<(), AllocationError> {
    let requested = requested_resources(pod);
    if requested.is_empty() && !nvidia_handler {
        return Ok(());
    }
    let is_settled = ctx.devices.knows_pod(pod.metadata.uid.as_deref().unwrap_or_default());
    let mut plugin_resources = BTreeSet::new();
    // An unknown resource was added by hand, or its plugin has not registered since the agent started.
    if !is_settled && !requested.iter().all(|resource| ctx.devices.knows_resource(resource)) {
        let node = objects::<Node>(&ctx.conn, "").get(&ctx.node_name).await?;
        plugin_resources.extend(devices::plugins(&node.metadata).into_keys());
    }
    Ok(ctx.devices.allocate(pod, &Claim { plugin_resources, nvidia_handler }).await?)
}
