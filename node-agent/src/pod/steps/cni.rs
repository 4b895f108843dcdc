//! Chained CNI plugins, which run after netd has attached a Pod and before it detaches the Pod.

use std::os::fd::AsFd;

use trellis_cni::{Sandbox, Warning};
use trellis_model::cni::FAILED_REASON;
use trellis_proto::netd::{AttachReply, AttachRequest};

use super::Step;

pub(super) async fn add(step: &Step, reply: &AttachReply) -> anyhow::Result<()> {
    // A sandbox that is attached again, after a restart of the agent or netd, keeps the plugins that it started with.
    if !step.addresses.is_empty() {
        return Ok(());
    }
    let warn = |warning: Warning| step.note(true, warning.reason, warning.message, None);
    if !step.ctx.cni.is_enabled() {
        // An attempt from before the plugins were turned off.
        delete(step).await?;
        step.ctx.cni.ignored(&step.pod).into_iter().for_each(warn);
        return Ok(());
    }
    let fds = step.shim.netns().await?;
    let sandbox = Sandbox { pod: &step.pod, dir: step.dir.path(), netns: fds.0.as_fd(), reply };
    let has_plugins = step.ctx.cni.add(sandbox, &warn).await.inspect_err(|error| report(step, error))?;
    if has_plugins {
        // netd inspects the Pod again, and keeps the node reachable if a new interface is in the node's subnet.
        step.ctx.netd.attach(AttachRequest { after_plugins: true, ..step.attach_request() }, fds).await?;
    }
    Ok(())
}

pub(super) async fn delete(step: &Step) -> Result<(), trellis_cni::Error> {
    let warn = |warning: Warning| step.note(true, warning.reason, warning.message, None);
    step.ctx.cni.delete(step.dir.path(), &warn).await.inspect_err(|error| report(step, error))
}

fn report(step: &Step, error: &trellis_cni::Error) {
    step.note(true, FAILED_REASON, error.to_string(), None);
}
