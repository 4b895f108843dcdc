//! Why a Pod waits for a CSI driver, or for the attachment of a volume.

use trellis_model::k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use trellis_model::k8s_openapi::api::storage::v1::{CSINode, VolumeAttachment};
use trellis_model::storage;
use trellis_model::storage::csi;
use trellis_model::taints::OUT_OF_SERVICE;
use trellis_proto::csi::attachment_name;

use super::node;
use crate::context::{Context, Found};
use crate::object::{Named, Parts, items, text};
use crate::report::{Finding, Reason};
use crate::text::quoted;

/// For a Pod on a Ready node that has not started, or is terminating.
pub(super) fn examine(cx: Context<'_>, pod: &Pod) -> Option<Finding> {
    let node = text(&pod.spec().node_name);
    let inline = items(&pod.spec().volumes).filter_map(|volume| Some(volume.csi.as_ref()?.driver.as_str()));
    let claims = storage::claims_of(pod).filter_map(|(_, name)| cx.get(&name).object());
    let volumes: Vec<&PersistentVolume> =
        claims.filter_map(|claim| cx.get(storage::volume_name(claim)?).object()).collect();
    let persistent = volumes.iter().filter_map(|volume| Some(csi::source(volume)?.driver.as_str()));
    let drivers: Vec<&str> = inline.chain(persistent).collect();
    if let Some(driver) = missing_driver(cx, node, &drivers) {
        let cause = format!("CSI driver {driver} is not registered on node {node}");
        let fix = format!("check the driver's Pod on {node}, and the log of its node-driver-registrar container");
        return Some(Finding::new(Reason::WaitingForDriver, cause, fix));
    }
    for volume in volumes.iter().filter(|_| !pod.is_deleted()) {
        let finding = match csi::Assignment::of(volume).filter(|assignment| assignment.node != node) {
            Some(assignment) => Some(held_elsewhere(cx, volume, &assignment.node)),
            None => not_attached(cx, volume, node),
        };
        if finding.is_some() {
            return finding;
        }
    }
    None
}

/// For a claim that is not bound.
pub(super) fn provisioning(claim: &PersistentVolumeClaim) -> Option<Finding> {
    let provisioner = claim.annotation(csi::STORAGE_PROVISIONER[0])?;
    let cause = format!("the provisioner {provisioner} has not created a volume for the claim");
    Some(Finding::new(
        Reason::WaitingForDriver,
        cause,
        "check that the provisioner is installed and running, or recreate the claim with another class",
    ))
}

fn missing_driver<'a>(cx: Context<'_>, node: &str, drivers: &[&'a str]) -> Option<&'a str> {
    drivers.iter().copied().find(|driver| match cx.get::<CSINode>(node) {
        Found::Object(registered) => registered.spec.drivers.iter().all(|entry| entry.name != *driver),
        found => found.is_missing(),
    })
}

fn held_elsewhere(cx: Context<'_>, volume: &PersistentVolume, holder: &str) -> Finding {
    let name = volume.name();
    let prefix = format!("volume {name} can be used by one node only, and node {holder}");
    if let Some(attachment) = attachment(cx, volume, holder)
        && attachment.is_deleted()
    {
        let error = attachment.status.as_ref().and_then(|status| status.detach_error.as_ref()?.message.clone());
        let cause = format!("{prefix} is still being detached");
        return Finding::new(Reason::WaitingForAttachment, cause, "check the driver's attacher").with(error);
    }
    let (cause, fix) = match cx.get::<Node>(holder) {
        Found::Object(object) if !node::is_ready(object) => (
            format!("{prefix} is down and may still be writing to it"),
            format!(
                "start the node, or make sure that it is off and run \
                 `trellis taint node {} {OUT_OF_SERVICE}=nodeshutdown:NoExecute`. With trellis.dev/fence-after, \
                 a volume follows its Pod automatically",
                quoted(holder)
            ),
        ),
        _ => (
            format!("{prefix} is using it"),
            format!(
                "stop the claim's Pods on {holder}, or run this Pod there if they are made to share their files. A \
                 Deployment needs strategy Recreate"
            ),
        ),
    };
    Finding::new(Reason::WaitingForAttachment, cause, fix)
}

fn not_attached(cx: Context<'_>, volume: &PersistentVolume, node: &str) -> Option<Finding> {
    let attachment = attachment(cx, volume, node)?;
    if attachment.status.as_ref().is_some_and(|status| status.attached) {
        return None;
    }
    let (driver, name) = (&attachment.spec.attacher, volume.name());
    let cause = format!("CSI driver {driver} has not attached volume {name} to node {node}");
    let fix = "check the driver's attacher. A driver without one needs a CSIDriver object with attachRequired: false";
    let error = attachment.status.as_ref().and_then(|status| status.attach_error.as_ref()?.message.clone());
    Some(Finding::new(Reason::WaitingForAttachment, cause, fix).with(error))
}

fn attachment<'a>(cx: Context<'a>, volume: &PersistentVolume, node: &str) -> Option<&'a VolumeAttachment> {
    let source = csi::source(volume)?;
    cx.get(&attachment_name(&source.driver, &source.volume_handle, node)).object()
}
